"""A peer that moves to another history keeps the model that it leaves, within a limit, and says where."""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.averaging.catch_up.departure import APART_S, Departures, abandoned_tokens
from swarm.averaging.commits.history import CommitHistory, Reconciliation
from swarm.averaging.commits.stale_work import DiscardReport
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import keep_left_history
from swarm.errors import DiskFull
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.network.wire.records import Tip
from swarm.store import references
from tests.unit.store.support import read_states

ANN, BOB = "A" * 20, "B" * 20


def state(fragment: int, version: int, **credit: int) -> GlobalState:
    table = {name[0].upper() * 20: tokens for name, tokens in credit.items()}
    return GlobalState(fragment, version, sum(credit.values()), torch.full((4,), float(version)), (), credit=table)


def make_peer(folder: Path, *states: GlobalState) -> tuple[Departures, list[Any], list[Any]]:
    appliers: list[Any] = []
    for one in states:
        history = CommitHistory()
        history.saw(one.version, one.digest)
        ledger = SimpleNamespace(state=one)
        appliers.append(
            SimpleNamespace(
                fragment=one.fragment,
                ledger=ledger,
                history=history,
                start_is_valid=True,
                is_final=lambda: False,
                is_work_stale_in=lambda new, found: True,
            )
        )
    events: list[Any] = []
    context: Any = SimpleNamespace(run=SimpleNamespace(fragments=2), emit=events.append, discards=DiscardReport())
    holdings = SimpleNamespace(appliers=lambda: appliers)
    departures = Departures(context, holdings, partial(keep_left_history, RunStore(folder), 2))
    return departures, appliers, events


def test_all_fragments_are_kept_once_and_the_user_learns_how_to_export_them(tmp_path: Path) -> None:
    left = [state(0, 9, ann=900), state(1, 8, ann=800)]

    async def scenario() -> None:
        departures, appliers, events = make_peer(tmp_path, *left)
        for applier in appliers:
            new = state(applier.fragment, 30, ann=100, bob=2900)
            await departures.before_leaving(applier, new, Reconciliation())
            applier.ledger.state = new
        [path], [warning] = numbered_folders(tmp_path / "left-histories"), events
        assert warning.text.endswith(f"swarm export FOLDER --home {path}")
        kept = read_states(path, {0: 4, 1: 4}, num_fragments=2, num_buffers=0)
        assert [one.digest for one in kept] == [one.digest for one in left]

    play(scenario())


def test_a_peer_that_was_only_behind_leaves_nothing() -> None:
    old, new = state(0, 3, ann=100, bob=200), state(0, 900, ann=100, bob=89_900)
    assert abandoned_tokens(old, new, Reconciliation(common=3)) == abandoned_tokens(old, new, Reconciliation()) == 0
    assert abandoned_tokens(old, new, Reconciliation(common=2)) > 0
    assert abandoned_tokens(old, replace(new, credit={ANN: 40, BOB: 89_960}), Reconciliation()) == 60
    following: Any = SimpleNamespace(proposal=SimpleNamespace(version=4))
    assert abandoned_tokens(old, new, Reconciliation(commits=(following,))) > 0, "its base would have been common"


def test_small_forks_do_not_push_out_a_large_one(tmp_path: Path) -> None:
    paths = [
        keep_left_history(RunStore(tmp_path), 1, [state(0, 1, ann=1)], tokens) for tokens in (5, 10**6, 7, 9, 8, 1)
    ]
    assert numbered_folders(tmp_path / "left-histories") == [paths[1], paths[3], paths[5]]


def test_a_full_disk_is_reported_and_does_not_hold_the_peer_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise DiskFull("full", why="no space")

    async def scenario() -> None:
        departures, [applier], events = make_peer(tmp_path, state(0, 9, ann=900))
        await departures.before_leaving(applier, state(0, 30, bob=3000), Reconciliation())
        assert "could not be saved: full (no space)" in events[0].text

    monkeypatch.setattr(references, "atomic_write", full)
    play(scenario())


def test_a_longer_history_that_stays_refused_is_reported_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        departures, [applier], events = make_peer(tmp_path, state(0, 9, ann=900))
        found: Any = SimpleNamespace(commits=("a commit",))
        for seconds in range(0, int(3 * APART_S), 5):
            departures.on_refused(applier, Tip(version=30, digest="b" * 64, tokens=3000), found)
            assert len(events) == (seconds >= APART_S)
            await asyncio.sleep(5)
        assert "start again with their join command" in events[0].text

    play(scenario())
