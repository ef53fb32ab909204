"""A returning peer offers a person to train alone, lets a service wait, and ends a script."""

import io
import math
import os
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from swarm.config import PeerConfig
from swarm.peer.join.returning import ReturnWait
from swarm.peer.supervision import every_gpu
from swarm.private_data.callback import PrivateDataCallback


class Terminal(io.StringIO):
    def isatty(self):
        return True


def waiting_peer(*, waited_s=10.0, **options):
    keeper = mock.Mock(absent_names=lambda for_s: "ada" if waited_s >= for_s else "")
    peer = mock.Mock(
        company=keeper, callbacks=[PrivateDataCallback()], network=SimpleNamespace(call_soon=lambda call: call())
    )
    peer.entry.store.mailbox_found.exists.return_value = False
    peer.config = PeerConfig(**options)
    return peer, ReturnWait(peer, peer.config)


@pytest.mark.parametrize(
    ("options", "is_terminal", "timeout_s"),
    [
        ({}, False, 60),
        ({}, True, math.inf),
        ({"ui": "json"}, True, 60),
        ({"join_timeout_s": 5.0}, True, 5),
        ({"wait_for_owner": "yes", "join_timeout_s": 120.0}, False, math.inf),
        ({"hours": "22-7"}, False, math.inf),
        ({"hours": "22-7", "join_timeout_s": 5.0}, False, 5),
    ],
    ids=["script", "terminal", "Python", "terminal with a timeout", "service", "hours", "hours with a timeout"],
)
def test_only_a_script_gives_up(monkeypatch, options, is_terminal, timeout_s):
    monkeypatch.setattr(sys, "stdout", Terminal() if is_terminal else io.StringIO())
    peer, wait = waiting_peer(**options)
    wait.poll(may_ask=False)
    peer.company.overdue.assert_called_once_with(timeout_s)
    assert "waits for ada" in peer.bus.emit.call_args.args[0].text and not peer.company.go_alone.called


@pytest.mark.skipif(sys.platform == "win32", reason="it reads keys from the console")
@pytest.mark.parametrize(("typed", "goes_alone"), [(b"", False), (b"\n", False), (b"n\n", False), (b"Yes\n", True)])
def test_question_on_a_terminal_does_not_block(monkeypatch, typed, goes_alone):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        peer, wait = waiting_peer()
        keys.write(typed)
        wait.poll(may_ask=True)
    assert "Train alone anyway?" in peer.bus.emit.call_args.args[0].text
    assert peer.company.go_alone.called == goes_alone


@pytest.mark.parametrize(("waited_s", "goes_alone"), [(599, False), (600, True)])
def test_owner_who_finishes_without_absent_members_goes_on_after_their_timeout(waited_s, goes_alone):
    peer, wait = waiting_peer(waited_s=waited_s, finish_without_absent=True)
    assert wait.poll(may_ask=False) is None and peer.company.go_alone.called == goes_alone


def test_friend_who_finishes_without_absent_members_does_not_train_alone():
    peer, wait = waiting_peer(waited_s=600, finish_without_absent=True)
    peer.is_owner = False
    assert wait.poll(may_ask=False) and not peer.company.go_alone.called


def test_wait_for_a_friends_text_keeps_its_own_timeout():
    peer, wait = waiting_peer()
    peer.callbacks[0].balance = SimpleNamespace(awaited=["ada"])
    assert wait.poll(may_ask=False) is None


def test_peer_of_a_further_gpu_waits_for_as_long_as_the_first_one(tmp_path):
    config = every_gpu._follower(PeerConfig(rebuild=True), mock.MagicMock(), tmp_path, "cuda:1")
    peer, _ = waiting_peer()
    ReturnWait(peer, config).poll(may_ask=False)
    peer.company.overdue.assert_called_once_with(math.inf)
    assert not config.rebuild, "it is not the owner, and would be refused"
