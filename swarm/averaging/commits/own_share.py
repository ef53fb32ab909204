"""How much of this peer's own work goes into the commits of a fragment, and what its user is told about that."""

import statistics
from collections import deque

from swarm.averaging.state.contribution import KeptShare, KeptShares, mean_share
from swarm.config import RunConfig
from swarm.events import Bus, Warning

SHARE_WINDOW_ROUNDS = 8
LOW_SHARE, RECOVERED_SHARE = 0.5, 0.7
FAST_RATIO = 3
"""The limit on norms holds back much of the update of a peer with this many times the usual tokens. Nothing is lost"""
SHARE_TOPIC = "counted"
OPEN_REASON = (
    "an open run limits updates that differ from the others'. In a run started with --private all count in full"
)
PRIVATE_REASON = "it is abnormally large. Check this peer's loss, its text and its hardware"


class OwnShare:
    def __init__(self, run: RunConfig, *, fragment: int, bus: Bus) -> None:
        self._is_reported = not run.averaging.method.is_exact
        self._reason = PRIVATE_REASON if run.is_private else OPEN_REASON
        self._fragment = fragment
        self._bus = bus
        self._recent: deque[float] = deque(maxlen=SHARE_WINDOW_ROUNDS)
        self._speeds: deque[float] = deque(maxlen=SHARE_WINDOW_ROUNDS)
        self._unused: deque[list[KeptShare]] = deque(maxlen=SHARE_WINDOW_ROUNDS - 1)
        """For each recent round, the parts that their reducers left out"""
        self._has_warned = self._has_discarded = False

    def leaving_drift(self, kept: KeptShares) -> KeptShares:
        """The shares that a commit takes off the drift: those that it has `kept`, and all of a part that was left out
        of every recent round. What is left out stays and grows, so that part would be left out for ever."""
        if self.gives_up(kept):
            return ()
        return tuple(one._replace(share=1.0) if self._is_stuck(one) else one for one in kept)

    def _is_stuck(self, part: KeptShare) -> bool:
        return (
            not part.share
            and len(self._unused) == self._unused.maxlen
            and all(any(old.start < part.end and part.start < old.end for old in unused) for unused in self._unused)
        )

    def gives_up(self, kept: KeptShares) -> bool:
        """Whether to discard the drift, because this commit completes a window in which none of it was used. A peer
        whose weights have diverged would otherwise be left out for ever."""
        shares = [*self._recent, mean_share(kept)][-SHARE_WINDOW_ROUNDS:]
        return len(shares) == SHARE_WINDOW_ROUNDS and not any(shares)

    def record(self, kept: KeptShares, *, speed: float = 1.0) -> float | None:
        """Note an applied commit, and return the share of this peer's contribution in it. None if it has not
        contributed, or if the run's reducers do not report shares. `speed`: its supported tokens over the median."""
        if not kept or not self._is_reported:
            return None
        share = mean_share(kept)
        if self.gives_up(kept):
            self._recent.clear()
            self._unused.clear()
            self._bus.emit(
                Warning(
                    f"this peer's work on fragment {self._fragment} was left out of {SHARE_WINDOW_ROUNDS} rounds in a "
                    "row; it is discarded, and training continues from the swarm's weights. Check the loss and your "
                    "text"
                )
            )
        else:
            if not self._has_discarded and any(map(self._is_stuck, kept)):
                self._has_discarded = True
                self._bus.emit(
                    Warning(
                        f"a part of this peer's work on fragment {self._fragment} differed too much from the others' "
                        f"in {SHARE_WINDOW_ROUNDS} rounds in a row, as it can after joining or a crash; that part is "
                        "discarded"
                    )
                )
            self._recent.append(share)
            self._unused.append([one for one in kept if not one.share])
            self._speeds.append(speed)
            self._warn_if_low()
        return round(share, 2)

    def _warn_if_low(self) -> None:
        if self._fragment != 0 or len(self._recent) < SHARE_WINDOW_ROUNDS:
            return  # fragments have similar shares, so one warning is enough
        mean = statistics.fmean(self._recent)
        is_fast = statistics.median(self._speeds) >= FAST_RATIO
        if mean < LOW_SHARE and not is_fast and not self._has_warned:
            self._has_warned = True
            self._bus.emit(
                Warning(
                    f"only {mean:.0%} of this peer's update counts in each round, and the rest waits for later rounds: "
                    f"{self._reason}",
                    topic=SHARE_TOPIC,
                )
            )
        elif mean > RECOVERED_SHARE and self._has_warned:
            self._has_warned = False
            self._bus.emit(Warning("most of this peer's update counts again", topic=SHARE_TOPIC, is_over=True))
