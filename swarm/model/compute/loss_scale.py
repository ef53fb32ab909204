"""Loss scaling for float16 (https://arxiv.org/abs/1710.03740), in which small gradients would round to zero.

Unlike torch's GradScaler, it repeats a backward pass that overflowed instead of skipping the step. So no text is lost,
and a gradient that is still not finite means the same as on any other device.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager

import torch

from swarm.model.compute.autocast import fast_half_dtype, half_autocast

MAX_SCALE, BACKOFF, GROWTH_INTERVAL = 2.0**15, 8.0, 1000


class MixedPrecision:
    """The autocast of a training loop, with the loss scale that it needs."""

    def __init__(self, device: torch.device, enabled: bool, warn: Callable[[str], None] = lambda text: None) -> None:
        self._device, self._warn, self.is_enabled = device, warn, enabled
        self._is_fp16 = fast_half_dtype(device) == torch.float16
        self.scale = MAX_SCALE if self.is_scaled else 1.0
        """multiplies the loss before a backward pass; always a power of two"""
        self._passes_at_scale = 0
        self.replaces_fp32 = False
        """Whether float16 is a remedy for a model that is wrong in bfloat16 (fp32_parts.py)"""

    def use_float16(self) -> None:
        """Multiply in float16 from now on. A second call does not undo a fallback to fp32."""
        if not self.replaces_fp32:
            self.replaces_fp32 = self.is_enabled = self._is_fp16 = True
            self.scale = MAX_SCALE

    @property
    def is_scaled(self) -> bool:
        return self.is_enabled and self._is_fp16

    def autocast(self) -> AbstractContextManager[object]:
        if self.is_scaled:
            return torch.autocast(self._device.type, torch.float16)
        return half_autocast(self._device, self.is_enabled)

    def run[T](self, compute: Callable[[], T], is_finite: Callable[[T], bool]) -> T:
        """Call `compute`, a forward and backward pass. With float16, repeat it with smaller scales and finally in fp32
        until its result `is_finite`. If that never happens, the last result is returned and no setting changes."""
        if not self.is_scaled:
            return compute()
        before = self.scale
        while not is_finite(result := compute()):
            if not self.is_enabled:
                self.is_enabled, self.scale = True, before
                return result
            self.is_enabled, self.scale = self.scale > 1, max(1.0, self.scale / BACKOFF)
            del result  # its memory is needed for the next attempt
        self._passes_at_scale = self._passes_at_scale + 1 if self.scale == before else 0
        if not self.is_enabled:
            self._warn("this model overflows in float16: continuing in fp32, which is slower")
        elif self._passes_at_scale >= GROWTH_INTERVAL:
            self.scale, self._passes_at_scale = min(MAX_SCALE, 2 * self.scale), 0
        return result


def unscale(gradients: Iterable[torch.Tensor | None], scale: float) -> None:
    """Divide these gradients by the scale of their backward pass, in place."""
    if scale != 1 and (found := [one for one in gradients if one is not None]):
        torch._foreach_mul_(found, 1 / scale)
