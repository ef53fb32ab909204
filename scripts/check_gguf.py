#!/usr/bin/env python3
"""Checks that an export of a chat model, converted to GGUF, answers in llama.cpp as it does in transformers.

    scripts/check_gguf.py my-model --source ~/llama.cpp

It converts the folder with `convert_hf_to_gguf.py`, starts `llama-server` on this machine, and sends conversations to
its OpenAI-compatible route. Both programs must make the same tokens of a prompt, and give the same greedy answer.
"""

import argparse
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarm.errors import ConfigError
from swarm.host.program import guarded, start

if TYPE_CHECKING:
    from swarm.export.runtimes.llama_server import LlamaServer

CONVERSATIONS = (
    [{"role": "user", "content": "Who are you?"}],
    [{"role": "system", "content": "Answer in one word."}, {"role": "user", "content": "What colour is the sky?"}],
    [
        {"role": "user", "content": "My name is Zo\u00eb."},
        {"role": "assistant", "content": "Hello!"},
        {"role": "user", "content": "What is 12 + 30?"},
    ],
)
ANSWER_TOKENS = 32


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
    import torch

    from swarm.export.gguf_file import CONVERTER_SCRIPT, write_gguf
    from swarm.export.runtimes.llama_server import running_llama_server

    converter = options.source.expanduser() / CONVERTER_SCRIPT
    if not converter.is_file() or shutil.which(options.server) is None:
        raise ConfigError(
            "llama.cpp is not found",
            why=f"this needs {converter} and the program {options.server}",
            do="give --source and --server; docs/using-the-model.md says where to get them",
        )
    with tempfile.TemporaryDirectory(prefix="swarm-gguf-") as temporary:
        file = Path(temporary, "model.gguf")
        # fp32, so that rounding does not decide between two tokens that are about equally likely
        write_gguf(options.export, file, name="export", dtype=torch.float32, converter=converter)
        with running_llama_server(file, options.server) as server:
            served = [answer_of_server(server, messages) for messages in CONVERSATIONS]
    wanted = answers_of_transformers(options.export)
    for messages, found, right in zip(CONVERSATIONS, served, wanted, strict=True):
        print(f"{messages[-1]['content']} -> {found['answer']!r} ({found['finish']})")
        for key in (key for key in right if found[key] != right[key]):
            print(f"  the {key} differs: {found[key]!r} in llama.cpp, {right[key]!r} in transformers")
    print("llama.cpp answers as transformers does" if served == wanted else "llama.cpp answers differently")
    return int(served != wanted)


def answer_of_server(server: LlamaServer | str, messages: list[dict[str, str]]) -> dict[str, Any]:
    from swarm.export.runtimes.llama_server import LlamaServer

    if isinstance(server, str):
        server = LlamaServer(server)
    text = server.request("/apply-template", {"messages": messages})["prompt"]
    prompt = server.request("/tokenize", {"content": text, "add_special": True})["tokens"]
    body = {"messages": messages, "temperature": 0, "max_tokens": ANSWER_TOKENS}
    [choice] = server.request("/v1/chat/completions", body)["choices"]
    return {"prompt": prompt, "answer": choice["message"]["content"].strip(), "finish": choice["finish_reason"]}


def answers_of_transformers(folder: Path) -> list[dict[str, Any]]:
    from swarm.inference.opened_model import load_export

    model, tokenizer = load_export(folder)
    model, found = model.float(), []
    for messages in CONVERSATIONS:
        inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
        prompt = inputs["input_ids"][0].tolist()
        ids = model.generate(**inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False, repetition_penalty=1.0)
        answer = tokenizer.decode(ids[0, len(prompt) :], skip_special_tokens=True).strip()
        is_cut = ids.shape[1] - len(prompt) == ANSWER_TOKENS and ids[0, -1].item() not in tokenizer.all_special_ids
        found.append({"prompt": prompt, "answer": answer, "finish": "length" if is_cut else "stop"})
    return found


if __name__ == "__main__":
    start(main)
