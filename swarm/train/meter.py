"""What a node knows of the loop that trains its weights: tokens, throughput and loss."""

import time
from collections import deque
from typing import Any

from swarm.events import Activity
from swarm.train.optim.fragment_optimizer import FragmentOptimizer

RECENT_LOSSES, RECENT_SHARE, FEWEST_LOSSES = 50, 0.1, 4
"""The shown loss averages this share of a peer's steps, within these limits, so that it keeps up in a short run"""
SPEED_WINDOW_S, SHORTEST_WINDOW_S = 20.0, 2.0
"""The lower limit keeps records that arrive together, at the end of a slow step, from looking like fast steps"""


class TrainingMeter:
    """The training thread writes to it, and any thread may read it."""

    def __init__(self) -> None:
        self._tokens = 0
        self.error: BaseException | None = None
        """What ended the training, if an error did"""
        self.scoring: Activity | None = None
        """The status during a long measurement of the model"""
        self.is_computing = False
        """Whether a step is under way; one that has grown or is compiled takes far longer than the last one"""
        self.may_compile = False
        """Whether the training thread may call `torch.compile`"""
        self._losses: deque[float] = deque(maxlen=RECENT_LOSSES)
        self._num_losses = 0
        self._totals: deque[tuple[float, float]] = deque([(time.monotonic(), 0.0)])
        """(time, tokens trained by then) over the last `SPEED_WINDOW_S`"""

    def make_room(self) -> None:
        """Free the memory that steps keep between them, for other work on the training thread."""

    @property
    def tokens(self) -> int:
        """Tokens trained since this peer started."""
        return self._tokens

    @property
    def loss(self) -> float | None:
        """Mean of the recent losses on this peer's own data; None before the first step."""
        losses = list(self._losses)[-max(FEWEST_LOSSES, int(RECENT_SHARE * self._num_losses)) :]
        return sum(losses) / len(losses) if losses else None

    @property
    def tokens_per_s(self) -> float:
        """Recent throughput; 0 if nothing was trained for much longer than a step takes."""
        began, before = self._totals[0]
        now, tokens = self._totals[-1]
        if time.monotonic() - now > max(SPEED_WINDOW_S, 5 * (now - began) / len(self._totals)):
            return 0.0
        return (tokens - before) / (now - began) if now > began else 0.0

    def more_progress(self) -> dict[str, Any]:
        """Further fields of the `Progress` event."""
        return {}

    def fragment_optimizers(self) -> dict[int, FragmentOptimizer]:
        """The optimizers whose state is saved at a clean stop."""
        return {}

    def count(self, tokens: int, *, for_others: float = 0.0) -> None:
        """Record a step. `for_others`: all tokens that this peer has computed for other peers by now."""
        self._tokens += tokens
        self.record_total(self._tokens + for_others)

    def skip(self, seconds: float) -> None:
        """Exclude the last `seconds`, in which the training thread did other work, from the throughput."""
        self._totals = deque((at + seconds, tokens) for at, tokens in self._totals)

    def restart_clock(self) -> None:
        """Leave the time until now out of the first step, which could not begin without other peers."""
        self._totals[0] = time.monotonic(), 0.0

    def record_loss(self, loss: float) -> None:
        self._losses.append(loss)
        self._num_losses += 1

    def record_total(self, tokens: float) -> None:
        """Record the token count, for the speed. `tokens`: all that this peer has computed by now, also for others."""
        now = time.monotonic()
        self._totals.append((now, tokens))
        while now - self._totals[0][0] > SPEED_WINDOW_S and now - self._totals[1][0] > SHORTEST_WINDOW_S:
            self._totals.popleft()
