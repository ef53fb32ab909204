"""The hours in which this machine takes part, by its own clock and time zone: `22:00-07:00`, or several with commas."""

import re
import time
from dataclasses import dataclass
from datetime import datetime, timedelta

DAY_MINUTES = 24 * 60
MAX_SENT_SPANS = 24


@dataclass(frozen=True)
class Hours:
    spans: tuple[tuple[int, int], ...]
    """(begin, end) in minutes after midnight; an end before the begin is on the next day"""

    def __contains__(self, minute: int) -> bool:
        return any(
            begin <= minute < end if begin < end else minute >= begin or minute < end for begin, end in self.spans
        )

    def next_begin(self, minute: int) -> int:
        """The next start of a span, in minutes after midnight. `minute`: the current time, outside of all spans."""
        return min((begin for begin, _ in self.spans), key=lambda begin: (begin - minute) % DAY_MINUTES)

    def overlaps(self, other: Hours) -> bool:
        return any(begin in other for begin, _ in self.spans) or any(begin in self for begin, _ in other.spans)

    def first_moment(self, moment: float) -> float:
        """The first time from `moment` on that is within the hours. Both are in seconds since 1970."""
        local = datetime.fromtimestamp(moment).replace(second=0, microsecond=0)
        minute = 60 * local.hour + local.minute
        if minute in self:
            return moment
        return (local + timedelta(minutes=(self.next_begin(minute) - minute) % DAY_MINUTES)).timestamp()


def parse_hours(text: str) -> Hours:
    """Read `--hours`. Raises ValueError."""
    spans = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*(\d{1,2})(?::(\d\d))?\s*-\s*(\d{1,2})(?::(\d\d))?\s*", part)
        times = [int(number or 0) for number in match.groups()] if match else [99] * 4
        begin = 60 * times[0] + times[1]
        end = 60 * times[2] + times[3]
        if max(begin, end) > DAY_MINUTES or max(times[1], times[3]) > 59:
            raise ValueError(f"{part.strip()!r} is not of the form 22:00-07:00")
        if begin == end:
            raise ValueError(f"{part.strip()!r} has the same start and end")
        spans.append((begin % DAY_MINUTES, end or DAY_MINUTES))
    return Hours(tuple(spans))


def hours_in_utc(text: str | None) -> str:
    """This value of `--hours` as other peers are told. It is empty without hours, and for very many spans."""
    spans = parse_hours(text).spans if text else ()
    offset = time.localtime().tm_gmtoff // 60
    shifted = [(format_minute(begin - offset), format_minute(end - offset)) for begin, end in spans]
    if len(spans) > MAX_SENT_SPANS or any(begin == end for begin, end in shifted):  # The latter is a whole day.
        return ""
    return ",".join(f"{begin}-{end}" for begin, end in shifted)


def minute_of_day() -> int:
    """The local time in minutes after midnight. The time zone is read again, since a laptop may have traveled."""
    if hasattr(time, "tzset"):  # Windows has no tzset, and needs none
        time.tzset()
    now = time.localtime()
    return 60 * now.tm_hour + now.tm_min


def format_minute(minute: int) -> str:
    return f"{minute // 60 % 24:02d}:{minute % 60:02d}"


def format_clock_time(moment: float, now: float) -> str:
    """The local time, with the date if it is a day or more ahead. Both arguments are in seconds since 1970."""
    return time.strftime("%H:%M" if moment - now < 86_400 else "%Y-%m-%d %H:%M", time.localtime(moment))
