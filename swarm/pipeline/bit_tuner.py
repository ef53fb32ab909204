"""Chooses the bits for each boundary between stages: fewer than 8 only if the line limits it, and never fewer than
the microbatch's origin has found the gradient to need (probes/codec_check.py)."""

import logging
import statistics
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass

from swarm.codec import activations
from swarm.pipeline.messages import BLOCKS, LEVELS, BitLimits, Encoding

TRANSFER_SHARE = 0.5
"""A line limits a boundary if both transfers together take over this share of the slower stage's computing time"""
NOTICEABLE_TRANSFER_S = 0.05
"""Shorter transfers cannot be told apart from the delays of a busy machine"""
FEWEST_BITS = 4
USUAL_BITS = 8
MIN_SAMPLES = 4
KEPT_SAMPLES = 32
WIDE_MODEL_CHANNELS = 512
"""On a fast line, a narrower model keeps the block codec: its layers take too little time to hide a rotation"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Transfer:
    seconds_per_bit: float
    """The time of both transfers if each had one bit per value"""
    allowed_s: float


class BitTuner:
    """A boundary is named by the fragment after it. Runs on the network's event loop.

    `of_run` has the bits that the run prefers. They are always chosen if they are exact, or without `adapts`."""

    def __init__(self, of_run: Encoding, *, hidden: int, adapts: bool = True) -> None:
        self._preferred_bits = of_run.bits
        self._transfers: defaultdict[int, deque[_Transfer]] = defaultdict(lambda: deque(maxlen=KEPT_SAMPLES))
        self._rotates = activations.supports(hidden)
        self.adapts = adapts and of_run.bits < 32
        self.encodings = [of_run]
        """All that it may choose"""
        self.default = of_run
        """The encoding for validation and inference, and for fast lines if the gradient allows it"""
        if self.adapts:
            is_wide = self._rotates and hidden >= WIDE_MODEL_CHANNELS
            self.default = Encoding(8, 8, rotated=is_wide)
            self.encodings = [one for one in LEVELS if self._rotates or not one.rotated] + [BLOCKS] * (not is_wide)
        self.latest = self.default

    def choose(self, boundary: int, limits: BitLimits, *, may_save: bool = True) -> Encoding:
        """The encoding of a training microbatch. Without `may_save`, it has at least the usual bits."""
        if not self.adapts:
            return self.default
        wanted = min(self._preferred_bits, _bits_for_line(self._transfers[boundary])) if may_save else USUAL_BITS
        if self.default == BLOCKS and limits.allows_blocks and (wanted == USUAL_BITS or not self._rotates):
            chosen = BLOCKS
        else:
            chosen = next(one for one in LEVELS[limits.least_level :] if one.bits >= wanted and one in self.encodings)
        if chosen != self.latest:
            log.debug("boundary %d: %s", boundary, chosen)
        self.latest = chosen
        return chosen

    def needs_rounding(self) -> bool:
        """Whether exact values would slow a boundary down, or the run asks for fewer than the usual bits."""
        loads = (_load_per_bit(transfers) for transfers in self._transfers.values() if transfers)
        return self._preferred_bits < USUAL_BITS or any(32 * load > 1 for load in loads)

    def record_transfer(self, boundary: int, encoding: Encoding, *, transfer_s: float, computing_s: float) -> None:
        """Record the time of a microbatch at a boundary. `transfer_s` covers both directions without the line's
        latency, which fewer bits would not shorten."""
        allowed_s = max(TRANSFER_SHARE * computing_s, NOTICEABLE_TRANSFER_S)
        self._transfers[boundary].append(_Transfer(2 * transfer_s / (encoding.bits + encoding.back_bits), allowed_s))


def _bits_for_line(transfers: Sequence[_Transfer]) -> int:
    """The most bits with which the line keeps up, or else the fewest."""
    if len(transfers) < MIN_SAMPLES:
        return USUAL_BITS
    load_per_bit = _load_per_bit(transfers)
    return max((bits for bits in range(FEWEST_BITS, USUAL_BITS + 1) if bits * load_per_bit <= 1), default=FEWEST_BITS)


def _load_per_bit(transfers: Sequence[_Transfer]) -> float:
    """The median ignores bursts of other traffic."""
    return statistics.median_low(transfer.seconds_per_bit / transfer.allowed_s for transfer in transfers)
