#!/usr/bin/env python3
"""Checks that an export of a chat model, converted to GGUF, answers in llama.cpp as it does in transformers.

    scripts/check_gguf.py my-model --source ~/llama.cpp

It converts the folder with `convert_hf_to_gguf.py`, starts `llama-server` on this machine, and sends conversations to
its OpenAI-compatible route. Both programs must make the same tokens of a prompt, and give the same greedy answer.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from swarm.errors import ConfigError, SwarmError
from swarm.host.program import guarded, start

CONVERSATIONS = (
    [{"role": "user", "content": "Who are you?"}],
    [{"role": "system", "content": "Answer in one word."}, {"role": "user", "content": "What colour is the sky?"}],
    [
        {"role": "user", "content": "My name is Zo\u00eb."}, {"role": "assistant", "content": "Hello!"},
        {"role": "user", "content": "What is 12 + 30?"},
    ],
)
ANSWER_TOKENS, TIMEOUT_S = 32, 600.0


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("export", type=Path, help="a folder that swarm export has written")
    parser.add_argument("--source", type=Path, required=True, help="llama.cpp's source, for its converter")
    parser.add_argument("--server", default="llama-server", help="the program (llama-server)")
    return parser


def run(options: argparse.Namespace) -> int:
    converter = options.source.expanduser() / "convert_hf_to_gguf.py"
    if not converter.is_file() or shutil.which(options.server) is None:
        raise ConfigError(
            "llama.cpp is not found", why=f"this needs {converter} and the program {options.server}",
            do="give --source and --server; docs/using-the-model.md says where to get them",
        )
    with tempfile.TemporaryDirectory(prefix="swarm-gguf-") as temporary:
        file = Path(temporary, "model.gguf")
        # fp32, so that rounding does not decide between two tokens that are about equally likely
        command = [sys.executable, converter, options.export, "--outfile", file, "--outtype", "f32"]
        if (done := subprocess.run(command, capture_output=True, text=True)).returncode:
            raise SwarmError("the converter has failed", why=done.stderr.strip()[-1000:])
        with server(options.server, file) as url:
            served = [answer_of_server(url, messages) for messages in CONVERSATIONS]
    wanted = answers_of_transformers(options.export)
    for messages, found, right in zip(CONVERSATIONS, served, wanted, strict=True):
        print(f"{messages[-1]['content']} -> {found['answer']!r} ({found['finish']})")
        for key in (key for key in right if found[key] != right[key]):
            print(f"  the {key} differs: {found[key]!r} in llama.cpp, {right[key]!r} in transformers")
    print("llama.cpp answers as transformers does" if served == wanted else "llama.cpp answers differently")
    return int(served != wanted)


@contextlib.contextmanager
def server(program: str, file: Path) -> Iterator[str]:
    """The address of a llama-server with this model, once it is ready."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url, log, deadline = f"http://127.0.0.1:{port}", file.with_suffix(".log"), time.monotonic() + TIMEOUT_S
    command = [program, "-m", str(file), "--host", "127.0.0.1", "--port", str(port), "--jinja", "-c", "1024"]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            while not is_ready(url):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise SwarmError("llama-server has not started", why=log.read_text(errors="replace")[-1000:])
                time.sleep(0.2)
            yield url
        finally:
            process.kill()


def is_ready(url: str) -> bool:
    with contextlib.suppress(OSError):
        return request(f"{url}/health")["status"] == "ok"
    return False


def request(url: str, body: dict[str, Any] | None = None) -> Any:
    content = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    asked = urllib.request.Request(url, content, {"Content-Type": "application/json"})
    with opener.open(asked, timeout=TIMEOUT_S) as response:
        return json.load(response)


def answer_of_server(url: str, messages: list[dict[str, str]]) -> dict[str, Any]:
    text = request(f"{url}/apply-template", {"messages": messages})["prompt"]
    prompt = request(f"{url}/tokenize", {"content": text, "add_special": True})["tokens"]
    body = {"messages": messages, "temperature": 0, "max_tokens": ANSWER_TOKENS}
    [choice] = request(f"{url}/v1/chat/completions", body)["choices"]
    return {"prompt": prompt, "answer": choice["message"]["content"].strip(), "finish": choice["finish_reason"]}


def answers_of_transformers(folder: Path) -> list[dict[str, Any]]:
    from swarm.inference.opened_model import load_export

    model, tokenizer = load_export(folder)
    model, found = model.float(), []
    for messages in CONVERSATIONS:
        inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
        prompt = inputs["input_ids"][0].tolist()
        ids = model.generate(**inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False, repetition_penalty=1.0)
        answer = tokenizer.decode(ids[0, len(prompt):], skip_special_tokens=True).strip()
        is_cut = ids.shape[1] - len(prompt) == ANSWER_TOKENS and ids[0, -1].item() not in tokenizer.all_special_ids
        found.append({"prompt": prompt, "answer": answer, "finish": "length" if is_cut else "stop"})
    return found


if __name__ == "__main__":
    start(main)
