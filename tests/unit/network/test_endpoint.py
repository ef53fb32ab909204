"""What two peers find out about each other's versions when they greet."""

import pytest

from swarm.errors import PeerRefused
from swarm.network.transport.endpoint import common_format


@pytest.mark.parametrize(
    ("theirs", "common"),
    [
        (None, 1),
        ([1, 1], 1),
        ([1, 2], 2),
        ([2, 10], 9),
        ("12", 1),
        ([2], 1),
        ([True, 2], 1),
        ([1, "2"], 1),
    ],
)
def test_both_use_the_newest_format_that_both_speak(theirs, common):
    assert common_format(theirs) == common


def test_peer_without_a_common_format_is_refused():
    with pytest.raises(PeerRefused, match="formats 10 to 11, this one 1 to 9"):
        common_format([10, 11])
