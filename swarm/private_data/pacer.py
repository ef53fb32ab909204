"""Makes the peers read each text in proportion to its share, whatever their speeds are.

This is weighted fair queueing (Demers, Keshav, Shenker 1989). Reading n tokens advances a text's virtual time by
n / share. The run's clock is the lowest of these times, and a text may be read until it is one round ahead of it.
A fast peer thus waits for a slow one. Since a round adds up the drifts, each text then weighs as much as its share.

While no live peer has a text that is due, nobody trains, and the lead is not committed: at the peak learning rate, a
single round without a text can cost it a third of its accuracy.

Nothing is stored: a peer that returns takes the clock from the others, who have waited for it.
"""

import threading
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from swarm.averaging.gate import Gate, Reason
from swarm.averaging.state.control import RunText
from swarm.config import RunConfig
from swarm.network.wire.records import SHARED_TEXT, DeclaredText, TextPace


class TextPacer:
    """One peer's view. Texts are named by `DeclaredText.key`. Any thread may call any method."""

    def __init__(self, run: RunConfig) -> None:
        self._run = run
        self._lock = threading.RLock()
        self.own: DeclaredText | None = None
        """This peer's own text, or None if it has none or has not opened it"""
        self._is_reader = True
        self._shares: dict[str, float] = {}
        self._clock = 0.0
        self._times: dict[str, float] = {}
        self._read = Counter[str]()
        self._reports: Mapping[str, TextPace] = {}
        self._current = SHARED_TEXT
        self._last_due = SHARED_TEXT
        """This text was due when the gate was last open. A step that has passed the gate reads it."""
        self._gate = Gate()
        self._wait_text = ""
        self._leaving: Collection[str] = ()

    def set_own(self, text: DeclaredText | None, *, is_reader: bool) -> None:
        """Set this peer's own text. `text`: the listed version of this peer's text. `is_reader`: False if only other
        peers may read it now."""
        with self._lock:
            self.own = text
            self._is_reader = is_reader
            self._update_gate()

    def update(self, texts: Sequence[RunText], reports: Mapping[str, TextPace], leaving: Collection[str] = ()) -> None:
        """Update the pace from the other peers' reports. `texts`: those that the run lists; `reports`: the newest one
        of each other live peer, by peer id; `leaving`: those of them that have stopped training."""
        with self._lock:
            self._shares = {text.key: text.share for text in texts}
            for peer_id, report in reports.items():
                earlier = self._reports.get(peer_id, report)
                for key in self._held():  # several peers can have the same text
                    if key in earlier.times or key in earlier.read:  # a peer that reads it again reports its old sum
                        self._advance(key, max(0, report.read.get(key, 0) - earlier.read.get(key, 0)))
            for report in reports.values():
                self._clock = max(self._clock, report.clock)
                for key in report.times.keys() & self._shares.keys() - set(self._held()):
                    self._times[key] = max(self._time(key), report.times[key])
            self._reports = reports
            self._leaving = leaving
            self._advance_clock()
            self._update_gate()

    def control(self, gate: Gate) -> None:
        """Hold this gate from now on, whenever none of this peer's texts may be read."""
        with self._lock:
            self._gate = gate
            self._update_gate()

    def explain_wait(self, text: str) -> None:
        """Set what the user is shown while this peer has to wait. Short waits have an empty text."""
        with self._lock:
            self._wait_text = text
            self._update_gate()

    def choose_text(self) -> None:
        """Choose the text of the batch that is about to be drawn."""
        with self._lock:
            self._current = self._last_due

    def must_wait(self) -> bool:
        with self._lock:
            return self._due() is None

    def reads_own(self) -> bool | None:
        """Whether the chosen text is this peer's own. None while the run does not list that."""
        with self._lock:
            if self.own is None or self.own.key not in self._shares:
                return None
            return self._current == self.own.key

    def count(self, tokens: int) -> None:
        """Record a step on the chosen text."""
        with self._lock:
            if self._shares.get(self._current):
                self._read[self._current] += tokens
                self._advance(self._current, tokens)
                self._advance_clock()
                self._update_gate()

    def report(self) -> TextPace:
        with self._lock:
            times = {key: self._time(key) for key in self._held()}
            read = {key: self._read[key] for key in self._readable() if key in self._read}
            return TextPace(own=self.own, clock=self._clock, times=times, read=read)

    def lagging(self) -> list[str]:
        """The texts that keep this peer from its next step, the one that is furthest behind first."""
        with self._lock:
            needed = min(map(self._time, self._held()), default=0.0) - self._lead()
            behind = [key for key, share in self._shares.items() if share and self._time(key) < needed]
            return sorted(behind, key=self._time)

    def missing(self, without: Collection[str] = ()) -> list[str]:
        """The texts that are due, and that no live peer apart from those in `without` has. A single text is never
        missing, since nothing else is trained in its place."""
        with self._lock:
            owns = [report.own for peer_id, report in self._reports.items() if peer_id not in without]
            present = {*self._readable(), *(own.key for own in owns if own is not None)}
            keys = [key for key, share in self._shares.items() if share]
            horizon = self._clock + 2 * self._lead()
            return [key for key in keys if len(keys) > 1 and key not in present and self._time(key) <= horizon]

    def _update_gate(self) -> None:
        due = self._due()
        if due is not None:
            self._last_due = due
        self._gate.hold_if(due is None, Reason.OTHER_TEXTS, self._wait_text)

    def _readable(self) -> list[str]:
        """Its own text comes first, since other peers can read the shared one in its place."""
        return [self.own.key, SHARED_TEXT] if self.own is not None and self._is_reader else [SHARED_TEXT]

    def _held(self) -> list[str]:
        return [key for key in self._readable() if self._shares.get(key)]

    def _due(self) -> str | None:
        if self._run.share_text and not self._shares:
            return SHARED_TEXT
        if self.missing(self._leaving):
            return None
        return next((key for key in self._held() if self._time(key) - self._lead() <= self._clock), None)

    def _lead(self) -> float:
        return self._run.averaging.tokens_per_round / (max(self._shares.values(), default=0.0) or 1.0)

    def _time(self, key: str) -> float:
        return max(self._clock, self._times.get(key, 0.0))

    def _advance(self, key: str, tokens: int) -> None:
        self._times[key] = self._time(key) + tokens / self._shares[key]

    def _advance_clock(self) -> None:
        self._clock = min((self._time(key) for key, share in self._shares.items() if share), default=self._clock)
