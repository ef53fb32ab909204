"""`swarm run` with real peers, in a run whose file names no format."""

import pytest

from swarm.checkpoint.amendment_file import kept_versions
from swarm.cli.run import main as swarm_run
from swarm.home.run_store import RunStore
from tests.swarm.support import QUICK, peers_in_process, wait_until, write_run


@pytest.mark.nightly
def test_the_owner_rolls_back_and_later_stops_the_run_while_its_peer_is_off(tmp_path, capsys):
    with peers_in_process() as make:
        file = write_run(tmp_path, format=None, averaging=QUICK)
        owner = make(tmp_path / "owner", new_swarm=True, run=str(file))
        owner.join()
        owner.participant.start()
        friend = make(tmp_path / "friend", initial_peers=owner.maddrs)
        friend.join()
        friend.participant.start()
        run, home, averager = owner.participant.run, ["--home", str(tmp_path / "owner")], friend.participant.averager
        assert kept_versions(RunStore(owner.participant.entry.folder), run)[0].version == 0
        wait_until(lambda: (friend.participant.trainer.loss or 9) < 2.5, timeout_s=120, what="a loss that has fallen")

        assert swarm_run(["rollback", "--to", "0", "--learning-rate", "1e-9", *home]) == 0
        assert "Your peer notifies the others" in capsys.readouterr().out
        wait_until(
            lambda: all(state.control.amendments for state in averager.states()), timeout_s=60, what="the rollback"
        )
        wait_until(lambda: friend.participant.trainer.loss > 5, timeout_s=60, what="the loss of the initial weights")

        owner.participant.leave()
        owner.close()
        assert swarm_run(["stop", *home]) == 0 and "Notified 1 peer" in capsys.readouterr().out
        assert "stopped by its owner" in friend.participant.leave_reason()
