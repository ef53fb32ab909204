"""Counts the right answers of a run's GGUF files in llama.cpp: with 16 bits, and as swarm itself quantizes them.

    python scripts/benches/quality/gguf_scores.py HOME

The run must be on chats, and `llama-server` on the PATH. An answer is right if it equals the held-out one.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from swarm.cli import export
from swarm.data.stream.held_out_data import held_out_chats
from swarm.inference.opened_model import open_model
from swarm.inference.runtimes.comparison import COMPARED_TOKENS
from swarm.inference.runtimes.llama_server import running_llama_server
from swarm.model.export.gguf_quantizer import write_quantized
from swarm.units import format_bytes


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("home", type=Path, help="a peer's home folder")
    home = parser.parse_args().home
    with open_model(home, say=print) as target:
        assert target.run is not None, "HOME must be a home folder"
        sources = held_out_chats(target.run, most=1000, files=target.files)
    chats = [chat["messages"] for source in sources.values() for chat in source]
    with tempfile.TemporaryDirectory() as folder:
        plain = Path(folder, "F16.gguf")
        if code := export.main(["--gguf", str(plain), "--home", str(home), "--compare", "0"]):
            return code
        for name in ("F16", "Q8_0", "Q4_0"):
            file = plain.with_stem(name)
            if file != plain:
                write_quantized(plain, file, name)
            with running_llama_server(file) as server:
                right = sum(server.ask(chat[:-1], COMPARED_TOKENS).strip() == chat[-1]["content"] for chat in chats)
            print(f"{name}: {format_bytes(file.stat().st_size)}, {right} of {len(chats)} right", flush=True)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
