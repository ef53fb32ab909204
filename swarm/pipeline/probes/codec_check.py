"""Finds how few bits between stages leave the gradient of this model right.

The rounding error alone says little, and so does the loss: with 4 bits, the loss of pythia-160m changes by 1 %, and
its gradient by 70 %. So an origin sends a *probe* down the pipeline, which is the beginning of one of its rows in two
variants. One crosses each boundary exactly, and the other in the encoding under test. Each stage compares the
gradients of its weights, and the answer sums the differences. Nothing is trained on a probe.

Both variants are in one request, so that they meet the same peers and the same weights.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from swarm.data.base.batch import Batch, Segment, count_row_targets
from swarm.errors import NetworkError, PeerRefused
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.pipeline.messages import (
    BLOCKS,
    EXACT_LIMITS,
    LEVELS,
    PROBE_TOKENS,
    BitLimits,
    Encoding,
    Hop,
    MicrobatchAnswer,
)

GRADIENT_LIMIT = 0.3
"""The relative error of the gradient of all weights. It equals a cosine of 0.95, as in the precision check"""
KEPT_CHECKS = 4
"""The worst of these decides, since errors vary between rows"""
ROBUST_LEVELS = 2
"""One row suffices if it passes at one of this many coarsest levels. A sensitive model can pass on one row by chance"""
INTERVAL_GROWTH = 3
SHORTEST_INTERVAL_TOKENS = 100_000
"""A probe costs as much arithmetic as training on 500 tokens, and a sensitive model needs about ten at first"""
LONGEST_INTERVAL_TOKENS = 500_000
"""Checks become rarer, but never end, since training can make a model sensitive"""

Probe = Callable[[Batch, Encoding, Sequence[Hop]], Awaitable[MicrobatchAnswer]]
"""Sends a probe of this row, along this path if it is not empty"""

log = logging.getLogger(__name__)


class CodecCheck:
    """The checks of one origin. Runs on the network's event loop.

    `encodings` are those that stages may choose for this model."""

    def __init__(self, probe: Probe, encodings: Sequence[Encoding]) -> None:
        self._probe = probe
        self._levels = [level for level, encoding in enumerate(LEVELS[:-1]) if encoding in encodings]
        self._tests_blocks = BLOCKS in encodings
        self._found: deque[BitLimits] = deque(maxlen=KEPT_CHECKS)
        self._first_level = 0
        """Where the next search begins"""
        self._tokens = 0
        self._due_tokens = SHORTEST_INTERVAL_TOKENS
        self._boundaries: set[int] = set()
        self._new_path: Sequence[Hop] = ()
        self._task: asyncio.Task[None] | None = None

    @property
    def limits(self) -> BitLimits:
        """The fewest bits that the probes allow. Values are sent exactly until enough rows have been checked."""
        if not self._found or self._needs_more_rows():
            return EXACT_LIMITS
        return BitLimits(max(one.least_level for one in self._found), all(one.allows_blocks for one in self._found))

    async def limits_for(self, batch: Batch, *, needs_rounding: bool) -> BitLimits:
        """The limits for a microbatch that is about to be sent. Checks run beside training. If the lines cannot afford
        exact values, the first check begins at once, and the microbatch waits for it."""
        is_due = needs_rounding if self._task is None else bool(self._new_path) or self._needs_more_rows()
        is_due |= self._tokens >= self._due_tokens
        self._tokens += batch.numel()
        if is_due and (self._task is None or self._task.done()) and batch.slice_rows(slice(1)).num_targets:
            interval = min(max(INTERVAL_GROWTH * self._tokens, SHORTEST_INTERVAL_TOKENS), LONGEST_INTERVAL_TOKENS)
            self._due_tokens = self._tokens + interval
            self._task = asyncio.ensure_future(self.check(batch, self._new_path))
            self._boundaries.update(hop.start for hop in self._new_path)
            self._new_path = ()
        if self._task is not None and needs_rounding and not self._found:
            await asyncio.wait([self._task])
        return self.limits

    def record_path(self, path: Sequence[Hop]) -> None:
        """Make a check due if a microbatch has crossed a boundary that no probe has."""
        if not self._boundaries.issuperset(hop.start for hop in path):
            self._new_path = path

    async def check(self, batch: Batch, path: Sequence[Hop] = ()) -> None:
        """Find the limits for the first row of this batch. A check that fails changes nothing."""
        row = probe_row(batch)
        try:
            level = await self._search(row, path)
            allows_blocks = self._tests_blocks and await self._error(row, BLOCKS, path) <= GRADIENT_LIMIT
        except (NetworkError, RuntimeError) as error:  # the latter if this peer's own device is full
            log.info("the bits between stages could not be checked: %s", error)
            return
        self._found.append(BitLimits(level, allows_blocks))

    async def stop(self) -> None:
        await cancel_and_wait([self._task] if self._task else [])

    def _needs_more_rows(self) -> bool:
        robust = self._levels[:ROBUST_LEVELS]
        return len(self._found) < KEPT_CHECKS and any(one.least_level not in robust for one in self._found)

    async def _search(self, row: Batch, path: Sequence[Hop]) -> int:
        for level in self._levels:
            if level >= self._first_level and (error := await self._error(row, LEVELS[level], path)) <= GRADIENT_LIMIT:
                # One bit less doubles the error.
                self._first_level = level - 1 if 2 * error <= GRADIENT_LIMIT else level
                return level
        self._first_level = self._levels[-1]
        return EXACT_LIMITS.least_level

    async def _error(self, row: Batch, encoding: Encoding, path: Sequence[Hop]) -> float:
        answer = await self._probe(row, encoding, path)
        self._boundaries.update(hop.start for hop in answer.path)
        if not answer.finite:
            return math.inf
        if not answer.squared_norm:
            raise PeerRefused("the row has no gradient")
        error = math.sqrt(answer.squared_error / answer.squared_norm)
        log.debug("a probe in %s changes the gradient by %.0f %%", encoding, 100 * error)
        return error


def probe_row(batch: Batch) -> Batch:
    """The first row, up to its last target within `PROBE_TOKENS`. If these are all a prompt, they count as text."""
    segments: list[Segment] = []
    left = PROBE_TOKENS
    for prefix, length in batch.segments[0] if batch.segments else ():
        if not left:
            break
        kept = min(length, left)
        segments.append((max(-kept, min(prefix, kept)), kept) if length else (prefix, 0))
        left -= kept
    while segments and not count_row_targets(segments[-1:]):
        segments.pop()
    if not segments:
        return Batch(batch.tokens[:1, :PROBE_TOKENS])
    return Batch(batch.tokens[:1, : sum(length for _, length in segments)], (tuple(segments),))
