"""A peer calls the hooks of its callbacks in the order of its life, and acts on their answers."""

import asyncio
from unittest import mock

import pytest

from swarm.config import PeerConfig
from swarm.errors import JoinError, SwarmError
from swarm.events import Bus
from swarm.features import run_callbacks
from swarm.home.home import Home
from swarm.peer import peer as peer_module
from swarm.peer.callbacks import PeerCallback
from swarm.peer.peer import Peer
from swarm.peer.supervision.restart import PAUSED


class Life:
    """A peer whose participant is a mock, which reaches its goal at once unless a test says otherwise."""

    def __init__(self, home):
        self.config = PeerConfig(home=str(home), new_swarm=True, page="off", ui="json", mdns="off")
        self.calls = mock.Mock()
        self.callback = mock.Mock(wraps=PeerCallback())
        self.participant = mock.Mock(averager=None, company=None, handover=None)
        self.participant.is_complete.return_value = False
        self.participant.leave_reason.return_value = "enough tokens"
        self.calls.attach_mock(self.callback, "callback")
        self.calls.attach_mock(self.participant, "participant")

    def run(self):
        with Peer(self.config, [self.callback]) as peer:
            return peer.take_part(lambda: None)

    def order_of(self, *names):
        called = [name.partition(".")[2] for name, _, _ in self.calls.mock_calls]
        return [name for name in called if name in names]


@pytest.fixture
def life(tmp_path, monkeypatch):
    life = Life(tmp_path / "home")
    monkeypatch.setattr(peer_module, "join_swarm", mock.Mock(return_value=life.participant))
    monkeypatch.setattr(peer_module, "POLL_S", 0.0)
    monkeypatch.setattr(peer_module, "load_libraries", mock.Mock())
    monkeypatch.setitem(vars(peer_module), "start_notes", mock.Mock(return_value=[]))
    monkeypatch.setattr(peer_module.Stop, "install", mock.Mock())
    monkeypatch.setattr(peer_module.PeerViews, "watch", mock.Mock())
    return life


def test_a_peer_joins_trains_leaves_and_finishes(life):
    steps = ["configure", "on_join", "start", "before_leave", "stop_and_save", "leave", "write_checkpoint"]
    steps += ["after_leave", "entry.remote.deposit", "close", "on_exit"]
    assert life.run() == 0
    assert life.order_of(*steps) == steps
    assert life.callback.after_leave.call_args.args[1].goal == "enough tokens"


def test_a_callback_can_pause_the_peer(life):
    life.participant.leave_reason.return_value = None
    life.callback.pause_reason.return_value = "for a test"
    assert life.run() == PAUSED
    assert life.callback.before_leave.call_args.args[1].will_return
    life.participant.leave.assert_called_once_with(is_pausing=True)


def test_an_overdue_peer_saves_and_deposits_before_it_fails(life):
    life.participant.leave_reason.return_value = None
    life.callback.overdue.return_value = error = SwarmError("it has waited too long")
    with pytest.raises(SwarmError, match="waited too long"):
        life.run()
    steps = ["write_checkpoint", "entry.remote.deposit", "close"]
    assert life.order_of(*steps) == steps
    assert life.callback.on_exit.call_args.args[2] is error


def test_callbacks_hear_of_a_join_that_fails(life):
    peer_module.join_swarm.side_effect = JoinError("nobody answers")
    with pytest.raises(JoinError):
        life.run()
    assert life.order_of("on_join", "on_join_failed", "on_exit") == ["on_join_failed", "on_exit"]


def test_the_features_serve_a_mailbox_and_a_board_at_a_rendezvous_peer(tmp_path):
    network = mock.Mock(start_endpoint=mock.AsyncMock())
    network.endpoint.hints = {}
    callbacks = run_callbacks()

    async def start(home):
        for callback in callbacks:
            await callback.on_rendezvous(network, home, PeerConfig(role="rendezvous", mailbox=10**6), Bus())

    with Home.open(tmp_path / "home") as home:
        asyncio.run(start(home))
    endpoints = network.endpoint, network.add_endpoint.return_value
    methods = {call.args[0] for endpoint in endpoints for call in endpoint.register_handler.call_args_list}
    assert {"mailbox_open", "group_wait"} <= methods
    [line] = [line for callback in callbacks for line in callback.rendezvous_lines()]
    assert line.startswith("mailbox: 0 runs in ")
