"""Estimates the training time that other peers have saved this machine, from its journal."""

from __future__ import annotations

import contextlib
import json

from swarm.host.store.run_store import RunStore
from swarm.units import format_time_left

LONGEST_GAP_S = 600.0
"""A longer time between two reports means that the machine was asleep"""


def time_saved_lines(store: RunStore, *, tokens: int, fragments: int) -> list[str]:
    """For a run of this size. Empty if this peer has never trained the whole model, so that its speed is unknown."""
    own_tokens, seconds, before, is_training = 0, 0.0, None, False
    with contextlib.suppress(OSError), store.events.path.open("rb") as lines:
        for line in lines:
            with contextlib.suppress(ValueError, TypeError, KeyError):
                event = json.loads(line)
                if event["event"] == "activity":
                    is_training = event["state"] == "training"
                elif event["event"] == "progress" and len(event["fragments"]) == fragments:
                    if before is not None and event["tokens"] >= before["tokens"]:  # a restart counts from zero
                        own_tokens += event["tokens"] - before["tokens"]
                        gap_s = event["time"] - before["time"]
                        seconds += gap_s if is_training and 0 < gap_s < LONGEST_GAP_S else 0
                    before = event
    if not (seconds and 0 < own_tokens < tokens):
        return []
    alone_s = seconds * tokens / own_tokens
    saved, alone = format_time_left(alone_s - seconds), format_time_left(alone_s)
    return [f"Friends saved about {saved} of the {alone} that this machine would train alone."]
