"""What `--check` says about passing the model to the friend who trains next."""

import itertools

from swarm.config.hours import DAY_MINUTES, parse_hours
from swarm.units import format_bytes, format_time_left

TOO_SLOW = (
    "the model takes {} to send, but these hours last {}, so a friend with as many could not begin in time. Train "
    "adapters (--lora) or a smaller model, or choose hours that overlap"
)
NO_TIME_OFF = "the model takes {} to send, but this peer's hours begin again after {}, so it could not switch off"


def describe_handover(hours: str, model_bytes: int, upload_bytes_per_s: float) -> tuple[str, str]:
    """Return what a peer with these hours sends each day, and a warning or an empty string.

    A handover also has the best checkpoint, if that is an earlier one which the friend lacks."""
    parsed = parse_hours(hours)
    minutes = [minute in parsed for minute in range(DAY_MINUTES)]
    if all(minutes):
        return "", ""
    first = next(minute for minute in range(DAY_MINUTES) if minutes[minute] and not minutes[minute - 1])
    stretches_s = [60 * len(list(group)) for _, group in itertools.groupby(minutes[first:] + minutes[:first])]
    turns_s = stretches_s[::2]
    pauses_s = stretches_s[1::2]
    seconds = model_bytes / upload_bytes_per_s
    duration = format_time_left(seconds)
    text = (
        f"sends {format_bytes(len(turns_s) * model_bytes)} a day to the friend who trains next, or twice that if an "
        f"earlier checkpoint is the best; a model takes {duration} at {format_bytes(upload_bytes_per_s)}/s"
    )
    if seconds > min(turns_s):
        return text, TOO_SLOW.format(duration, format_time_left(min(turns_s)))
    if seconds > min(pauses_s):
        return text, NO_TIME_OFF.format(duration, format_time_left(min(pauses_s)))
    return text, ""
