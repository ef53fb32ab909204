"""The peer processes of the demo."""

import pytest

from swarm.cli.support.local_swarm import LocalSwarm
from tests.waiting import wait_until


@pytest.mark.slow
def test_the_pipes_of_a_peer_are_read_and_closed_when_it_ends(tmp_path):
    with LocalSwarm(tmp_path) as swarm:
        peer = swarm.start_peer("--no-such-option")
        pipes = [peer.process.stdout, peer.process.stderr]
        wait_until(lambda: all(pipe.closed for pipe in pipes), timeout_s=30, what="closed pipes")
    assert "--no-such-option" in "".join(peer.stderr)
