"""How often waiting peers ask a neighbor for its notice."""

import random
import zlib
from types import SimpleNamespace

import pytest

from swarm.averaging.seats.notices import NOTICE_PAUSE_S, RosterWatch
from swarm.averaging.seats.view import RosterNotice
from swarm.errors import BadMessage
from swarm.network.wire.records import Status, Tip

NEIGHBORS, INTERVALS = 32, 200


def status(notice):
    tip = Tip(version=1, digest="1" * 64, tokens=1)
    return Status(run_id="run-0123456789ab", name="a", role="trainer", tips=[tip], notices=[notice])


def requests_per_interval(*, ahead, duty):
    """Of a peer that has version 5, while `ahead` of its neighbors have version 6."""
    requests = []
    context = SimpleNamespace(chance=random.Random(0), trusted=(), spawn=lambda work: requests.append(work.close()))
    applier = SimpleNamespace(fragment=0, ledger=SimpleNamespace(state=SimpleNamespace(version=1)))
    statuses = {str(number): status(6 if number < ahead else 5) for number in range(NEIGHBORS)}
    for _ in range(INTERVALS):
        watch = RosterWatch(context, applier)
        watch.notice = SimpleNamespace(version=5)
        watch.view = SimpleNamespace(is_confirmed=True, silences=lambda now: 0)
        for second in range(int(NOTICE_PAUSE_S)):
            watch.fetch_newer_notice(statuses, second, duty=duty)
    return len(requests) / INTERVALS


@pytest.mark.parametrize("ahead", [1, 8, NEIGHBORS])
def test_a_peer_is_asked_once_per_interval_even_if_only_it_has_the_notice(ahead):
    by_all_its_neighbors = NEIGHBORS * requests_per_interval(ahead=ahead, duty="waiting") / ahead
    assert 0.4 < by_all_its_neighbors < 1.6


def test_an_applicant_asks_at_once():
    assert requests_per_interval(ahead=1, duty="applying") == 1


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"{}", "cannot be decompressed"),
        (b"", "not JSON"),
        (zlib.compress(b"{" + b" " * 10**6 + b"}"), "not JSON"),
    ],
    ids=["plain", "empty", "too long"],
)
def test_malformed_notice_is_refused(data, words):
    with pytest.raises(BadMessage, match=words):
        RosterNotice.decode(data)
