"""Finds out whether a script that resumes its run has other data than before.

swarm never sees a loop's data, and another order is no reason to refuse it. So there are three kinds of evidence, of
which the first that applies decides:

1. A trainer has other rows.
2. The first batch has the same inputs as before, but other targets.
3. The gradients of the first steps are clearly larger than those shortly before the stop.
"""

import contextlib
import hashlib
import math
import secrets
import sys
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any, NoReturn

import safetensors.torch
import torch
from torch import nn
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from swarm.api.loop.model_parts import local_part
from swarm.errors import ConfigError
from swarm.home.run_store import RunStore

MAX_HASHED_BYTES, ROWS_AT_ONCE = 2**28, 256
MAX_PROBED_VALUES = 2**20
"""A larger output, such as the logits of a language model, is not stored"""
MAX_TARGET_DISTANCE = 0.1
"""The largest distance between two gradients of length 1. It is well above the rounding of 16 bits, and below one other
label among 32"""
KEPT_STEPS, FEWEST_EARLIER_STEPS = 1024, 32
FEWEST_JUDGED_STEPS, MOST_JUDGED_STEPS = 3, 12
"""The optimizer is still warming up, so the weights are about those of the stop"""
STANDARD_ERRORS = 4
LEAST_RATIO, LEAST_RATIO_OF_FEW = 1.4, 2.0
"""The factor by which the gradients must have grown. The second one applies if the run ends before
`FEWEST_JUDGED_STEPS`"""
LEAST_LOSS_SCALE = 256
"""A gradient that shrinks more between the backward pass and the step was scaled by a GradScaler"""


class FirstBatch:
    """A forward hook that notes the inputs of the first training pass, its output, and the gradient of that output.

    The gradient shows the targets, but also depends on the output. So if the inputs are those of an `earlier` start,
    the loss gets the earlier output, and the weights get no gradient. It does not refer to the peer, since a script may
    copy or pickle its model with this hook."""

    def __init__(self, module: nn.Module, earlier: Mapping[str, torch.Tensor]) -> None:
        self.noted: dict[str, torch.Tensor] = {}
        self.is_replayed = False
        self._module = module
        self._earlier = earlier
        self._is_over = False
        self._is_isolated: bool | None = None
        self._handle: RemovableHandle | None = None
        with contextlib.suppress(RuntimeError):  # TorchScript takes no hooks
            self._handle = module.register_forward_hook(self, with_kwargs=True)

    def __call__(self, module: nn.Module, args: Any, kwargs: Any, output: Any) -> torch.Tensor | None:
        if torch.compiler.is_compiling():
            return None
        if not (module.training or torch.is_grad_enabled() or self.noted):  # an evaluation before the training
            return None
        if self._is_over or self.noted or not can_be_probed(output):  # the loss may depend on several outputs
            self._end()
            return None
        self.noted = {"inputs": _digest(tree_leaves((args, kwargs))), "output": output.detach().to("cpu", copy=True)}
        earlier = self._earlier
        if "output" in earlier and earlier["output"].shape == output.shape:
            self.is_replayed = earlier["inputs"].equal(self.noted["inputs"])
        probe: torch.Tensor = earlier["output"].to(output) + 0 * output if self.is_replayed else output
        self._random_state = _random_state(output.device)
        probe.register_hook(self._note_gradient)  # type: ignore[no-untyped-call]
        return probe

    def _note_gradient(self, gradient: torch.Tensor) -> None:
        if self._is_over:
            return
        is_random = not self._random_state.equal(_random_state(gradient.device))
        if is_random or torch.is_grad_enabled() or "gradient" in self.noted:  # or the loss has derivatives in it
            self.noted.pop("gradient", None)
            self._is_over = True
        else:
            self.noted["gradient"] = nn.functional.normalize(gradient.detach().flatten().float().cpu(), dim=0)

    def _end(self) -> None:
        if self.is_replayed and not self._is_over:  # a loss that uses weights directly has changed with them
            self._is_isolated = not any(one.grad is not None and one.grad.any() for one in self._module.parameters())
        self._is_over = True

    def close(self) -> None:
        """Stop observing the batch. Call it before the gradients of the first step are cleared."""
        self._end()
        if self._handle is not None:
            self._handle.remove()

    def has_same_targets(self) -> bool | None:
        """Whether the batch has the targets of the earlier start, or None if that is unknown. Call `close` first."""
        if not self._is_isolated or "gradient" not in self.noted:
            return None
        distance = (self.noted["gradient"] - self._earlier["gradient"]).norm()
        return bool(distance <= MAX_TARGET_DISTANCE) if distance.isfinite() else None


class GradientSizes:
    """The norm of one parameter's gradient in each step, before it is clipped. It stays on the device until asked."""

    def __init__(self) -> None:
        self.sizes: deque[torch.Tensor] = deque(maxlen=KEPT_STEPS)
        self._backward: tuple[torch.Tensor, torch.Tensor] | None = None
        """The parameter and its norm after the last backward pass"""

    def note_backward(self, parameter: torch.Tensor) -> None:
        self._backward = parameter, _gradient_norm(parameter)

    def note_step(self) -> None:
        if self._backward is not None and self._backward[0].grad is not None:
            used = _gradient_norm(self._backward[0])
            unclipped = self._backward[1]
            self.sizes.append(torch.where(unclipped > LEAST_LOSS_SCALE * used, used, unclipped))
        self._backward = None

    def values(self) -> torch.Tensor:
        return torch.stack([*self.sizes]).cpu() if self.sizes else torch.empty(0)


class DataEvidence:
    """Collects the evidence during a start, and compares it with the stored one. Use it on the training thread."""

    def __init__(self, store: RunStore, *, is_resumed: bool, ranks: int = 1) -> None:
        self._ranks = ranks
        self._file = store.data_evidence
        self._run_id = store.run_id
        self._stored = (self._file.read(_parse) if is_resumed else None) or {}
        self._is_open = bool(self._stored)
        """Whether the data may still turn out to be other data"""
        self._may_compare_sizes = self._is_open
        self._first: FirstBatch | None = None
        self._is_first_step = True
        self._gradients = GradientSizes()
        self._hooks = contextlib.ExitStack()
        self._random_state: torch.Tensor | None = None
        """The random state of torch at the first step"""

    def watch(self, model: nn.Module) -> None:
        """Add hooks to the model, until `close`. The gradient of its last matrix shows best how well it fits."""
        if self._ranks == 1:  # Otherwise the gradients of the other ranks would hide what the first batch shows.
            self._first = FirstBatch(trained_module(model), self._stored if self._is_open else {})
            self._hooks.callback(self._first.close)
        trained = [one for one in model.parameters() if one.requires_grad]
        last: Any = max(reversed(trained), key=lambda one: one.dim() > 1)
        self._hooks.enter_context(last.register_post_accumulate_grad_hook(self._gradients.note_backward))
        division = torch.tensor([self._ranks, last.numel() - local_part(last).numel()])
        if not division.equal(self._stored.get("division", torch.tensor([1, 0]))):
            # The gradients of another batch size, or of another shard, are not comparable.
            self._stored |= {"division": division, "sizes": torch.empty(0)}

    @property
    def needs_first_draw(self) -> bool:
        """Whether the first batch should be drawn with the script's own seed, to be the same as before. Not if nothing
        was drawn after it: a shuffled loader was then still in its first epoch, and would repeat its order."""
        has_first_batch = self._is_open and self._ranks == 1 and "output" in self._stored
        return has_first_batch and bool(self._stored.get("draws_again", False))

    def accept(self) -> None:
        """Stop looking for evidence of other data. The script has restored a checkpoint, and so means to continue,
        whatever its data is."""
        self._is_open = False

    def note_position(self, position: int, *, tolerance: int) -> None:
        """Note how far the run is now. Gradients are not comparable if the run is no longer at the `position` at which
        they were stored."""
        self._may_compare_sizes &= abs(position - int(self._stored.get("position", 0))) <= tolerance

    def check_rows(self, digests: list[int]) -> None:
        """Compare a trainer's rows with those of the stored run. Raises ConfigError unless one of these digests of a
        trainer's rows is unchanged."""
        rows = torch.tensor(digests)
        if self._is_open and "rows" in self._stored:
            self._decide(bool(torch.isin(rows, self._stored["rows"]).any()), "the trainer has other rows")
        self._stored["rows"] = rows

    def check_step(self, *, is_last: bool, has_local_weights: bool) -> None:
        """Compare this step's gradients with those of the stored run. Call it after each step, before the gradients are
        cleared. `has_local_weights`: the script changes frozen parameters, which may compute its targets. Raises
        ConfigError."""
        first = self._first
        self._first = None
        if self._is_first_step:
            self._is_first_step = False
            self._random_state = torch.get_rng_state()
        if first is not None:
            first.close()
            if "gradient" in first.noted and "gradient" not in self._stored:
                self._stored |= first.noted
            elif self._is_open and not has_local_weights and (is_same := first.has_same_targets()) is not None:
                self._decide(is_same, "its first batch has the same inputs, but other targets or another loss")
        if first is None or not first.is_replayed:
            self._gradients.note_step()
        num_steps = len(self._gradients.sizes)
        if self._is_open and num_steps >= (1 if is_last else FEWEST_JUDGED_STEPS):
            if self._may_compare_sizes and are_larger(self._gradients.values(), self._stored["sizes"]):
                self._refuse("the stored model fits its first batches far worse than the last ones before the stop")
            self._is_open = num_steps < MOST_JUDGED_STEPS

    def _decide(self, is_same: bool, why_not: str) -> None:
        if not is_same:
            self._refuse(why_not)
        self._is_open = False

    def _refuse(self, why: str) -> NoReturn:
        self._random_state = None  # so that nothing of this start is saved
        raise ConfigError(
            f"this script has other data than its run {self._run_id}",
            why=why,
            do=f'pass another run_name to start from the beginning, or run_id="{self._run_id}" to continue the run',
        )

    def save(self, position: int) -> None:
        """Store the evidence for the next start. Call it with each checkpoint. Steps that have not been judged are left
        out."""
        sizes = self._gradients.values()
        if self._random_state is None or (self._is_open and len(sizes) < FEWEST_JUDGED_STEPS):
            return
        has_drawn = not self._random_state.equal(torch.get_rng_state())
        values = self._stored | {
            "sizes": torch.cat([self._stored.get("sizes", torch.empty(0)), sizes[sizes.isfinite()]])[-KEPT_STEPS:],
            "position": torch.tensor(position),
            "draws_again": torch.tensor(has_drawn or bool(self._stored.get("draws_again", False))),
        }
        self._file.write_soon(safetensors.torch.save({name: one.contiguous() for name, one in values.items()}))

    def close(self) -> None:
        """Remove the hooks from the model."""
        self._hooks.close()


def are_larger(sizes: torch.Tensor, earlier: torch.Tensor) -> bool:
    """Whether the geometric mean of `sizes` is clearly above that of the last quarter of `earlier`, and above that of
    each stretch in it."""
    now = sizes.log()
    before = earlier[earlier > 0].log()
    if len(before) < FEWEST_EARLIER_STEPS:
        return False
    before = before[-max(FEWEST_EARLIER_STEPS, len(before) // 4) :]
    stretches = before.unfold(0, len(now), 1).mean(dim=1)
    error = max(before.std() / math.sqrt(len(now)), stretches.std())  # the second for data that is not shuffled
    ratio = LEAST_RATIO if len(now) >= FEWEST_JUDGED_STEPS else LEAST_RATIO_OF_FEW
    bound = max(before.mean() + max(math.log(ratio), STANDARD_ERRORS * float(error)), stretches.max())
    return bool(bound < now.mean() < math.inf)


def rows_digest(rows: Any) -> int | None:
    """The sum of the hashes of the rows of a `datasets.Dataset`, so that their order does not count. None for other
    data, whose rows may be random, and for a large set."""
    datasets = sys.modules.get("datasets")
    if datasets is None or not isinstance(rows, datasets.Dataset) or rows.data.nbytes > MAX_HASHED_BYTES:
        return None
    tables = rows.with_format("arrow").iter(batch_size=ROWS_AT_ONCE)
    return sum(zlib.crc32(repr(row).encode()) for table in tables for row in table.to_pylist())


def _parse(content: bytes) -> dict[str, torch.Tensor]:
    try:
        return safetensors.torch.load(content)
    except safetensors.SafetensorError as error:
        raise ValueError(error) from None


def trained_module(model: nn.Module) -> nn.Module:
    """The innermost module that can be called and has all trained parameters. A script may never call the outer one."""
    holders = [child for child in model.children() if any(one.requires_grad for one in child.parameters())]
    if len(holders) != 1 or any(one.requires_grad for one in model.parameters(recurse=False)):
        return model
    inner = trained_module(holders[0])
    return model if type(inner).forward is nn.Module.forward else inner


def can_be_probed(output: object) -> bool:
    if type(output) is not torch.Tensor or torch._C._functorch.is_functorch_wrapped_tensor(output):
        return False
    return output.requires_grad and 1 < output.numel() <= MAX_PROBED_VALUES


def _digest(inputs: list[Any]) -> torch.Tensor:
    """Random unless the inputs are plain tensors and numbers, so that others are never taken to be equal."""
    digest = hashlib.sha256()
    for one in inputs:
        if type(one) is torch.Tensor and one.layout == torch.strided:
            digest.update(one.detach().cpu().contiguous().flatten().view(torch.uint8).numpy())
        else:
            digest.update(repr(one).encode() if isinstance(one, int | float | str | None) else secrets.token_bytes())
    return torch.tensor(list(digest.digest()), dtype=torch.uint8)


def _random_state(device: torch.device) -> torch.Tensor:
    state_of = getattr(torch.get_device_module(device), "get_rng_state", None)
    return torch.cat([torch.get_rng_state(), *([state_of(device)] if state_of else [])])


def _gradient_norm(parameter: torch.Tensor) -> torch.Tensor:
    assert parameter.grad is not None
    gradient = local_part(parameter.grad).detach()
    values = gradient.coalesce().values() if gradient.is_sparse else gradient
    norm: torch.Tensor = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))
    return norm.float()
