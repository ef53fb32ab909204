"""Chooses the bits for each boundary between stages: fewer only if the line limits it and the model tolerates them.

Both are measured on ordinary microbatches. The rounding error alone says little, since models differ tenfold in how
they react to it. But the gradient that comes back shows that: noise `e` raises a log-likelihood loss by about
`e^T F e / 2`, where the Fisher information `F` is the expected outer product of the gradient.
"""

import logging
import statistics
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from swarm.pipeline.messages import ROTATED_BITS, Bits, Encoding

TRANSFER_SHARE = 0.5
"""A line limits a boundary if both transfers together take over this share of the slower stage's computing time"""
NOTICEABLE_TRANSFER_S = 0.05
"""Shorter transfers cannot be told apart from the delays of a busy machine"""
LOSS_BUDGET = 0.015
"""The estimated relative rise of the loss that all boundaries together may cause with 4 bits. It halves with each
further bit, because a smaller saving justifies less error"""
HARMFUL_LOSS_RISE = 0.02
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


@dataclass(frozen=True)
class _Error:
    """Both fields are sums over the targets of a microbatch."""

    loss: float
    rise: float
    """Extrapolated to 0 bits. Each bit divides it by 4"""


class BitTuner:
    """A boundary is named by the fragment after it. Runs on the network's event loop."""

    def __init__(self, most: Encoding, *, hidden: int, warn: Callable[[str], None] = lambda text: None) -> None:
        """`most` has the run's bits, which are never exceeded. If it is not rotated, it is always chosen."""
        self._most = most
        self._warn = warn
        self._has_warned = False
        self._transfers: defaultdict[int, deque[_Transfer]] = defaultdict(lambda: deque(maxlen=KEPT_SAMPLES))
        self._errors: defaultdict[int, deque[_Error]] = defaultdict(lambda: deque(maxlen=KEPT_SAMPLES))
        needs_rotation = hidden >= WIDE_MODEL_CHANNELS or most.bits < 8
        self.default = most._replace(rotated=most.rotated and needs_rotation)
        """The encoding for fast lines, and for validation and inference"""
        self.latest = self.default
        if most.bits < 8 and not most.rotated:
            warn("pipeline.activation_bits: 4 can ruin a pretrained model in stages; start a new run without it")

    def choose(self, boundary: int, *, share: float) -> Encoding:
        """The encoding of a training microbatch. `share` is the part of the model that this peer computes before the
        boundary, and so its part of the loss budget."""
        chosen = self.default
        line_bits = _bits_for_line(self._transfers[boundary])
        if self._most.rotated and line_bits < 8:
            model_bits = self._bits_for_model(boundary, share * LOSS_BUDGET)
            bits = max(line_bits, model_bits)
            # The backward pass is linear, so it tolerates more error than the forward pass.
            back_bits = line_bits if model_bits <= 5 else bits
            chosen = Encoding(min(bits, self._most.bits), back_bits, rotated=True)
        if chosen != self.latest:
            log.debug("boundary %d: %s, loss rise with 4 bits: %s", boundary, chosen, self.loss_rise(boundary, 4))
        self.latest = chosen
        return chosen

    def record_transfer(self, boundary: int, encoding: Encoding, *, transfer_s: float, computing_s: float) -> None:
        """`transfer_s` covers both directions without the line's latency, which fewer bits would not shorten."""
        allowed_s = max(TRANSFER_SHARE * computing_s, NOTICEABLE_TRANSFER_S)
        self._transfers[boundary].append(_Transfer(2 * transfer_s / (encoding.bits + encoding.back_bits), allowed_s))

    def record_error(self, boundary: int, bits: int, *, variance: float, loss: float, targets: int) -> None:
        """`variance` is that of the rounding error along the gradient of `loss`, the mean over `targets`."""
        if not loss * targets:
            return
        errors = self._errors[boundary]
        errors.append(_Error(loss * targets, variance * targets**2 / 2 * 4**bits))
        rise = self.loss_rise(boundary, self._most.bits) or 0.0
        if self._most.bits < 8 and rise > HARMFUL_LOSS_RISE and not self._has_warned:
            self._has_warned = True
            self._warn(
                f"pipeline.activation_bits: 4 raises this model's loss by an estimated {100 * rise:.0f} %; "
                "start a new run without this setting, so that stages choose their bits themselves"
            )

    def loss_rise(self, boundary: int, bits: int) -> float | None:
        """The estimated relative rise of the loss with these bits, or None if too little has been measured."""
        errors = self._errors[boundary]
        if len(errors) < MIN_SAMPLES:
            return None
        return sum(error.rise for error in errors) / sum(error.loss for error in errors) / 4.0**bits

    def _bits_for_model(self, boundary: int, budget: float) -> Bits:
        for extra_bits, bits in enumerate(ROTATED_BITS):
            rise = self.loss_rise(boundary, bits)
            if rise is not None and rise <= budget / 2**extra_bits:
                return bits
        return 8


def _bits_for_line(transfers: Sequence[_Transfer]) -> Bits:
    """The most bits with which the line keeps up, or else the fewest. The median ignores bursts of other traffic."""
    if len(transfers) < MIN_SAMPLES:
        return 8
    load_per_bit = statistics.median_low(transfer.seconds_per_bit / transfer.allowed_s for transfer in transfers)
    return max((bits for bits in ROTATED_BITS if bits * load_per_bit <= 1), default=ROTATED_BITS[0])
