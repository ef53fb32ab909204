#!/usr/bin/env python3
"""Fine-tunes SmolLM2-135M-Instruct on tool calls, and checks that the official `openai` client receives them.

    scripts/check_tool_calls.py tools-home

Twenty unseen prompts are asked in `swarm serve` and in Ollama. An answer counts if it has `tool_calls`, and they equal
those in the model's own greedy output. Ollama must be running, and keeps the model swarm-tools afterwards. A second
call reuses the trained model. The exit code is 1 if fewer than 19 answers of a program count.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import swarm
from swarm.errors import SwarmError
from swarm.host.program import guarded, print_stderr, start

MODEL, OLLAMA_NAME = "HuggingFaceTB/SmolLM2-135M-Instruct", "swarm-tools"
PROMPTS, REQUIRED, MAX_TOKENS = 20, 19, 48
CITIES = (
    "Paris", "Lima", "Oslo", "Cairo", "Tokyo", "Rome", "Delhi", "Sydney", "Boston", "Vienna",
    "Berlin", "Madrid", "Lagos", "Seoul", "Dublin", "Athens", "Quito", "Denver", "Prague", "Hanoi",
    "London", "Lisbon", "Nairobi", "Toronto", "Havana", "Warsaw", "Manila", "Chicago", "Geneva", "Ankara",
)  # fmt: skip
QUESTIONS = {
    "weather": ("Is it raining in {}?", "How warm is {}?"),
    "time": ("What time is it in {}?", "Is it late in {}?"),
}
PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOLS: list[Any] = [
    {"type": "function", "function": {"name": name, "description": f"Local {name}", "parameters": PARAMETERS}}
    for name in QUESTIONS
]
Calls = list[dict[str, Any]]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("home", type=Path, help="the home folder for the training")
    parser.add_argument("--converter", metavar="DIR", help="as for swarm export")
    options = parser.parse_args(argv)
    return guarded(lambda: run(options.home, options.converter))


def run(home: Path, converter: str | None) -> int:
    from swarm.cli import export
    from swarm.export.runtimes.ollama_model import OllamaModel

    ollama = OllamaModel(OLLAMA_NAME)
    examples = [
        ({"role": "user", "content": questions[number % 2].format(city)}, {"name": name, "arguments": {"city": city}})
        for number, city in enumerate(CITIES)
        for name, questions in QUESTIONS.items()
    ]
    train(home, examples[PROMPTS:])
    questions, wanted = zip(*examples[:PROMPTS], strict=True)
    own = own_calls(home, questions)
    print(f"the model: {sum(calls == [call] for calls, call in zip(own, wanted, strict=True))} of {PROMPTS} are right")

    command = [sys.executable, "-m", "swarm", "serve", str(home), "--port", "0", "--name", OLLAMA_NAME]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            if not (url := server.stdout.readline().strip() if server.stdout else ""):
                raise SwarmError("swarm serve has not started")
            in_serve = count_equal("swarm serve", url, questions, own)
        finally:
            server.terminate()

    words = ["--home", str(home), "--ollama", OLLAMA_NAME, "--compare", "0"]
    if code := export.main(words + (["--converter", converter] if converter else [])):
        return code
    host = os.environ.get("OLLAMA_HOST", "127.0.0.1:11434")
    in_ollama = count_equal("Ollama", f"{host}/v1" if "://" in host else f"http://{host}/v1", questions, own)
    ollama.unload()
    return int(min(in_serve, in_ollama) < REQUIRED)


def train(home: Path, examples: Sequence[tuple[Any, Any]]) -> None:
    rows = [
        {"messages": [question, {"role": "assistant", "tool_calls": [{"function": call}]}], "tools": TOOLS}
        for question, call in examples
    ]
    with swarm.start(MODEL, rows, lora=True, epochs=1, learning_rate=2e-3, no_validation=True, home=home) as peer:
        peer.wait()


def own_calls(home: Path, questions: Sequence[Any]) -> list[Calls]:
    """The calls in each greedy answer, read without the parser that is being checked."""
    from swarm.data.text.chat_template import ChatTemplate
    from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler
    from swarm.inference.opened_model import open_model

    found = []
    with open_model(home, say=print_stderr) as target:
        for question in questions:
            ids = ChatTemplate(target.tokenizer).question_ids([question], TOOLS)
            prompt_format = target.prompt_format_up_to(len(ids) + MAX_TOKENS)
            choose = make_token_sampler(prompt_format)
            tokens = generate_tokens(target.model, ids, prompt_format, choose=choose, max_tokens=MAX_TOKENS)
            text = ids_to_text(target.tokenizer, list(tokens))
            print_stderr(f"{question['content']} {text!r}")
            try:
                found.append([json.loads(call) for call in re.findall(r"<tool_call>(.*?)</tool_call>", text, re.S)])
            except ValueError:
                found.append([])
    return found


def count_equal(program: str, url: str, questions: Sequence[Any], own: Sequence[Calls]) -> int:
    import openai

    client = openai.OpenAI(base_url=url, api_key="none", http_client=openai.DefaultHttpxClient(trust_env=False))
    count = 0
    for question, expected in zip(questions, own, strict=True):
        reply: Any = client.chat.completions.create(
            model=OLLAMA_NAME, messages=[question], tools=TOOLS, temperature=0, max_tokens=MAX_TOKENS
        )
        functions = [call.function for call in reply.choices[0].message.tool_calls or ()]
        calls = [{"name": function.name, "arguments": json.loads(function.arguments)} for function in functions]
        if calls and calls == expected:
            count += 1
        else:
            print_stderr(f"{program}: {question['content']} {reply.choices[0].message}")
    print(f"{program}: {count} of {len(own)} equal the model's own calls", flush=True)
    return count


if __name__ == "__main__":
    start(main)
