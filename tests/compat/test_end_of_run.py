"""Peers of the third release commit their last drift after the end of a run, which today's peers never do."""

from __future__ import annotations

import pytest
from swarm.session.local_swarm import LocalSwarm

from tests.compat.conftest import checkout
from tests.swarm.support import peers_in_process, write_run

PATIENCE_S, TOTAL_TOKENS = 240.0, 60_000


@pytest.mark.slow
def test_a_peer_of_format_3_ends_with_the_same_weights_as_one_of_today(tmp_path):
    (folder := tmp_path / "released").mkdir()
    run = write_run(tmp_path, format=3, train={"total_tokens": TOTAL_TOKENS, "warmup_tokens": 0})
    with LocalSwarm(tmp_path, folder=checkout("39046dd", folder)) as swarm, peers_in_process() as make:
        new = make(tmp_path / "new", new_swarm=True, run=str(run))
        new.join()
        new.participant.start_averaging()
        old = swarm.start_peer("--initial-peers", *new.maddrs, "--data", str(tmp_path))
        swarm.wait_for(lambda: "ready" in old.newest, timeout_s=PATIENCE_S, what="the released peer")
        new.participant.start_training()
        swarm.wait_for(lambda: not swarm.running(), timeout_s=PATIENCE_S, what="the end of the run")
        swarm.finish()
        states = new.participant.averager.states()
        assert all(state.tokens >= TOTAL_TOKENS and len(state.credit) == 2 for state in states)
        assert old.tips == {state.fragment: (state.version, state.digest) for state in states}
        assert not [text for text in old.warnings if "not averaged" in text]
