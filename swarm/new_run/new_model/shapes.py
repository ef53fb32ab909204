"""The sizes that a new model can have. All are Llamas, and everything else follows from the width."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

WIDTHS = (32, 64, 96, 128, 160, 192, 256, 320, 384, 512, 640, 768, 1024, 1280, 1536, 2048, 2560, 3072, 4096, 5120)
LAYERS_AT_WIDTH_1 = 0.37
"""The depth grows with the square root of the width, to 10 layers at GPT-2's width of 768"""
MLP_RATIO = 3
TOKENS_PER_WIDTH = 32
"""A larger vocabulary would spend most of a small model's time in its LM head"""
SMALLEST_VOCABULARY = 2048
LARGEST_VOCABULARY = 65_536
SHORTEST_CONTEXT = 256
LONGEST_CONTEXT = 2048


@dataclass(frozen=True)
class Shape:
    width: int
    layers: int
    vocabulary: int

    @property
    def block_parameters(self) -> int:
        return self.layers * ((4 + 3 * MLP_RATIO) * self.width**2 + 2 * self.width)

    @property
    def parameters(self) -> int:
        return self.block_parameters + (2 * self.vocabulary + 1) * self.width

    @property
    def context(self) -> int:
        """A power of two of up to twice the width, at which attention is still a small part of the work."""
        return min(max(1 << self.width.bit_length(), SHORTEST_CONTEXT), LONGEST_CONTEXT)

    def config(self) -> dict[str, Any]:
        """The content of config.json."""
        head_width = math.gcd(self.width, 32 if self.width < 256 else 64)
        return {
            "model_type": "llama",
            "vocab_size": self.vocabulary,
            "hidden_size": self.width,
            "intermediate_size": MLP_RATIO * self.width,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.width // head_width,
            "max_position_embeddings": self.context,
            "rope_theta": 10_000.0,
            "tie_word_embeddings": False,
        }


def all_shapes(vocabulary: int | None = None) -> list[Shape]:
    """In ascending size. `vocabulary`: its size, if the user has chosen it or a tokenizer."""
    return [
        Shape(
            width,
            int(LAYERS_AT_WIDTH_1 * math.sqrt(width)),
            vocabulary or min(max(TOKENS_PER_WIDTH * width, SMALLEST_VOCABULARY), LARGEST_VOCABULARY),
        )
        for width in WIDTHS
    ]


def shape_of_size(parameters: int, vocabulary: int | None = None) -> Shape:
    """The nearest width, with the number of layers that comes closest to this size."""

    def distance(shape: Shape) -> float:
        return abs(math.log(shape.parameters / parameters))

    nearest = min(all_shapes(vocabulary), key=distance)
    return min((replace(nearest, layers=layers) for layers in range(2, 2 * nearest.layers)), key=distance)
