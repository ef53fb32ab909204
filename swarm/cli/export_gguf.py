"""The options --gguf and --ollama of `swarm export`."""

import argparse
import gc
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

lazy import torch

from swarm.errors import ConfigError, SwarmError
from swarm.host.program import print_stderr, runnable
from swarm.host.system import shell_word
from swarm.units import printable
lazy from swarm.export.runtimes.comparison import (
    COMPARED_TOKENS,
    ComparedAnswer,
    compare_answers,
    own_answer,
    probe_prompts,
)
lazy from swarm.export.runtimes.gguf_export import GgufExport, check_gguf_replaceable
lazy from swarm.export.runtimes.llama_server import find_llama_program, running_llama_server
lazy from swarm.export.runtimes.ollama_model import OllamaModel
lazy from swarm.host.hardware.device import release_cached_memory
lazy from swarm.inference.global_weights import GlobalWeights
lazy from swarm.inference.opened_model import open_weights

COMPARED_PROMPTS = 5


def add_gguf_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--gguf",
        nargs="?",
        const="",
        metavar="FILE",
        help="write a GGUF file for llama.cpp and LM Studio (named after FOLDER, or after the run)",
    )
    parser.add_argument("--ollama", metavar="NAME", help="create this model in Ollama, which must be running")
    parser.add_argument(
        "--quantize",
        type=int,
        choices=(4, 8),
        metavar="BITS",
        help="for --gguf and --ollama: 8 (Q8_0) or 4 bits per weight (Q4_K_M with llama.cpp, otherwise Q4_0)",
    )
    parser.add_argument(
        "--converter",
        type=Path,
        metavar="DIR",
        help="llama.cpp's source, to convert families other than Llama, Mistral, Qwen2, Qwen3 and GPT-NeoX",
    )
    parser.add_argument(
        "--compare",
        type=_count,
        default=COMPARED_PROMPTS,
        metavar="N",
        help=f"prompts on which llama.cpp or Ollama is compared with swarm; 0: none ({COMPARED_PROMPTS})",
    )


def wants_gguf(options: argparse.Namespace) -> bool:
    return options.gguf is not None or options.ollama is not None


class GgufTargets:
    """What the options ask for. Each step checks what it can before anything is written, and raises SwarmError."""

    def __init__(self, options: argparse.Namespace) -> None:
        if options.adapter:
            raise ConfigError("--gguf and --ollama are for a whole model", do="leave out --adapter")
        self._options = options
        self._bits = options.quantize
        self._ollama = None if options.ollama is None else OllamaModel(options.ollama)
        self.is_wrong = False
        """Whether `write` has found that another program does not run the model correctly"""

    def prepare(self, found: GlobalWeights, dtype: torch.dtype | None) -> None:
        options = self._options
        self._found = found
        self._file = None
        if options.gguf is not None:
            path = Path(options.gguf or options.out or found.run.name).expanduser().resolve()
            self._file = path if path.suffix == ".gguf" else Path(f"{path}.gguf")
            if options.out is not None and self._file.is_relative_to(options.out.expanduser().resolve()):
                raise ConfigError(
                    f"{self._file} is not outside FOLDER",
                    why="each export replaces all of FOLDER",
                    do=f"for the GGUF file alone: swarm export --gguf {shell_word(self._file.name)}",
                )
            check_gguf_replaceable(self._file)
        # not the system's temporary folder, which is often in main memory
        home = options.home.expanduser()
        scratch = Path(os.environ.get("TMPDIR") or (home if os.access(home / "runs", os.W_OK) else Path.cwd()))
        self._export = GgufExport(
            found,
            self._file,
            scratch=scratch,
            dtype=dtype,
            bits=self._bits,
            converter=options.converter,
            say=print_stderr,
        )
        self._export.check_space(self._ollama)

    def write(self) -> dict[str, Any]:
        """Write the GGUF file, the Ollama model or both. Returns the fields for --json."""
        result: dict[str, Any] = {}
        self._export.check_space(self._ollama)  # again, since FOLDER may have been written meanwhile
        with self._export.written() as file:
            if self._file is not None:
                result["gguf"] = str(file)
                self._show(f"GGUF written to {file}")
            if (ollama := self._ollama) is not None:
                self._export.add_to_ollama(ollama, file)
                result["ollama"] = ollama.name
                self._show(f"{'replaced' if ollama.exists else 'created'} in Ollama: ollama run {ollama.name}")
        return result | {"comparisons": self._compare()}

    def _compare(self) -> dict[str, list[dict[str, str]]]:
        file = self._file
        count = self._options.compare
        compared = {}
        if file is not None and count:
            try:
                find_llama_program()
            except SwarmError as error:
                print_stderr(f"warning: the file's answers are not checked, because {error}")
                file = None
        if not count or (file is None and self._ollama is None):
            return {}
        print_stderr("comparing greedy answers; --compare 0 skips this")
        target = open_weights(self._found, device="auto", say=print_stderr)
        prompts = probe_prompts(target, count)
        ours = [own_answer(target, prompt, COMPARED_TOKENS) for prompt in prompts]
        del target
        _release_memory()
        if file is not None:
            with running_llama_server(file) as server:
                compared["llama.cpp"] = compare_answers(prompts, ours, server.ask)
            self._show("\n".join(comparison_lines("llama.cpp", compared["llama.cpp"], self._bits)))
        if self._ollama is not None:
            compared["Ollama"] = compare_answers(prompts, ours, self._ollama.ask)
            self._ollama.unload()
            self._show("\n".join(comparison_lines("Ollama", compared["Ollama"], self._bits)))
        self.is_wrong = not self._bits and any(map(_mostly_differ, compared.values()))
        return {program: [vars(answer) for answer in answers] for program, answers in compared.items()}

    def _show(self, text: str) -> None:
        if not self._options.json:
            print(text, flush=True)


def comparison_lines(program: str, answers: Sequence[ComparedAnswer], bits: int | None = None) -> list[str]:
    """The count of equal answers, and the first three differences. `bits`: the value of --quantize."""
    different = [answer for answer in answers if not answer.is_same]
    lines = [f"{program} gives the same answer as swarm to {len(answers) - len(different)} of {len(answers)} prompts"]
    for answer in different[:3]:
        for label, text in (("prompt", answer.prompt), ("swarm", answer.ours), (program, answer.theirs)):
            lines.append(f"  {label + ':':<11}{printable(' '.join(text.split()), max_chars=200)}")
    if different and bits:
        closer = "with --quantize 8" if bits < 8 else "without --quantize"
        lines.append(f"Quantization changes answers, above all those of small models. They stay closer {closer}.")
    elif _mostly_differ(answers):
        lines.append(
            runnable(f"{program} does not seem to run this model correctly. Try --dtype fp32, or use swarm serve")
        )
    elif different:
        lines.append("Rounding can decide between two tokens that are about equally likely.")
    return lines


def _mostly_differ(answers: Sequence[ComparedAnswer]) -> bool:
    return 2 * sum(not answer.is_same for answer in answers) > len(answers)


def _release_memory() -> None:
    """The other program needs room for the same model."""
    gc.collect()
    release_cached_memory()


def _count(text: str) -> int:
    if (number := int(text)) < 0:
        raise argparse.ArgumentTypeError("must be at least 0")
    return number
