"""The quantization types of --quantize, and the choice between llama.cpp's quantizer and our own."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

from swarm.errors import SwarmError
from swarm.host.files import replace_path
from swarm.model.export.gguf_quantizer import write_quantized

QUANTIZER_PROGRAM = "llama-quantize"


class Quantization(NamedTuple):
    name: str
    """in llama.cpp and Ollama"""
    bytes_per_weight: float
    """an upper estimate, since some tensors keep more bits"""
    uses_llama_cpp: bool


def choose_quantization(bits: int) -> Quantization:
    """llama.cpp is used if it is installed, since only it can write the more accurate Q4_K_M."""
    has_llama_cpp = shutil.which(QUANTIZER_PROGRAM) is not None
    if bits == 8:
        return Quantization("Q8_0", 1.1, has_llama_cpp)
    return Quantization("Q4_K_M" if has_llama_cpp else "Q4_0", 0.8, has_llama_cpp)


def quantize_gguf(file: Path, quantization: Quantization) -> None:
    """Replace `file` with its quantized version. Raises SwarmError and OSError."""
    quantized = file.with_stem(quantization.name)
    quantize = _run_llama_quantize if quantization.uses_llama_cpp else write_quantized
    quantize(file, quantized, quantization.name)
    replace_path(quantized, file)


def _run_llama_quantize(source: Path, target: Path, type_name: str) -> None:
    command = [QUANTIZER_PROGRAM, str(source), str(target), type_name]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        why = " ".join(done.stderr.strip().splitlines()[-2:])[:500] or f"its exit code is {done.returncode}"
        raise SwarmError("llama.cpp cannot quantize the model", why=why, do="update it, or leave out --quantize")
