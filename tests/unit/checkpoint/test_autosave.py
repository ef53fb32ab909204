"""Checkpoints are written one at a time, when something has changed, and seldom where they are large."""

import bisect
import contextlib
import itertools
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from swarm.averaging.decisions.common_versions import CommonVersions
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.checkpoint import checkpoint
from swarm.checkpoint.autosave import AUTOSAVE_S, Autosave
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.state_io import StateReader
from swarm.errors import DiskFull, HomeError
from swarm.events import Bus, Event
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.host.hardware.write_budget import WriteBudget
from swarm.store import garbage, references
from swarm.store.checkpoints import ordered_checkpoints
from tests.unit.store.support import read_states

DAY_S = 86_400


class Books:
    """An averager's."""

    leaving = False

    def __init__(self, numel: int = 256) -> None:
        self.state = GlobalState(0, 1, 100, torch.ones(numel), (torch.zeros(numel),))
        self.common_versions = CommonVersions()
        self.context = SimpleNamespace(run=SimpleNamespace(fragments=1))

    def states(self) -> list[GlobalState]:
        return [self.state]

    def commits(self, states: list[GlobalState]) -> dict[int, Any]:
        return {}


class Peer:
    def __init__(self, folder: Path, numel: int = 256) -> None:
        self.now, self.events = 0.0, list[Event]()
        folder.mkdir(exist_ok=True)
        self.books, self.store = Books(numel), RunStore(folder)
        self.saving = Autosave(Bus(self.events.append), clock=lambda: self.now)

    def write(self) -> None:
        books: Any = self.books
        self.saving.write(self.store, books, lambda: {"position": 7}, num_fragments=1)

    def goes_on(self) -> None:
        state = self.books.state
        self.books.state = replace(state, version=state.version + 1, tokens=state.tokens + 1)

    def newest(self) -> Checkpoint | None:
        return checkpoint.load_newest(
            self.store, StateReader({0: self.books.state.weights.numel()}, 1), num_fragments=1
        )


def test_only_what_is_new_is_written(tmp_path: Path) -> None:
    peer = Peer(tmp_path)
    peer.write()
    peer.write()
    assert [path.name for path in peer.store.checkpoints.iterdir()] == ["000001"]
    peer.goes_on()
    peer.write()
    newest = peer.newest()
    assert newest is not None and newest.states[0].version == 2 and newest.stream == {"position": 7}


def test_the_first_checkpoint_of_a_growing_stage_has_all_its_initial_fragments(tmp_path: Path) -> None:
    peer = Peer(tmp_path)
    starts = [initial_state(index, torch.ones(256), 1) for index in range(2)]
    trained = [[replace(one, version=step, tokens=step) for one in starts] for step in range(1, 6)]
    for states in (starts[:1], starts, *trained):
        books: Any = peer.books
        books.states = states.copy
        peer.saving.write(peer.store, books, dict, num_fragments=4)
    first = numbered_folders(tmp_path / "checkpoints")[0]
    kept = read_states(first, {0: 256, 1: 256}, num_fragments=4, num_buffers=1)
    assert [state.digest for state in kept] == [state.digest for state in starts]


def times_of_checkpoints(folder: Path, monkeypatch: pytest.MonkeyPatch, num_bytes: int, days: int) -> list[float]:
    """When a peer that commits all the time writes checkpoints of that size."""
    peer, times = Peer(folder), list[float]()
    monkeypatch.setattr(checkpoint, "write_checkpoint", lambda *_, **__: times.append(peer.now) or folder)
    monkeypatch.setattr(garbage, "checkpoint_bytes", lambda store, path: num_bytes)
    monkeypatch.setattr(garbage, "thin_out", lambda folder: None)
    for peer.now in range(0, days * DAY_S, 20):
        if peer.saving.is_due():
            peer.goes_on()
            peer.write()
    return times


@pytest.mark.parametrize("num_bytes", [10**6, 10**8, 10**9, 24 * 10**8, 5 * 10**9, 7 * 10**9, 50 * 10**9])
def test_a_day_has_under_30_gb_of_checkpoints_or_at_most_four(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_bytes: int
) -> None:
    times = times_of_checkpoints(tmp_path, monkeypatch, num_bytes, days=2)
    most = max(bisect.bisect_left(times, start + DAY_S) - index for index, start in enumerate(times))
    spares = WriteBudget.for_spares(0.0)
    assert most * num_bytes + spares.bytes_per_day + spares.early_bytes < 30e9 or most <= 4
    assert times[0] == AUTOSAVE_S and max(b - a for a, b in itertools.pairwise(times)) <= 6.5 * 3600


def test_a_small_model_once_a_minute_and_a_large_one_often_at_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert times_of_checkpoints(tmp_path, monkeypatch, 10**7, days=1) == list(range(60, DAY_S, 60))
    assert times_of_checkpoints(tmp_path, monkeypatch, 5 * 10**8, days=1)[:7] == [60, 120, 240, 480, 960, 1920, 3840]


def test_a_round_of_one_fragment_is_new_although_another_has_fewer_tokens(tmp_path: Path) -> None:
    peer, saving = Peer(tmp_path), Autosave(Bus(pytest.fail))
    behind = replace(peer.books.state, fragment=1, tokens=1)
    books: Any = SimpleNamespace(
        states=lambda: [peer.books.state, behind], commits=peer.books.commits, common_versions=CommonVersions()
    )
    for _ in range(2):
        saving.write(peer.store, books, dict, num_fragments=2)
        peer.goes_on()
    assert len(numbered_folders(tmp_path / "checkpoints")) == 2


def test_older_checkpoints_are_thinned_out_by_their_age(tmp_path: Path) -> None:
    peer = Peer(tmp_path)
    for minute in (0, 1, 2, 61, 62, 63, 64, 65):
        peer.goes_on()
        with mock.patch("time.time", return_value=60.0 * minute):
            peer.write()
    assert [int(path.name) for path in numbered_folders(tmp_path / "checkpoints")] == [1, 4, 6, 7, 8]


def ages_after(minutes: int, *, room: int) -> list[int]:
    """Ages in minutes of the checkpoints that remain if one is written every five minutes, and `room` fit."""
    times: list[float] = []
    for minute in range(0, minutes + 1, 5):
        times.append(60.0 * minute)
        times = [times[i] for i in sorted(garbage.checkpoints_to_keep(times, [{time: 1} for time in times], room))]
    return [minutes - int(time) // 60 for time in reversed(times)]


@pytest.mark.slow
def test_checkpoints_are_kept_by_minutes_hours_and_days_within_the_budget() -> None:
    now = 16 * 1440 + 15 * 60 + 45
    ages = ages_after(now, room=100)
    assert ages[:7] == [0, 5, 10, 15, 25, 35, 45] and len(ages) <= 3 + 6 + 12 + 14
    assert {45 + 60 * hours for hours in range(12)} | {945 + 1440 * days for days in range(14)} <= set(ages)
    assert ages_after(1440 + 945, room=5) == [0, 5, 45, 105, 945]
    assert ages_after(1440 + 945, room=1) == [0, 5, 45], "three, whatever the budget"


@pytest.mark.parametrize(("free_gb", "oldest_hours"), [(2000, 150), (400, 24)])
def test_large_checkpoints_reach_back_as_far_as_the_disk_allows(tmp_path, monkeypatch, free_gb, oldest_hours):
    monkeypatch.setattr(garbage, "_file_sizes", lambda store, path: {path: 8 * 10**9})
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: free_gb * 10**9)
    peer = Peer(tmp_path)
    for hour in range(0, 169, 7):
        peer.goes_on()
        with mock.patch("time.time", return_value=3600.0 * hour):
            peer.write()
    assert 168 - ordered_checkpoints(peer.store)[0].written_at / 3600 >= oldest_hours


def test_concurrent_writes_keep_the_newest_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two writers chose the same folder, and each deleted the other's files: the newest state was lost."""
    peer = Peer(tmp_path)
    writing, go_on, atomic_write = threading.Event(), threading.Event(), references.atomic_write

    def slow(path: Path, content: bytes) -> None:
        writing.set()
        assert go_on.wait(30)
        atomic_write(path, content)

    monkeypatch.setattr(references, "atomic_write", slow)
    threads = [threading.Thread(target=peer.write)]
    threads[0].start()
    assert writing.wait(30)
    peer.goes_on()
    threads.append(threading.Thread(target=peer.write))
    threads[1].start()
    go_on.set()
    for thread in threads:
        thread.join(30)
    newest = peer.newest()
    assert newest is not None and newest.states[0].version == 2 and not peer.events


def test_a_full_disk_is_a_warning_and_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    peer = Peer(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(references, "atomic_write", lambda *_: (_ for _ in ()).throw(DiskFull("full", why="no space")))
        with pytest.raises(HomeError, match="was not written"):
            peer.write()
    assert len(peer.events) == 1 and "full (no space)" in str(peer.events[0]) and peer.newest() is None
    peer.write()
    assert peer.newest() is not None


@pytest.mark.parametrize(("fragments", "tokens", "is_due"), [(2, 49, False), (2, 50, True), (1, 500, False)])
def test_a_stage_saves_after_a_twentieth_of_the_run(fragments: int, tokens: int, is_due: bool) -> None:
    averager: Any = SimpleNamespace(
        states=lambda: [SimpleNamespace(tokens=tokens, num_replayed_steps=0)],
        total_tokens=lambda: 1000,
        common_versions=CommonVersions(),
        context=SimpleNamespace(run=SimpleNamespace(fragments=fragments)),
    )
    assert Autosave(Bus(print), clock=lambda: 0.0).is_due(averager) == is_due


def test_holders_that_start_at_different_times_save_the_same_versions(tmp_path):
    def saved_versions(first, poll_every):
        peer = Peer(tmp_path / str(first))
        versions = []
        for version in range(first, 200):
            peer.now += 3
            peer.books.state = replace(peer.books.state, version=version, tokens=1000 * version)
            peer.books.common_versions.choose_due_states(peer.books.states(), peer.now, has_company=True)
            if version % poll_every == 0 and peer.saving.is_due(peer.books):
                peer.saving.write(peer.store, peer.books, dict, num_fragments=1, is_regular=True)
                versions.append(peer.newest().states[0].version)
        return versions[1:]

    assert saved_versions(1, 1) == saved_versions(8, 2) == [33, 66, 99, 132, 164, 197]


@pytest.mark.parametrize("cause", ["no room", "a quota"])
def test_failing_checkpoints_are_noticed_and_retried_within_minutes(tmp_path, monkeypatch, cause):
    """Checkpoints of this size are hours apart."""

    def refuse(*_, **__):
        raise DiskFull("the quota is exceeded")

    def pass_minutes(minutes):
        for _ in range(minutes):
            peer.now += 60
            peer.goes_on()
            if peer.saving.is_due() or peer.saving.lacks_room(peer.store, peer.books.states()):
                with contextlib.suppress(HomeError):
                    peer.write()

    peer = Peer(tmp_path)
    monkeypatch.setattr(WriteBudget, "steady_interval_s", lambda *_: 6 * 3600)
    monkeypatch.setattr(WriteBudget, "interval_s", lambda *_: 6 * 3600)
    pass_minutes(1)
    with monkeypatch.context() as patch:
        if cause == "no room":
            patch.setattr(garbage, "free_bytes", lambda folder: 0)
        else:
            patch.setattr(checkpoint, "write_checkpoint", refuse)
            pass_minutes(6 * 60 - 1)
        pass_minutes(9)
        assert len(peer.events) == 1 and not peer.saving.keeps_failing()
        pass_minutes(3)
        assert len(peer.events) == 1 and peer.saving.keeps_failing()
    pass_minutes(10)
    assert peer.events[-1].is_over and not peer.saving.keeps_failing()
