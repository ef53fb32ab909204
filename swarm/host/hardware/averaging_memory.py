"""Estimates the main memory of the global state and of rounds. Each row names the objects that hold it."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from swarm.host.hardware.retention import MAX_OWN_CONTRIBUTIONS, ROUND_BUFFER_BYTES

if TYPE_CHECKING:
    from swarm.host.hardware.memory import StageSize, Workload

FP32_BYTES = 4
ROUND_BYTES = 26
"""Per value of a fragment that is averaged as a whole, without outer momentum: this peer's contribution, those of the
others, their sum, the average, the next weights, and what is kept for checks (averaging/round/worksheet.py)"""
PART_BYTES = 16
"""Per value of the part that is being reduced: the average, the error feedback, and their encodings"""
USUAL_PART_VALUES = 2**24
FEWEST_LARGER_PARTS = 33
"""Parts exceed the usual size only if a round has at least this many (averaging/state/policy.py)"""
WINDOWS_BYTES = 150_000_000
"""The windows that threads are reading, and the parts that are being sent and received"""
ENCODED_COPIES = 4
"""Of a fragment in a round: this peer's contribution, those that it reduces, and the result in two forms"""
SPARE_BYTES = 9
"""Per value of a spare copy that is being updated, without its states: the encoded and the decoded result"""


def averaging_rows(size: StageSize, work: Workload) -> list[tuple[str, int]]:
    """The label and the bytes of each item."""
    keep = work.retention
    state = (1 + work.buffers) * FP32_BYTES
    rows = _in_files(size, work) if keep.in_files and not work.is_sync else _in_memory(size, work)
    return [
        *rows,
        ("round results", keep.results_bytes),  # ResultStore
        ("a spare copy being updated", work.spare_values * (2 * state + SPARE_BYTES)),  # SpareKeeper
    ]


def _in_files(size: StageSize, work: Workload) -> list[tuple[str, int]]:
    buffered = min(ROUND_BUFFER_BYTES, ENCODED_COPIES * size.largest_fragment)
    state = size.num_parameters * (1 + work.buffers) * FP32_BYTES
    return [
        ("cache of the global weights on disk", int(work.retention.cached_share * state)),  # WindowCache
        # Context.lasting
        ("own contributions and error feedback", int(work.retention.kept_bytes_per_value * size.num_parameters)),
        # PartReducer and Context.transient
        ("1 round in progress", _part_bytes(size.largest_fragment) + buffered),
    ]


def _in_memory(size: StageSize, work: Workload) -> list[tuple[str, int]]:
    keep = work.retention
    values = size.num_parameters
    largest = size.largest_fragment
    state = (1 + work.buffers) * FP32_BYTES
    encoded = work.averaging_bits / 8
    feedback = int(work.averaging_bits < 32)
    whole = values  # at most this many values are in fragments that are averaged as a whole
    per_value = ROUND_BYTES + FP32_BYTES * work.buffers
    one_round = largest * per_value
    if keep.works_in_parts(largest) and not work.is_sync:
        whole = min(values - largest, (size.num_fragments - 1) * keep.max_whole_values)
        in_parts = _part_bytes(largest) + largest * (state + ENCODED_COPIES * math.ceil(encoded))
        one_round = max(min(whole, keep.max_whole_values) * per_value, in_parts)
    own = max(keep.own_contribution_values * size.num_fragments, keep.min_own_contributions * values)
    rounds = size.num_fragments if work.is_sync else min(keep.max_rounds, size.num_fragments)
    # A large fragment keeps the version from which the working weights have yet to move.
    owed = values * (FP32_BYTES if whole == values else state)
    return [
        ("global weights and momentum" if work.buffers else "global weights", values * state),  # GlobalState
        # Ledger: the previous state, with the contribution to it and the error feedback before and after
        ("older versions", keep.keeps_previous * (values * state + whole * (FP32_BYTES + 2 * feedback))),
        ("error feedback", (whole + values) * feedback),  # Ledger and PartReducer
        ("gradients waiting for a round", 2 * values * FP32_BYTES if work.is_sync else 0),  # GradientAccumulator
        ("updates waiting for a step", 0 if work.is_sync else owed),  # Drift
        # Ledger: those in this peer's history, and those that may be in another
        ("own contributions", math.ceil(2 * min(own, MAX_OWN_CONTRIBUTIONS * values) * encoded)),
        (f"{rounds} {'round' if rounds == 1 else 'rounds'} in progress", rounds * one_round),
        ("a checkpoint being written", 2 * largest * state),  # Autosave: versions that are replaced meanwhile
    ]


def _part_bytes(numel: int) -> int:
    part = min(numel // 4, max(USUAL_PART_VALUES, numel // FEWEST_LARGER_PARTS))
    return PART_BYTES * part + min(WINDOWS_BYTES, ROUND_BYTES * numel)
