"""Estimates the main memory of the global state and of rounds. Each row names the objects that hold it."""

import math

from swarm.host.hardware.retention import MAX_OWN_CONTRIBUTIONS, ROUND_BUFFER_BYTES
from swarm.host.hardware.workload import FP32_BYTES, StageSize, Workload

SMALL_VALUES = 2**23
"""A fragment of up to this size is copied for its round (averaging/state/vectors.py)"""
SMALL_ROUND_BYTES = 26
"""The bytes for each value of such a fragment, without outer momentum: its drift, the whitened drift, the contributions
of the others, their average, the next weights, and what is kept for checks (averaging/round/worksheet.py)"""
PART_BYTES = 10
"""The bytes for each value of the part that is being reduced: the average, the error feedback, and their encodings"""
USUAL_PART_VALUES = 2**24
FEWEST_LARGER_PARTS = 33
"""Parts exceed the usual size only if a round has at least this many (averaging/state/policy.py)"""
WINDOWS_BYTES = 70_000_000
"""The windows that threads are reading, and the parts that are being sent and received"""
ENCODED_COPIES = 4
"""The encoded copies of a fragment in a round: this peer's contribution, those that it reduces, and the result in two
forms"""
FEWEST_KERNEL_VALUES = 10_000_000
"""A peer that averages this many values loads the compiled kernels (codec/compiled.py)"""
KERNEL_BYTES = 175_000_000
"""The memory of numba after it has compiled the kernels"""
SPARE_BYTES = 9
"""The bytes for each value of a spare copy that is being updated, without its states: the encoded and the decoded
result"""


def averaging_rows(size: StageSize, work: Workload, freed_bytes: int = 0) -> list[tuple[str, int]]:
    """The label and the bytes of each item. `freed_bytes`: what a lone peer's step leaves to the round after it."""
    keep = work.retention
    if work.is_alone and not keep.in_files:
        return _alone_in_memory(size, work, freed_bytes)
    state = (1 + work.buffers) * FP32_BYTES
    shifts = keep.shift_bytes(size.num_parameters, size.largest_fragment, size.num_fragments)
    rows = _in_files(size, work) if keep.in_files and not work.is_sync else _in_memory(size, work)
    return [
        *rows,
        ("updates waiting for a step", 0 if work.is_sync else shifts),  # Drift
        ("round results", keep.results_bytes),  # ResultStore
        ("a spare copy being updated", work.spare_values * (2 * state + SPARE_BYTES)),  # SpareKeeper
    ]


def _in_files(size: StageSize, work: Workload) -> list[tuple[str, int]]:
    buffered = min(ROUND_BUFFER_BYTES, ENCODED_COPIES * size.largest_fragment)
    state = size.num_parameters * (1 + work.buffers) * FP32_BYTES
    return [
        ("cache of the global weights on disk", int(work.retention.cached_share * state)),  # WindowCache
        # StateStore.lasting
        ("own contributions and error feedback", int(work.retention.kept_bytes_per_value * size.num_parameters)),
        # PartReducer and StateStore.transient
        ("1 round in progress", _part_bytes(size.largest_fragment) + buffered),
    ]


def _in_memory(size: StageSize, work: Workload) -> list[tuple[str, int]]:
    keep = work.retention
    state = (1 + work.buffers) * FP32_BYTES
    rounds = size.num_fragments if work.is_sync else min(keep.max_rounds, size.num_fragments)
    return [
        *_lasting_state(size, work),
        ("older versions", keep.keeps_previous * size.num_parameters * state),  # Ledger
        ("gradients waiting for a round", 2 * size.num_parameters * FP32_BYTES * work.is_sync),  # GradientAccumulator
        (f"{rounds} {'round' if rounds == 1 else 'rounds'} in progress", math.ceil(rounds * _round_bytes(size, work))),
        ("a checkpoint being written", 2 * size.largest_fragment * state),  # Autosave: versions that are replaced
    ]


def _alone_in_memory(size: StageSize, work: Workload, freed_bytes: int) -> list[tuple[str, int]]:
    """A lone peer keeps no older versions, and writes each shift before its next step."""
    shift = size.largest_fragment * FP32_BYTES
    being_saved = shift * (1 + work.buffers)
    one_round = math.ceil(_round_bytes(size, work)) + shift + being_saved
    return [
        *_lasting_state(size, work),
        ("a round and a checkpoint", max(0, one_round - freed_bytes)),
        ("round results", work.retention.results_bytes),
    ]


def _round_bytes(size: StageSize, work: Workload) -> float:
    largest = size.largest_fragment
    state = (1 + work.buffers) * FP32_BYTES
    encoded = work.averaging_bits / 8
    copied = largest if work.is_sync else min(largest, SMALL_VALUES)
    one_round: float = copied * (SMALL_ROUND_BYTES + FP32_BYTES * work.buffers)
    if copied < largest:
        one_round = max(one_round, _part_bytes(largest) + largest * (state + ENCODED_COPIES * encoded))
    return one_round


def _lasting_state(size: StageSize, work: Workload) -> list[tuple[str, int]]:
    keep = work.retention
    values = size.num_parameters
    state = (1 + work.buffers) * FP32_BYTES
    encoded = work.averaging_bits / 8
    feedback = int(work.averaging_bits < (8 if work.is_alone else 32))  # one contribution of 8 bits leaves no error
    histories = 1 if work.is_alone else 2
    own = max(keep.own_contribution_values * size.num_fragments, keep.min_own_contributions * values)
    # Ledger: those in this peer's history, and those that may be in another. A lone peer's have 8 bits
    own_bytes = min(own, MAX_OWN_CONTRIBUTIONS * values) * max(1.0, histories * encoded)
    return [
        ("global weights and momentum" if work.buffers else "global weights", values * state),  # GlobalState
        ("error feedback", values * feedback),  # PartReducer
        ("own contributions", math.ceil(own_bytes)),
    ]


def _part_bytes(numel: int) -> int:
    part = min(numel // 4, max(USUAL_PART_VALUES, numel // FEWEST_LARGER_PARTS))
    return PART_BYTES * part + min(WINDOWS_BYTES, SMALL_ROUND_BYTES * numel)
