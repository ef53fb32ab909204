"""Where the time of a run of `speed-up --real` goes: in its start, in each stage, and in its end.

The start and the end are divided at a peer's events, and each interval is named after the event that ends it.
"""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from benches import table as tables
from benches.labpeer import Line, Peer

SHORTEST_S = 0.25
"""Shorter causes are added up as `other`."""
REPEATED_EVENTS = ("progress", "operations", "peers", "round")

type Seconds = dict[str, float]


def causes_of(peers: Mapping[str, Peer], moments: Mapping[str, float]) -> dict[str, dict[str, Seconds]]:
    """Return the seconds by part of the run, person and cause. `moments` are those of `Trial.run`."""
    owner = next(iter(peers.values()))
    last_round = owner.began + moments["last_round"]
    end = _intervals([line for line in owner.lines if line[0] > last_round], last_round)
    end["exit"] = moments["owner_ended"] - moments["last_round"] - sum(end.values())
    end["swarm export"] = moments["exported"] - moments["owner_ended"]
    stages = {name: causes for name, peer in peers.items() if (causes := _stage_causes(peer))}
    repeated = max((causes["repeated"] for causes in stages.values()), default=0.0)
    return {
        "start": {name: _start(peer, owner.began) for name, peer in peers.items()},
        "stage": {name: _with_passes_divided(causes, repeated) for name, causes in stages.items()},
        "end": {"owner": end},
    }


def paced_seconds(peer: Peer) -> tuple[float, float]:
    """Return how long its passes have taken, and how long its pace allows."""
    totals = re.findall(r"^paced: (\S+) s for (\S+) s$", peer.errors.read_text(), re.MULTILINE)
    took_s, due_s = totals[-1] if totals else (0.0, 0.0)
    return float(took_s), float(due_s)


def tables_of(swarm: str, causes: Mapping[str, Mapping[str, Seconds]]) -> str:
    found = []
    for part, people in causes.items():
        names = dict.fromkeys(cause for seconds in people.values() for cause in seconds)
        long = [cause for cause in names if any(one.get(cause, 0.0) >= SHORTEST_S for one in people.values())]
        long = [cause for cause in long if cause != "other"]
        rows = [[cause, *(f"{one.get(cause, 0.0):.1f}" for one in people.values())] for cause in long]
        rest = (sum(seconds for cause, seconds in one.items() if cause not in long) for one in people.values())
        if rows:
            rows.append(["other", *(f"{seconds:.1f}" for seconds in rest)])
            found.append(tables.markdown([f"{swarm}: seconds of the {part}", *people], rows))
    return "\n\n".join(found)


def _start(peer: Peer, first_command_at: float) -> Seconds:
    """It ends with the first progress that shows a token of this peer, which comes up to a second after that token."""
    trained_at, _ = next(((at, tokens) for at, tokens in peer.points("tokens") if tokens), peer.lines[-1])
    lines = [line for line in peer.lines if line[0] <= trained_at]
    seconds = {"until its command": peer.began - first_command_at, **_intervals(lines, peer.began)}
    return seconds | {"first token": trained_at - first_command_at - sum(seconds.values())}


def _intervals(lines: Sequence[Line], since: float) -> Seconds:
    seconds = Counter[str]()
    for at, event in lines:
        if event["event"] not in REPEATED_EVENTS:
            seconds[event.get("name") or event.get("state") or event["event"]] += at - since
            since = at
    return dict(seconds)


def _stage_causes(peer: Peer) -> dict[str, Any] | None:
    line = re.search(r"^causes: (.*)$", peer.errors.read_text(), re.MULTILINE)
    return line and json.loads(line[1]) | {"paced": paced_seconds(peer)}


def _with_passes_divided(causes: Mapping[str, Any], repeated: float) -> Seconds:
    """`repeated` is the share of the computed tokens that a whole step would not have."""
    seconds = dict(causes["seconds"])
    took_s, due_s = causes["paced"]
    passes_s = seconds.pop("passes")
    paced_s = passes_s * due_s / took_s
    return {
        "arithmetic": paced_s * (1 - repeated),
        "padding and repeated prefixes": paced_s * repeated,
        "passes over their pace": passes_s - paced_s,
        **seconds,
        **{f"{thread}, CPU time beside all this": cpu_s for thread, cpu_s in causes["cpu"].items()},
    }
