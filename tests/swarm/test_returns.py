"""Real peers that return after others have trained on, or that hang."""

import functools
import os
import threading

import psutil
import pytest
import torch

from simulators.forked import Forked
from swarm.cli import export
from swarm.errors import NobodyAnswers
from swarm.host import operations
from swarm.network import network
from swarm.peer.health import hang_watch
from tests.cheap_peers import cheap_peer
from tests.swarm.loop_support import Loop
from tests.swarm.support import QUICK, Swarm, wait_until, write_run
from tests.swarm.test_stages import four_fragments

WAIT_S = 90.0
pytestmark = pytest.mark.slow


def ready(swarm, *arguments, **options):
    peer = swarm.start_peer(*arguments, **options)
    swarm.wait_for(lambda: "ready" in peer.newest, timeout_s=WAIT_S, what="a start")
    return peer


def ended(swarm, peer):
    """Its exit code. The swarm would take one other than 0 for a failure of the test."""
    code = peer.process.wait(WAIT_S)
    swarm.peers.remove(peer)
    while swarm.pump() and "error" not in peer.newest:
        pass
    return code


@pytest.mark.nightly
def test_friend_who_was_killed_first_trains_only_with_the_owner_or_if_told_to(tmp_path, capsys):
    with Swarm(tmp_path) as swarm:
        owner = ready(swarm, "--new-swarm", "--run", str(write_run(tmp_path, averaging=QUICK)), "--name", "olga")
        ada = ready(swarm, "--initial-peers", *owner.last("ready", "maddrs"))
        swarm.wait_for(lambda: ada.last("round", "contributors") == 2, timeout_s=WAIT_S, what="a common round")
        assert export.main([str(tmp_path / "model"), "--home", str(ada.home)]) == 0  # which saves a checkpoint
        assert "not the result" not in capsys.readouterr().err
        ada.process.kill()
        versions = owner.last("round", "version") + 3
        swarm.wait_for(lambda: owner.last("round", "version") > versions, timeout_s=WAIT_S, what="rounds alone")
        swarm.finish()

        ada = ready(swarm, "--join-timeout-s", "4", number=1)
        assert ended(swarm, ada) == 1 and "for olga" in ada.last("error", "what")
        assert "--alone" in ada.warnings[0] and not ada.last("progress", "tokens") and not ada.tips
        assert export.main([str(tmp_path / "model"), "--home", str(ada.home)]) == 0
        assert "not the result of the run: olga may have completed it" in capsys.readouterr().err

        for number, options in ((0, []), (1, ["--alone"])):
            peer = ready(swarm, *options, number=number)
            swarm.wait_for(lambda peer=peer: peer.tips, timeout_s=WAIT_S, what="a round alone")
            swarm.finish()


@pytest.mark.nightly
def test_script_that_left_first_raises_unless_it_may_train_alone(folder):
    with Loop().wrap(folder / "owner", steps=10_000, name="olga") as owner:
        line = owner.invite()
        friend = Loop()
        with friend.wrap(folder / "friend", steps=10_000, join=line):
            friend.train(5)
    with pytest.raises(NobodyAnswers, match=r"(?s)for olga.*alone=True"):
        Loop().wrap(folder / "friend", steps=10_000, join=line, join_timeout_s=1)
    with Loop().wrap(folder / "friend", steps=10_000, join=line, alone=True) as optimizer:
        assert not optimizer.is_finished


def impatient_peer(trigger, arguments):
    """Its backward passes hang once the file `trigger` exists."""
    hang_watch.STUCK_S = 5.0
    hang_watch.BUSY_WEIGHT = 1.0
    operations.STALL_S = 25.0
    network.DAEMON_WARNING_S = 3.0
    network.DAEMON_HUNG_S = 6.0
    backward = torch.autograd.backward

    def hanging_backward(*args, **kwargs):
        if os.path.exists(trigger):
            threading.Event().wait()
        backward(*args, **kwargs)

    torch.autograd.backward = hanging_backward
    return cheap_peer(arguments)


@pytest.mark.nightly
def test_stage_whose_pass_hangs_is_named_and_replaced_and_exits(tmp_path):
    with Swarm(tmp_path) as swarm:
        swarm._launch = functools.partial(Forked, functools.partial(impatient_peer, tmp_path / "hang"))
        run = four_fragments(tmp_path, tokens_per_round=2_000)
        ada = ready(swarm, "--new-swarm", "--run", str(run), "--fragments", "0:2", "--name", "ada")
        del swarm._launch
        bob = ready(swarm, "--initial-peers", *ada.last("ready", "maddrs"), "--fragments", "2:4")
        cy = ready(swarm, "--initial-peers", *ada.last("ready", "maddrs"), "--max-fragments", "2")
        swarm.wait_for(lambda: ada.last("round", "version") >= 2, timeout_s=WAIT_S, what="rounds")
        (tmp_path / "hang").touch()
        swarm.wait_for(lambda: "ada hangs" in " ".join(bob.warnings), timeout_s=WAIT_S, what="her name")
        swarm.peers.remove(ada)
        try:
            version = bob.last("round", "version") + 2
            swarm.wait_for(lambda: bob.last("round", "version") > version, timeout_s=WAIT_S, what="more rounds")
            assert cy.last("progress", "fragments") == [0, 1] and "has stood still" in " ".join(ada.warnings)
        finally:
            swarm.peers.append(ada)
        assert ended(swarm, ada) == 1 and "hangs" in ada.last("error", "what")


@pytest.mark.nightly
def test_peer_whose_daemon_hangs_warns_and_exits(tmp_path):
    with Swarm(tmp_path) as swarm:
        swarm._launch = functools.partial(Forked, functools.partial(impatient_peer, tmp_path / "never"))
        peer = ready(swarm, "--new-swarm", "--run", str(write_run(tmp_path)))
        [daemon] = [one for one in psutil.Process(peer.process.pid).children(recursive=True) if one.name() == "p2pd"]
        daemon.suspend()
        assert ended(swarm, peer) == 1 and peer.last("error", "what") == "the libp2p daemon hangs"
        assert "daemon stands still" in peer.warnings[0]
        wait_until(lambda: not daemon.is_running(), timeout_s=WAIT_S, what="the daemon's end")
