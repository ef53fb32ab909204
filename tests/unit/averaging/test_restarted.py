"""Who is started again remembers which contributions led to its checkpoint, so that it can tell others what of theirs
is in it (fates.py). In whole swarms: faults/test_schedules.py, seeds 9374 and 11456."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from simulators.simulated_swarm import Peer
from swarm.averaging.averager import Averager
from swarm.averaging.commits.messages import Commit
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint import checkpoint
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.state_io import StateReader
from swarm.checkpoint.tensor_file import sha256
from swarm.home.run_store import RunStore
from tests.unit.averaging.four_peers import RunScenario, open_round


def saved_and_read(folder: Path, commits: dict[int, list[Commit]]) -> tuple[Path, Callable[[], Checkpoint | None]]:
    states = [GlobalState(index, 4, 100, torch.zeros(256), (torch.ones(256),)) for index in (0, 1)]
    path = checkpoint.write_checkpoint(RunStore(folder), Checkpoint(states, commits=commits), num_fragments=2)
    return path, lambda: checkpoint.load_newest(RunStore(folder), StateReader({0: 256, 1: 256}, 1), num_fragments=2)


def test_commits_come_back_with_the_checkpoint(tmp_path: Path, signed_commit: Callable[..., Commit]) -> None:
    commits = {1: [signed_commit(version=3), signed_commit(version=4)]}
    _, read = saved_and_read(tmp_path, commits)
    found = read()
    assert found is not None and found.commits == {0: [], 1: commits[1]}
    assert [commit.hash for commit in found.commits[1]] == [commit.hash for commit in commits[1]]


@pytest.mark.parametrize("damage", ["gone", "cut short", "a flipped bit", "nonsense that the manifest has the hash of"])
def test_state_restores_without_its_commits(tmp_path: Path, signed_commit: Callable[..., Commit], damage: str) -> None:
    path, read = saved_and_read(tmp_path, {1: [signed_commit()]})
    file = path / "commits-001.json"
    data = file.read_bytes()
    if damage == "gone":
        file.unlink()
    elif damage == "cut short":
        file.write_bytes(data[:-9])
    elif damage == "a flipped bit":
        file.write_bytes(data[:100] + bytes([data[100] ^ 1]) + data[101:])
    else:
        file.write_bytes(b'[{"opening": 3}]')
        manifest = json.loads((path / "manifest.json").read_text())
        manifest["files"][file.name] = sha256(file)
        (path / "manifest.json").write_text(json.dumps(manifest))
    found = read()
    assert found is not None and found.commits == {0: [], 1: []} and [s.version for s in found.states] == [4, 4]


def test_an_averager_goes_on_with_what_another_one_knew(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        for _ in range(2):
            assert await open_round(peers) is not None
            await asyncio.sleep(1)
            peers[0].learn(100)
        old, again = peers[0].averager, Peer(peers[0].world, peers[0].averager.context.keypair)
        states, layouts = old.states(), {0: old._fragments[0].applier.layout}
        new = Averager(again.averager.context, layouts, {0: states[0]}, again.parameters, commits=old.commits(states))
        known = new._fragments[0].applier.history
        assert [commit.proposal.version for commit in known.since(0, limit=9)] == [1, 2]
        assert known.commit(2) == old._fragments[0].applier.history.commit(2)

    run_scenario(scenario)
