"""A stored run can have several fragments although only its whole model computes the right result."""

import pytest

from swarm.model.structure import Structure
from swarm.pipeline.stage_directory import stage_peers
from tests.swarm.support import GPTJ, peers_in_process, wait_until, write_run


@pytest.mark.nightly
def test_whole_peers_hand_no_request_over_to_each_other(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.train.serving.structure_of", lambda model: Structure())
    run = write_run(tmp_path, fragments=2, model={"config": {**GPTJ, "n_layer": 2}})
    with peers_in_process() as make:
        first = make(tmp_path / "first", new_swarm=True, run=str(run))
        first.join()
        first.participant.start()
        second = make(tmp_path / "second", initial_peers=first.maddrs)
        second.join()
        second.participant.start()
        alive = first.participant.network.directory.alive
        wait_until(lambda: stage_peers(alive()), timeout_s=60, what="the second peer to serve")
        assert not first.participant.trainer.serving.chain.holders()
