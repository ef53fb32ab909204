import asyncio
from unittest import mock

import pytest
import torch

from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.state import state_store
from swarm.averaging.state.global_state import initial_state, stored_state
from swarm.averaging.state.saved_states import SavedStates
from swarm.averaging.state.state_store import LARGEST_LOADED_VALUES, StateStore
from swarm.averaging.state.vectors import LazyVector
from swarm.host.hardware.retention import FILE_RETENTION, FULL_RETENTION
from swarm.host.hardware.write_budget import DailyAllowance


class OneFile(SavedStates):
    def __init__(self):
        self.values = torch.arange(1024.0)
        self.state = stored_state(0, [LazyVector(1024, lambda start, end: self.values[start:end].clone())])
        self.digest = self.state.digest

    def open(self, like, digest):
        return self.state if digest == self.digest else None


@pytest.mark.parametrize("retention", [FULL_RETENTION, FILE_RETENTION])
def test_a_saved_state_opens_in_the_form_that_the_peer_holds(retention):
    saved = OneFile()
    store = StateStore(retention, saved=saved)
    state = asyncio.run(store.open(saved.state, saved.digest))
    assert state.digest == initial_state(0, saved.values, 0).digest
    assert state.weights[:].equal(saved.values)
    assert isinstance(state.weights, torch.Tensor) != retention.in_files
    assert asyncio.run(store.open(saved.state, "other")) is None


def test_a_file_that_changes_after_its_verification_is_not_loaded():
    saved = OneFile()
    stored_state(0, [torch.zeros(256)]).weights[:]  # so that this thread does not remember the verified window
    saved.values[7] = 1e30
    assert asyncio.run(StateStore(saved=saved).open(saved.state, saved.digest)) is None


def test_only_a_large_model_is_exported_by_range():
    half = LARGEST_LOADED_VALUES // 2
    assert not StateStore.for_reading({0: half, 1: half}).reads_by_range
    assert StateStore.for_reading({0: half, 1: half + 1}).reads_by_range


@pytest.mark.parametrize(("daily_bytes", "is_written"), [(10**6, True), (1000, False)])
def test_a_donor_copies_a_state_in_files_only_within_the_daily_writes(monkeypatch, daily_bytes, is_written):
    monkeypatch.setattr(state_store, "ALL_WRITES", DailyAllowance(daily_bytes))
    served = OneFile().state
    states, saved = [served], mock.Mock(objects=SavedStates().objects, save=mock.Mock(return_value=served))
    donor = Donor(lambda: states, lambda: 0.0, saved=saved)
    donor.keep(served.digest, "friend")
    states[0] = initial_state(0, torch.ones(1024), 0)
    asyncio.run(donor.tidy())
    assert saved.save.called == is_written
    assert asyncio.run(donor.chunk(served.digest, 0)) == served.weights[:].numpy().tobytes()
