"""Judges the log of `bench.py soak`. It needs nothing but that file, so an interrupted run can be judged too."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

Entry = dict[str, Any]
"""a line of the log, with `kind` and `at_s`"""

WARM_UP_S = 20 * 60
PROCESS_WARM_UP_S, SHORTEST_WINDOW_S = 5 * 60, 10 * 60
MAX_MEMORY_GROWTH = 0.03
MAX_STATE_GROWTH, STATE_SLACK_BYTES = 0.03, 100_000
"""of the files that have no limit of their own"""
CAPPED_BYTES = {"logs": 38.1e6}
"""events.jsonl and three files of peer.log"""
NEWEST_AND_TEN_MINUTES, LEFT_HISTORIES = 3 + 6, 3


@dataclass(frozen=True)
class Finding:
    name: str
    passed: bool | None
    """None: the run was too short to tell"""
    text: str


def judge(log: Sequence[Entry]) -> list[Finding]:
    samples = [entry for entry in log if entry["kind"] == "sample"]
    return [_recovery(log), _final_state(log), _memory(samples), _disk(samples), _processor(samples)]


def _recovery(log: Sequence[Entry]) -> Finding:
    """After each incident, and before the next one, all four peers must apply the same commits again."""
    waits_s: list[float] = []
    failed, open_incident = [], None
    for entry in log:
        if entry["kind"] == "begin" and open_incident:
            failed.append(open_incident)
        if entry["kind"] in ("begin", "end"):
            open_incident = entry if entry["kind"] == "end" else None
        elif entry["kind"] == "agreed" and open_incident:
            waits_s.append(entry["at_s"] - open_incident["at_s"])
            open_incident = None
    failed += [open_incident] if open_incident else []
    text = f"after {len(waits_s)} incidents, within {max(waits_s, default=0):.0f} s"
    text += "".join(f"; NOT after the {entry['incident']} at {entry['at_s']:.0f} s" for entry in failed)
    return Finding("all peers apply the same commits again", bool(waits_s) and not failed, text)


def _final_state(log: Sequence[Entry]) -> Finding:
    name, final = "equal final digests, with every amendment", [entry for entry in log if entry["kind"] == "final"]
    if not final:
        return Finding(name, False, "; ".join(entry["text"] for entry in log if entry["kind"] == "error") or "no end")
    signed = [entry["text"] for entry in log if entry["kind"] == "amendment"]
    equal = max(sum(other["heads"] == entry["heads"] for other in final) for entry in final)
    is_amended = all(listed == signed for entry in final for listed in entry["amendments"])
    versions = [version for version, _ in final[0]["heads"]]
    text = f"{equal} of {len(final)} peers, versions {versions}; {'; '.join(final[0]['amendments'][0])}"
    return Finding(name, equal == len(final) and is_amended, text)


def _memory(samples: Sequence[Entry]) -> Finding:
    """Each process is compared with itself, because a restart would hide a leak. Its lowest values are compared,
    because the allocator keeps about 20 MB for minutes after a validation."""
    lives: dict[tuple[int, float], list[tuple[float, int]]] = {}
    for sample in samples:
        for peer in sample["peers"]:
            if peer["is_training"] and sample["at_s"] >= max(WARM_UP_S, peer["ready_at_s"] + PROCESS_WARM_UP_S):
                lives.setdefault((peer["number"], peer["ready_at_s"]), []).append((sample["at_s"], peer["memory"]))
    changes = [
        (number, points[-1][0] - points[0][0], *_floors([size for _, size in points]))
        for (number, _), points in sorted(lives.items())
        if points[-1][0] - points[0][0] >= SHORTEST_WINDOW_S
    ]
    text = "; ".join(
        f"peer {number}: {first / 1e6:.0f} to {last / 1e6:.0f} MB in {seconds / 60:.0f} min"
        for number, seconds, first, last in changes
    )
    is_flat = all(last <= first * (1 + MAX_MEMORY_GROWTH) for _, _, first, last in changes)
    return Finding(f"memory grows by at most {MAX_MEMORY_GROWTH:.0%}", is_flat if changes else None, text)


def _disk(samples: Sequence[Entry]) -> Finding:
    """Logs and checkpoints grow up to their documented limits. Everything else must be flat."""
    name, late = "disk is flat or within its limits", [sample for sample in samples if sample["at_s"] >= WARM_UP_S]
    if not late:
        return Finding(name, None, "")
    sizes = {
        part: _first_and_last([max(peer["disk"][part] for peer in sample["peers"]) for sample in late])
        for part in late[0]["peers"][0]["disk"]
    }
    hours_and_days = 2 + late[-1]["at_s"] // 3600 + 2
    counts = {
        key: max(peer[key] for sample in late for peer in sample["peers"]) for key in ("checkpoints", "left_histories")
    }
    passed = (
        sizes["other"][1] <= sizes["other"][0] * (1 + MAX_STATE_GROWTH) + STATE_SLACK_BYTES
        and all(sizes[part][1] <= limit for part, limit in CAPPED_BYTES.items())
        and counts["checkpoints"] <= NEWEST_AND_TEN_MINUTES + hours_and_days
        and counts["left_histories"] <= LEFT_HISTORIES
    )
    text = "; ".join(f"{part} {first / 1e6:.1f} to {last / 1e6:.1f} MB" for part, (first, last) in sizes.items())
    return Finding(name, passed, f"{text}; at most {counts['checkpoints']} checkpoints")


def _processor(samples: Sequence[Entry]) -> Finding:
    cores = [sample["cores"] for sample in samples]
    return Finding("cores that all peers use", None, f"median {statistics.median(cores):.2f}" if cores else "")


def _floors(values: Sequence[int]) -> tuple[float, float]:
    """The lowest value of the first and of the last quarter."""
    count = max(1, len(values) // 4)
    return min(values[:count]), min(values[-count:])


def _first_and_last(values: Sequence[int]) -> tuple[float, float]:
    """The medians of the first and of the last tenth."""
    count = max(1, len(values) // 10)
    return statistics.median(values[:count]), statistics.median(values[-count:])
