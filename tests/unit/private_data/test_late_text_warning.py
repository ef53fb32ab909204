"""The owner is told of a text that has come too late, however briefly its peer was there."""

from types import SimpleNamespace
from unittest import mock

import pytest

from swarm.private_data.late_texts import LateTexts

ADA = {"ada": SimpleNamespace(name="ada")}


@pytest.mark.parametrize(("alive", "silent"), [(ADA, {}), ({}, ADA)])
def test_the_owner_is_warned_once_even_if_the_newcomer_has_left(alive, silent):
    peer = mock.Mock()
    peer.run.access.owner = peer.network.peer_id
    peer.network.directory = SimpleNamespace(alive=alive.copy, silent=silent.copy)
    said = []
    texts = LateTexts(peer, mock.Mock(), SimpleNamespace(emit=said.append), stays=True)
    texts._is_late = lambda peer_id, status: True
    texts._obstacle = lambda: "The run is full."
    texts.take()
    texts.take()
    assert [one.text for one in said] == ["the text of ada has come after the end. The run is full."]
