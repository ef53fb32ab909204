"""The model of a history that a real peer has left can be exported with the command that the peer names."""

from pathlib import Path

import pytest

from swarm.cli import export
from tests.swarm.support import QUICK, peers_in_process, wait_until, write_run


@pytest.mark.slow
def test_a_left_history_exports_the_weights_that_it_had(tmp_path: Path) -> None:
    home = tmp_path / "home"
    with peers_in_process() as make:
        peer = make(home, new_swarm=True, run=str(write_run(tmp_path, averaging=QUICK)))
        peer.join()
        peer.participant.start()
        wait_until(lambda: all(version for version, _ in peer.tips()), timeout_s=60, what="a round of each fragment")
        peer.participant.leave()
        averager = peer.participant.averager
        kept = averager.synchronizer.departures.keep(averager.states(), 1)
    weights = []
    for name, source in (("left", kept), ("newest", home)):
        assert export.main([str(tmp_path / name), "--home", str(source)]) == 0
        weights.append((tmp_path / name / "model.safetensors").read_bytes())
    assert weights[0] == weights[1]
