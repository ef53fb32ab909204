"""What a peer has stored goes on training: commits since its last checkpoint, and states that have only weights."""

import asyncio
import base64
import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from simulators.faults.peer import Disk
from simulators.faults.scenario import LAYOUTS
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.codec import byte_floats
from swarm.host.hardware.retention import FILE_RETENTION
from tests.unit.averaging.live_swarm import OWNER, STEP_TOKENS, applier_of, play_live, state_of, warnings_of

LONG_RUN = {"adaptive": True, "tokens_per_round": 400, "long_run": True, "lookahead": True, "bits": 1, "warm_steps": 0}
NUMEL = LAYOUTS[0].numel


def start_from(swarm, state):
    swarm._around = replace(swarm._around, starts=(state,))


@pytest.mark.parametrize("case", ["two peers", "six peers"])
def test_a_killed_peer_replays_its_stored_commits_exactly(case):
    """The files are from the `catch-up/` folder of one peer in a run with four seats. Do not write them again: a change
    that makes this test fail loses the rounds since the last checkpoint of a peer that was killed before its update."""
    stored = json.loads(Path(__file__).with_name("stored_commits.json").read_text())[case]
    disk = Disk()
    for version, commit in enumerate(stored["commits"], 1):
        disk.spool.write(f"commit-0-{version}", json.dumps(commit).encode())
    for name, data in stored["results"].items():
        disk.spool.write(name, base64.b64decode(data))

    async def scenario(swarm):
        start_from(swarm, initial_state(0, torch.zeros(NUMEL), 1))
        peer = swarm._start(OWNER, disk, "owner", STEP_TOKENS, 1000.0, newcomer=False, keep=FILE_RETENTION)
        await asyncio.sleep(30)
        state = state_of(peer)
        assert (state.version, state.digest) == (len(stored["commits"]), stored["commits"][-1]["digest"])
        assert state.credit == stored["credit"]
        assert bool(state.control.roster) == bool(state.control.agreement.averages) == (case == "six peers")
        assert applier_of(peer).history.commit(state.version).hash == stored["hash"]

    play_live(scenario, join="invite", seats=4, **LONG_RUN)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("join", [None, "invite"], ids=["no owner", "private"])
def test_a_state_without_contributors_or_control_and_with_fp32_momentum_trains_on(join):
    momentum = 1e-3 * torch.randn(NUMEL, generator=torch.Generator().manual_seed(0))
    stored = GlobalState(0, 40, 50_000, torch.zeros(NUMEL), (momentum,))

    async def scenario(swarm):
        start_from(swarm, stored)
        await swarm.begin(3, seconds=15)
        start_from(swarm, initial_state(0, torch.zeros(NUMEL), 1))
        await swarm.begin(1, seconds=25)
        state = await swarm.settle()
        assert state.version > 44 and not any(map(warnings_of, swarm.peers))
        assert {entry.peer_id for entry in state.contributor_history} == {peer.id for peer in swarm.peers}
        assert sum(state.credit.values()) == state.tokens and state.credit["others"] == 50_000
        assert len(byte_floats.pack(state.buffers[0][:].numpy().tobytes())) == NUMEL

    play_live(scenario, join=join, **LONG_RUN)
