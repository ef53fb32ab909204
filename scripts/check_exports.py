#!/usr/bin/env python3
"""Checks that the model of a home folder gives swarm's greedy answers in other programs.

    pip install --no-deps --target old transformers==4.57.6 'huggingface_hub<1' 'tokenizers<0.23'
    scripts/check_exports.py ~/.swarm --transformers old

It exports with the default options, and asks the run's held-out prompts in Ollama, in llama.cpp, in transformers, and
through the `openai` client in `swarm serve`. Ollama must be running, and keeps the model swarm-check afterwards.
`llama-server` must be on the PATH. The exit code is 1 if a program agrees on less than 95 % of the prompts.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from swarm.errors import SwarmError
from swarm.host.program import guarded, print_stderr, start

PROGRAMS = ("ollama", "llama.cpp", "transformers", "serve")
OLLAMA_NAME, REQUIRED_SHARE = "swarm-check", 0.95
IN_TRANSFORMERS = """
import json, sys, transformers
folder, prompts, max_tokens = json.load(sys.stdin)
tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
model, answers = transformers.AutoModelForCausalLM.from_pretrained(folder), []
for prompt in prompts:
    if isinstance(prompt, str):
        ids = tokenizer(prompt, return_tensors="pt").input_ids
    else:
        how = dict(add_generation_prompt=True, return_dict=True, return_tensors="pt")
        ids = tokenizer.apply_chat_template(prompt, **how)["input_ids"]
    output = model.generate(ids, attention_mask=ids * 0 + 1, max_new_tokens=max_tokens, do_sample=False)
    answers.append(tokenizer.decode(output[0, ids.shape[1]:], skip_special_tokens=True))
print(json.dumps([transformers.__version__, answers]))
"""


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("home", type=Path, help="a peer's home folder")
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS, help="which ones (all)")
    parser.add_argument("--transformers", type=Path, metavar="DIR", help="a folder with another version of it")
    parser.add_argument("--prompts", type=int, default=20, metavar="N", help="number of prompts (20)")
    parser.add_argument("--max-tokens", type=int, default=32, metavar="N", help="length of an answer (32)")
    parser.add_argument("--converter", metavar="DIR", help="as for swarm export")
    parser.add_argument("--dtype", default="auto", help="as for swarm export")
    return parser


def run(options: argparse.Namespace) -> int:
    from swarm.cli import export
    from swarm.cli.export_gguf import comparison_lines
    from swarm.export.runtimes.comparison import compare_answers, own_answer, probe_prompts
    from swarm.export.runtimes.llama_server import running_llama_server
    from swarm.export.runtimes.ollama_model import OllamaModel
    from swarm.inference.opened_model import open_model

    with open_model(options.home, say=print_stderr) as target:
        prompts = probe_prompts(target, options.prompts)
        ours = [own_answer(target, prompt, options.max_tokens) for prompt in prompts]
    shares = []

    def report(program: str, ask: Any) -> None:
        answers = compare_answers(prompts, ours, ask, options.max_tokens)
        shares.append(sum(answer.is_same for answer in answers) / len(answers))
        print("\n".join(comparison_lines(program, answers)), flush=True)

    with tempfile.TemporaryDirectory(prefix="swarm-check-") as temporary:
        folder, programs = Path(temporary, "model"), options.programs
        words = [str(folder), "--home", str(options.home), "--dtype", options.dtype, "--compare", "0"]
        words += ["--gguf"] * ("llama.cpp" in programs) + ["--ollama", OLLAMA_NAME] * ("ollama" in programs)
        if code := export.main(words + ["--converter", options.converter] * bool(options.converter)):
            return code
        if "ollama" in programs:
            model = OllamaModel(OLLAMA_NAME)
            report("Ollama", model.ask)
            model.unload()
        if "llama.cpp" in programs:
            with running_llama_server(folder.with_suffix(".gguf")) as server:
                report("llama.cpp", server.ask)
        if "transformers" in programs:
            version, answers = answers_of_transformers(folder, prompts, options)
            report(f"transformers {version}", lambda prompt, _: answers[prompts.index(prompt)])
    if "serve" in programs:
        command = [sys.executable, "-m", "swarm", "serve", str(options.home), "--port", "0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                report("swarm serve", openai_asker(process.stdout.readline().strip() if process.stdout else ""))
            finally:
                process.terminate()
    return int(min(shares) < REQUIRED_SHARE)


def answers_of_transformers(folder: Path, prompts: list[Any], options: argparse.Namespace) -> Any:
    """(version, answers), from a process that does not import swarm."""
    path = {} if options.transformers is None else {"PYTHONPATH": str(options.transformers.resolve())}
    done = subprocess.run(
        [sys.executable, "-c", IN_TRANSFORMERS],
        input=json.dumps([str(folder), prompts, options.max_tokens]),
        capture_output=True,
        text=True,
        env=os.environ | path,
    )
    if done.returncode:
        raise SwarmError("transformers cannot run the export", why=done.stderr.strip()[-1000:])
    return json.loads(done.stdout)


def openai_asker(url: str) -> Any:
    import openai

    if not url:
        raise SwarmError("swarm serve has not started")
    client = openai.OpenAI(base_url=url, api_key="none", http_client=openai.DefaultHttpxClient(trust_env=False))
    name = client.models.list().data[0].id

    def ask(prompt: Any, max_tokens: int) -> str:
        greedy: dict[str, Any] = {"model": name, "temperature": 0, "max_tokens": max_tokens, "stream": True}
        if isinstance(prompt, str):
            return "".join(chunk.choices[0].text for chunk in client.completions.create(prompt=prompt, **greedy))
        deltas = [chunk.choices[0].delta for chunk in client.chat.completions.create(messages=prompt, **greedy)]
        thought = "".join(getattr(delta, "reasoning_content", "") for delta in deltas)
        return f"<think>{thought}</think>" + "".join(delta.content or "" for delta in deltas)

    return ask


if __name__ == "__main__":
    start(main)
