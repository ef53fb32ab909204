"""Hours of the day: across midnight, several, and never misread."""

import re
import time
from types import SimpleNamespace

import pytest

from swarm.config import hours
from swarm.config.hours import DAY_MINUTES, format_minute, hours_in_utc, parse_hours


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("22:00-07:00", ["22:00", "23:59", "00:00", "06:59"], ["07:00", "12:00", "21:59"]),
        ("9-17", ["09:00", "16:59"], ["17:00", "08:59", "00:00"]),
        ("0-7, 12:30-14", ["00:00", "12:30", "13:59"], ["07:00", "12:29", "14:00", "23:59"]),
        ("18-24", ["18:00", "23:59"], ["00:00", "17:59"]),
        ("18-0:30", ["23:59", "00:29"], ["00:30", "17:59"]),
    ],
)
def test_ranges_contain_their_minutes(text, inside, outside):
    def minute(text):
        hour, minutes = text.split(":")
        return 60 * int(hour) + int(minutes)

    found = parse_hours(text)
    assert all(minute(inside_it) in found for inside_it in inside)
    assert not any(minute(outside_it) in found for outside_it in outside)
    for begun in map(minute, outside):
        begin = found.next_begin(begun)
        assert begin in found and (begin - 1) % DAY_MINUTES not in found
        assert not any((begun + after) % DAY_MINUTES in found for after in range((begin - begun) % DAY_MINUTES))


def test_the_whole_day_is_the_whole_day():
    assert all(minute in parse_hours("0-24") for minute in range(DAY_MINUTES))


@pytest.mark.parametrize("text", ["", "night", "22:00", "22-25", "7-7", "24:30-2", "7:60-9", "22:00-07:00,", "-3-5"])
def test_invalid_hours_are_refused(text):
    with pytest.raises(ValueError, match=r"22:00-07:00|has the same start and end"):
        parse_hours(text)


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="this system looks at its time zone each time")
def test_a_machine_that_travels_has_the_hours_of_where_it_is(monkeypatch):
    monkeypatch.setattr(time, "localtime", lambda local=time.localtime: local(43_200))
    try:
        for zone, hour in (("UTC0", 12), ("HERE-3", 15)):
            monkeypatch.setenv("TZ", zone)
            assert hours.minute_of_day() == 60 * hour
    finally:
        monkeypatch.undo()
        time.tzset()


def test_the_clock_is_this_machines():
    assert 0 <= hours.minute_of_day() < DAY_MINUTES and re.fullmatch(r"\d\d:\d\d", format_minute(hours.minute_of_day()))
    assert format_minute(DAY_MINUTES) == "00:00" and format_minute(7 * 60 + 5) == "07:05"


@pytest.mark.parametrize(
    ("offset_s", "text", "in_utc"),
    [(3600, "0-7", "23:00-06:00"), (-19_800, "22-24,1-2", "03:30-05:30,06:30-07:30"), (0, "0-24", ""), (0, None, "")],
)
def test_hours_are_told_in_utc(monkeypatch, offset_s, text, in_utc):
    monkeypatch.setattr(time, "localtime", lambda: SimpleNamespace(tm_gmtoff=offset_s))
    assert hours_in_utc(text) == in_utc


@pytest.mark.parametrize(("other", "overlaps"), [("6-22", False), ("5-7", True), ("23-1", True), ("12-13,21-7", True)])
def test_hours_overlap_if_they_have_a_minute_in_common(other, overlaps):
    assert parse_hours("22-6").overlaps(parse_hours(other)) == overlaps
