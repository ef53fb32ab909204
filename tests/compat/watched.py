"""`python watched.py LOG MODULE ARGUMENTS...` runs a module, and logs the documents that its model reads.

Each sentence of the stored texts names its document, as in `<042>`, and a token is a byte. So the model's input shows
what is trained on and what is measured, whichever release reads the text.

The module also gets what its run needs from outside, if the working directory has it: a hub, and installed plug-ins.
"""

import contextlib
import re
import runpy
import sys
from pathlib import Path

import torch
lazy import pytest
lazy from huggingface_hub import constants

lazy from tests.hub_support import small_hub

HUB, PACKAGES = "hub", "site-packages"
HUB_CACHES = "cache", "datasets"
"""Where `small_hub` lets the libraries keep their downloads"""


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


def asked_documents(answers):
    """The numbers of the prompts in a file of `swarm evaluate --answers`."""
    return sorted(map(int, re.findall(r'"prompt": "<(\d{3})>', Path(answers).read_text())))


@contextlib.contextmanager
def stored_hub(folder):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        with small_hub(folder, monkeypatch) as hub:
            monkeypatch.setenv("HF_ENDPOINT", hub.address)  # for the processes that the module starts
            yield


def run(log, module, *arguments):
    folder = Path.cwd()
    sys.path.append(str(folder / PACKAGES))
    watch_documents(log)
    sys.argv[1:] = arguments
    with stored_hub(folder) if (folder / HUB).is_dir() else contextlib.nullcontext():
        runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    run(*sys.argv[1:])
