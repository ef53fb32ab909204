"""`python watched.py LOG MODULE ARGUMENTS...` runs a module, and logs the documents that its model reads.

Each sentence of the stored texts names its document, as in `<042>`, and a token is a byte. So the model's input shows
what is trained on and what is measured, whichever release reads the text.
"""

import re
import runpy
import sys
from pathlib import Path

import torch


def watch_documents(log):
    embedding = torch.nn.functional.embedding

    def watched_embedding(tokens, *arguments, **options):
        if not tokens.is_meta:
            use = "trained" if torch.is_grad_enabled() else "measured"
            rows = [bytes(row) for row in tokens.clamp(0, 255).reshape(-1, tokens.shape[-1]).tolist()]
            with open(log, "a") as file:
                file.writelines(f"{use} {int(number)}\n" for row in rows for number in re.findall(rb"<(\d{3})>", row))
        return embedding(tokens, *arguments, **options)

    torch.nn.functional.embedding = watched_embedding


def documents(log, use):
    """The numbers of the documents that were `trained` on, or `measured`."""
    lines = Path(log).read_text().splitlines() if Path(log).exists() else []
    return sorted({int(line.split()[1]) for line in lines if line.startswith(use)})


if __name__ == "__main__":
    _, log, module, *arguments = sys.argv
    watch_documents(log)
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)
