"""Peers of release 0.6 and of today download from each other, on a line where that takes several rounds."""

import pytest
from swarm.session.local_swarm import ALL_FILES, LocalSwarm

from tests.compat.test_peers import PATIENCE_S
from tests.swarm.support import Swarm, write_run


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("released_starts", [True, False])
def test_latecomer_contributes_after_a_slow_download(sixth_release, tmp_path, released_starts):
    run = write_run(tmp_path, format=6, averaging={"tokens_per_round": 10**6, "max_round_s": 3.0, "bits": 4})

    def wait_for(condition, what):
        def holds():
            released.pump()
            return condition()

        today.wait_for(holds, timeout_s=PATIENCE_S, what=what)

    with LocalSwarm(tmp_path / "old", folder=sixth_release) as released, Swarm(tmp_path / "new") as today:
        first, second = (released, today) if released_starts else (today, released)
        owner = first.start_peer("--new-swarm", "--run", str(run), "--max-upload=1mbit")
        wait_for(lambda: "round" in owner.newest, "the owner's first round")
        friend = second.start_peer("--initial-peers", *owner.last("ready", "maddrs"), *ALL_FILES)
        wait_for(lambda: friend.last("round", "contributors") == 2, "a round of both")
