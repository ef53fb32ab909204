"""A peer that resumes without its colleagues is warned only if it will really train."""

from types import SimpleNamespace

import pytest

from swarm.averaging.state.control import NO_CHANGES, Amendment, RunText
from swarm.participant.reports.alone import ALONE, AloneWarning

MINE = RunText(holder="me", name="me", tokens=10, num_bytes=10)
HERS = RunText(holder="ada", name="ada", tokens=20, num_bytes=20)
SHARED = RunText(holder="", name="", tokens=30, num_bytes=0)
DROPPED = HERS.model_copy(update={"limit": 0, "share": 0.0})


@pytest.mark.parametrize(
    ("texts", "trains"),
    [([], True), ([MINE, SHARED], True), ([MINE, DROPPED], True), ([MINE, HERS], False), ([SHARED, HERS], False)],
)
def test_a_peer_that_waits_for_a_text_is_not_told_that_it_trains_alone(texts, trains):
    amendments = SimpleNamespace(newest=Amendment(changes=NO_CHANGES, texts=texts, signature="0" * 128))
    context = SimpleNamespace(colleagues={"ada"}, keypair=SimpleNamespace(peer_id="me"), amendments=amendments)
    events = []
    AloneWarning(events.append).begin(SimpleNamespace(context=context, states=list), [])
    assert [event.text for event in events] == [ALONE] * trains
