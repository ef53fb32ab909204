"""What is recorded of a scenario: its figures and its log."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from swarm.testing.faults.invariants import InvariantChecker
from swarm.testing.faults.loop import running
from swarm.testing.faults.schedule import Schedule


@dataclass
class Outcome:
    schedule: Schedule
    problem: str = ""
    """which invariant does not hold; empty: all do"""
    commits: int = 0
    versions: int = 0
    """of the fragment that has most"""
    tokens_trained: int = 0
    tokens_lost: int = 0
    """died with killed processes, or were discarded"""
    tokens_stale: int = 0
    """were discarded because they were stale, or trained on a final version"""
    left_histories: int = 0
    """times that a peer kept a history on its disk and moved to another"""
    simulated_s: float = 0.0
    going_on_s: float = 0.0
    """until the last process had a new commit, after the last fault"""
    settling_s: float = 0.0
    warnings: list[str] = field(default_factory=list)
    """that honest peers have shown to their users"""
    log: list[str] = field(default_factory=list)


class Notes(logging.Handler):
    """Copies the product's log messages to the scenario's log."""

    def __init__(self, checker: InvariantChecker) -> None:
        super().__init__()
        self._checker = checker

    def emit(self, record: logging.LogRecord) -> None:
        self._checker.note(running(), f"  ({record.getMessage()})")
