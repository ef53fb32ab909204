"""A peer does not give up its last checkpoint for a full disk."""

from unittest import mock

import pytest

from swarm.config import PeerConfig
from swarm.errors import HomeError
from swarm.events import Bus
from swarm.peer.result import run_ending
from swarm.peer.supervision.peer_signals import Stop


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(run_ending, "DISK_RETRY_S", 0.0)
    monkeypatch.setattr(run_ending, "DISK_GRACE_S", 0.0)


def save(*, failures, asked_to_stop=False, is_saved=False):
    """Returns the peer and its events."""
    peer, bus, stop, events = mock.Mock(), Bus(), Stop(), []
    peer.write_checkpoint.side_effect = [HomeError("not written", why="the disk is full")] * failures + [None]
    peer.is_saved = is_saved
    peer.is_complete.return_value = not is_saved
    peer.status().held.return_value = {0: "a tip"}
    peer.network.directory.alive.return_value = {}
    bus.listen(events.append)
    stop.asked = asked_to_stop
    run_ending.save_last_checkpoint(peer, PeerConfig(ui="json"), bus, stop)
    return peer, events


def test_a_complete_peer_retries_until_there_is_space():
    peer, events = save(failures=50)
    assert peer.write_checkpoint.call_count == 51
    assert [(event.state, "disk space" in event.text) for event in events] == [("waiting", True)]


def test_a_script_that_stops_the_peer_gets_an_error():
    with pytest.raises(HomeError, match="newest weights were not saved"):
        save(failures=50, asked_to_stop=True)


def test_a_peer_whose_work_is_saved_does_not_wait_for_room_for_its_last_round():
    _, [warning] = save(failures=50, asked_to_stop=True, is_saved=True)
    assert "kept for the next start" in warning.text
