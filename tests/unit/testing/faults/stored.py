"""Schedules that have found a bug, stored in full so that a change to the generator does not change them."""

import json
from pathlib import Path

from simulators.faults import schedule


def stored_schedule(seed: int) -> schedule.Schedule:
    """`seed`: with which it was drawn. Each line has the fields that differ from their defaults."""
    lines = Path(__file__).with_name("stored_schedules.jsonl").read_text().splitlines()
    [fields] = [fields for fields in map(json.loads, lines) if fields["seed"] == seed]
    faults = tuple(getattr(schedule, kind)(*_tuples(values)) for kind, *values in fields.pop("faults"))
    return schedule.Schedule(**{name: _tuples(value) for name, value in fields.items()}, faults=faults)


def _tuples(value):
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
