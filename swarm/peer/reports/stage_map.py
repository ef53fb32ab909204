"""Describes who holds which part of the model. All views name a part by its layers, counted from 1: "layers 3-4"."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from swarm.units import format_layers, format_ranges, printable

Blocks = Sequence[tuple[int, int]]
"""The blocks [first, end) of each fragment. Empty if they are unknown, or if the model is not made of blocks."""
SHOWN_NAMES = 3
SHOWN_STAGES = 16


@dataclass(frozen=True)
class HeldStage:
    fragments: tuple[int, ...]
    names: list[str]
    """The peers that hold exactly these fragments. Empty for the fragments that no peer holds."""

    def holders(self, max_names: int = SHOWN_NAMES) -> str:
        shown = ", ".join(printable(name) for name in self.names[:max_names])
        if len(self.names) > max_names:
            return f"{shown} and {len(self.names) - max_names:,} more"
        return shown if self.names else "no peer"


def format_stage(fragments: Iterable[int], blocks: Blocks) -> str:
    """Return "layers 3-4", or "fragment 1" without `blocks`. Fragments that the model does not have are ignored."""
    if not blocks:
        return format_ranges("fragment", fragments)
    return format_layers(block for index in fragments if index < len(blocks) for block in range(*blocks[index]))


def held_stages(holders: Iterable[tuple[str, Iterable[int]]], num_fragments: int) -> list[HeldStage]:
    """Group peers, given as (name, fragments), by what they hold. Stages and gaps are in the order of the layers."""
    everything = set(range(num_fragments))
    names: dict[tuple[int, ...], list[str]] = defaultdict(list)
    for name, held in holders:
        names[tuple(sorted(everything.intersection(held)))].append(name)
    names[tuple(sorted(everything.difference(*names)))] = []
    return [HeldStage(fragments, names[fragments]) for fragments in sorted(names) if fragments]


def describe_stages(stages: Sequence[HeldStage], blocks: Blocks) -> list[str]:
    """Return one text per stage, such as "layers 1-2: ada, bob"."""
    texts = [f"{format_stage(stage.fragments, blocks)}: {stage.holders()}" for stage in stages[:SHOWN_STAGES]]
    if len(stages) > SHOWN_STAGES:
        texts.append(f"and {len(stages) - SHOWN_STAGES} more")
    return texts
