"""Real stages whose loss explodes."""

import pytest

from swarm.cli import invite
from swarm.cli import run as run_command
from tests.swarm.support import Swarm
from tests.swarm.test_mailbox_runs import WAIT_S, write_private_run


@pytest.mark.nightly
def test_owner_of_a_later_stage_rolls_back_a_collapsed_run(tmp_path, capsys):
    file = write_private_run(tmp_path, {}, total_tokens=200_000)
    with Swarm(tmp_path) as swarm:
        owner = swarm.start_peer("--new-swarm", "--run", file, "--fragments", "1:2", "--no-validation")
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=WAIT_S, what="the owner")
        assert invite.main(["--home", str(owner.home)]) == 0
        line = capsys.readouterr().out.split()
        friend = swarm.start_peer(*line[line.index("--initial-peers") :], "--fragments", "0:1", "--no-validation")
        swarm.wait_for(
            lambda: len(list(friend.home.glob("runs/*/checkpoints/0*"))) > 1, timeout_s=2 * WAIT_S, what="checkpoints"
        )
        assert run_command.main(["set", "--learning-rate", "10", "--home", str(owner.home)]) == 0
        swarm.wait_for(lambda: "training has recovered" in friend.warnings, timeout_s=2 * WAIT_S, what="the rollback")
        assert any("the run has collapsed" in text for text in owner.warnings)
