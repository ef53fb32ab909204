"""`--check` states what a handover sends, and whether it ends in time."""

import pytest

from swarm.launch.handover_forecast import describe_handover

FIVE_MBIT = 625_000


def test_each_span_of_hours_sends_the_model_once():
    assert describe_handover("22:00-06:00", 30 * 10**6, FIVE_MBIT)[0].startswith("sends 30 MB a day")
    assert describe_handover("22:00-24:00,00:00-06:00,12-13", 30 * 10**6, FIVE_MBIT)[0].startswith("sends 60 MB a day")
    assert describe_handover("0-24", 30 * 10**6, FIVE_MBIT) == ("", "")


@pytest.mark.parametrize(
    ("hours", "model_bytes", "warning"),
    [
        ("22:00-06:00", 30 * 10**6, ""),
        ("22:00-06:00", 4 * 6 * 10**9, "could not begin in time"),
        ("01:00-23:00", 4 * 6 * 10**9, "could not switch off"),
        ("22:00-06:00,12:00-12:10", 10**9, "could not begin in time"),
    ],
)
def test_a_transfer_that_outlasts_a_turn_or_a_pause_gets_a_warning(hours, model_bytes, warning):
    found = describe_handover(hours, model_bytes, FIVE_MBIT)[1]
    assert warning in found and bool(found) == bool(warning)
