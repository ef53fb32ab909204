"""A real peer that is behind withdraws from the pipeline."""

import pytest

from swarm.pipeline.stage_directory import stage_peers
from tests.swarm.support import QUICK, peers_in_process, wait_until, write_run


@pytest.mark.slow
def test_no_microbatch_is_routed_to_a_peer_that_is_behind(tmp_path, monkeypatch):
    with peers_in_process() as make:
        peer = make(tmp_path / "home", new_swarm=True, run=str(write_run(tmp_path, averaging=QUICK)))
        peer.join()
        participant = peer.participant
        participant.start()
        wait_until(lambda: stage_peers(participant.alive_statuses), timeout_s=60, what="its offer")
        backlog = participant.averager.synchronizer.backlog
        monkeypatch.setattr(backlog, "behind", lambda: [0])
        backlog.update_gate()
        wait_until(lambda: not stage_peers(participant.alive_statuses), timeout_s=60, what="its withdrawal")
        assert participant.alive_statuses and not participant.averager.gate.may_serve()
