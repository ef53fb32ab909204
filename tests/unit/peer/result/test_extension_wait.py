"""A friend who restarts a complete run waits for an owner who may be extending it."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from swarm.config import PeerConfig
from swarm.peer.result import run_ending
from swarm.peer.result.ending import Action


@pytest.mark.parametrize(
    ("is_attended", "changes", "stays"),
    [
        (True, {}, True),
        (False, {}, False),
        (True, {"is_owner": True}, False),
        (True, {"offers": {"owner": None}}, False),
        (True, {"elapsed_s": 301.0}, False),
    ],
)
def test_only_a_person_waits_and_only_until_the_owner_answers(monkeypatch, is_attended, changes, stays):
    monkeypatch.setattr(run_ending, "is_attended", lambda config: is_attended)
    peer = MagicMock(config=PeerConfig(), has_model=False)
    known = {"is_owner": False, "owner": "owner", "offers": {}, "elapsed_s": 60.0, "further_tokens": 0}
    peer.handover.agreement.return_value = SimpleNamespace(**known | changes)
    ending = run_ending.RunEnding(peer, MagicMock())
    ending.perform(Action.EXCHANGE, ending.view())
    assert ending.view().stays == stays
