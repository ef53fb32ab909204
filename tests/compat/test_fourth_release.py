"""The names, live peers and home folders of the fourth release keep working, in an adaptive run of format 4."""

import pytest
from swarm.session.local_swarm import ALL_FILES, LocalSwarm

from swarm import export
from swarm.cli.run import main as swarm_run
from tests.compat import test_python
from tests.compat.released import run_in
from tests.compat.test_peers import PATIENCE_S
from tests.swarm.support import Swarm, write_run


def test_released_names_and_modules_are_there(request):
    test_python.test_released_names_are_there_and_take_the_same_arguments(request, "fourth_release")
    test_python.test_every_module_of_a_later_release_can_be_imported(request, "fourth_release")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("released_starts", [True, False])
def test_both_versions_train_together_and_export_the_same_result(fourth_release, tmp_path, released_starts):
    run = write_run(tmp_path, format=4, averaging={"tokens_per_round": 1000, "adaptive": True, "max_round_s": 5.0})

    def wait_for(condition, what):
        def holds():
            released.pump()
            return condition()

        today.wait_for(holds, timeout_s=PATIENCE_S, what=what)

    with LocalSwarm(tmp_path / "old", folder=fourth_release) as released, Swarm(tmp_path / "new") as today:
        first, second = (released, today) if released_starts else (today, released)
        owner = first.start_peer("--new-swarm", "--run", str(run))
        wait_for(lambda: "ready" in owner.newest, "the owner")
        friend = second.start_peer("--initial-peers", *owner.last("ready", "maddrs"), *ALL_FILES)
        wait_for(lambda: friend.last("round", "contributors") == 2, "a round of both")
        assert swarm_run(["stop", "--home", str(owner.home)]) == 0
        wait_for(lambda: owner.process.poll() == friend.process.poll() == 0, "the end of the run")
    run_in(fourth_release, "-m", "swarm.export", str(tmp_path / "expected"), "--home", str(released.peers[0].home))
    expected = (tmp_path / "expected" / "model.safetensors").read_bytes()
    for name, peer in (("owner", owner), ("friend", friend)):
        assert export.main([str(tmp_path / name), "--home", str(peer.home)]) == 0
        assert (tmp_path / name / "model.safetensors").read_bytes() == expected
