"""What all peers must compute alike has its recorded bits (I1). Stored results and states depend on them."""

import hashlib

import pytest
import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout, Slot
from swarm.codec import quantise
from tests.unit.codec.support import round_trip

BLOCKS, FINE_BLOCKS = 1300, 30
LAYOUT = FragmentLayout((Slot("matrix", (BLOCKS, 256), 0, BLOCKS * 256),), 0, BLOCKS)
ENCODED = {
    1: "7ead6f34bf6c3a83",
    2: "7fb27752a20d7997",
    3: "f665e0358466d46a",
    4: "8fba54af6b5079cf",
    8: "a1901f09319f6e1a",
    32: "460fd10f86552919",
}
STEPPED = {"plain": "1e3c033203c02b98", "momentum": "c104fa1119fe95d3", "sync": "5ff7401a29e2f756"}
MODES = {
    "plain": {"outer_momentum": 0.0, "outer_learning_rate": 0.7},
    "momentum": {"outer_momentum": 0.9},
    "sync": {"mode": "sync", "bits": 32},
}


def values_of(seed):
    """From integers and exact operations, so they are the same on every machine. Blocks differ in size, some are 0."""
    numbers = torch.arange(BLOCKS * 256) + seed
    mixed = (numbers * numbers % 1_000_003 * 7919 % 2001 - 1000).view(BLOCKS, 256)
    return (mixed * (torch.arange(BLOCKS) % 17)[:, None]).flatten().float() / 2**24


def digest(*parts):
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def encoded_digest(bits):
    values = values_of(0)
    data = quantise.quantize_values(values, FINE_BLOCKS, bits)
    _, decoded = round_trip(values, FINE_BLOCKS, bits)
    return digest(data, decoded.numpy().tobytes())


def stepped_digest(run):
    state = initial_state(0, values_of(1) * 1024, outer_step.num_buffers(run))
    for seed in (2, 3, 4):
        state = outer_step.advance(run, state, {"a": 300, "b": 200}, values_of(seed), LAYOUT)
    return digest(state.chunk_hashes)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("bits", ENCODED)
@pytest.mark.parametrize("stride", [500, quantise.STRIDE_BLOCKS])
def test_values_are_encoded_and_decoded_as_recorded(bits, stride, monkeypatch):
    monkeypatch.setattr(quantise, "STRIDE_BLOCKS", stride)
    assert encoded_digest(bits) == ENCODED[bits]


@pytest.mark.slow_repeats
@pytest.mark.parametrize("mode", STEPPED)
def test_outer_steps_are_as_recorded(make_run, mode):
    assert stepped_digest(make_run(**MODES[mode])) == STEPPED[mode]
