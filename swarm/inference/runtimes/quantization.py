"""The quantization types of --quantize, and llama.cpp's `llama-quantize`, which converts a GGUF file to them."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import NamedTuple

from swarm.errors import SwarmError

QUANTIZER_PROGRAM = "llama-quantize"


class Quantization(NamedTuple):
    name: str
    """in llama.cpp and Ollama"""
    bytes_per_weight: float
    """an upper estimate, since some tensors keep more bits"""


QUANTIZATIONS = {4: Quantization("Q4_K_M", 0.8), 8: Quantization("Q8_0", 1.1)}


def quantize_gguf(file: Path, quantization: Quantization) -> None:
    """Replace `file` with its quantized version. Raises SwarmError and OSError."""
    quantized = file.with_stem(quantization.name)
    command = [QUANTIZER_PROGRAM, str(file), str(quantized), quantization.name]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        why = " ".join(done.stderr.strip().splitlines()[-2:])[:500] or f"its exit code is {done.returncode}"
        raise SwarmError("llama.cpp cannot quantize the model", why=why, do="update it, or leave out --quantize")
    quantized.replace(file)
