"""What a peer does with complete gradients, whether they come from its own text or from a pipeline.

It takes an optimizer step at the swarm's learning rate, and tells the averager. In a `sync` run, it hands the gradients
to the next round instead, which takes the step.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.state.control import NO_CHANGES
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.host import operations
from swarm.network.network import Network
from swarm.train.schedule import TrainingSchedule
from swarm.train.step.fragment_set import FragmentSet
from swarm.train.step.training_step import StepResult, TrainingStep


@dataclass(frozen=True)
class OptimizerUpdate:
    """The optimizer step of one batch. An offloaded model applies it to one fragment after the other."""

    fragments: FragmentSet
    averager: Averager
    tokens: int
    learning_rate: float
    weight_decay: float

    def apply(self, indices: Collection[int]) -> bool:
        """Take the optimizer step of these fragments. Returns False, and changes nothing, if a gradient is not
        finite."""
        for index in indices:
            self.averager.context.before_write(index)
            self.fragments[index].optimizer.set_weight_decay(self.weight_decay)
        return self.fragments.step(self.learning_rate, indices, within=self._writing)

    @contextmanager
    def _writing(self, index: int) -> Iterator[None]:
        with self.averager.weights_lock(index):
            yield
            self.averager.trained_fragment(index, self.tokens)


class Updates:
    """Applies gradients to the working weights, and reports their tokens to the averager. Use it on the training
    thread.

    Through `network`, it notifies the other peers of a `sync` run that there are gradients to average."""

    def __init__(
        self,
        run: RunConfig,
        fragments: FragmentSet,
        averager: Averager,
        schedule: TrainingSchedule,
        network: Network | None = None,
    ) -> None:
        self.fragments = fragments
        self._run = run
        self._averager = averager
        self._schedule = schedule
        self._network = network
        self._changes = NO_CHANGES
        self._weight_decay = run.train.weight_decay
        self._discards: dict[int, int] = {}

    @operations.computing(operations.PASS)
    def train(self, step: TrainingStep, batch: Batch, *, scale: float = 1.0) -> StepResult:
        """Train the whole model on a batch of this peer's own text."""
        if self._run.averaging.method.has_inner_steps:
            result = step.run(batch, self.prepare_update(batch.numel(), lr_scale=scale).apply)
            self.fragments.zero_grad()  # A round or a validation may follow, and can use their memory.
            return result

        def clip_and_hand_over(indices: Collection[int]) -> None:
            self.fragments.clip(indices)
            self._hand_over(indices, tokens=batch.numel(), targets=step.loss.count(batch))

        return step.run(batch, clip_and_hand_over)

    def apply(
        self, index: int, gradients: Mapping[str, torch.Tensor], *, tokens: int, targets: int, scale: float
    ) -> bool:
        """Use the mean gradients of a pipeline's microbatches. Returns False if they are not finite.

        They are empty if the previous step has used them before their verdicts, and only the tokens count now."""
        with self.fragments.with_gradients(index, gradients):
            if not self._run.averaging.method.has_inner_steps:
                self._hand_over([index], tokens=tokens, targets=targets)
            elif gradients:
                update = self.prepare_update(tokens, lr_scale=scale)
                return update.apply([index])
            else:
                with self._averager.weights_lock(index):
                    self._averager.trained_fragment(index, tokens)
        return True

    def prepare_update(self, tokens: int, *, lr_scale: float = 1.0) -> OptimizerUpdate:
        """Prepare the update of a step that is about to begin. `lr_scale` multiplies its learning rate and weight
        decay."""
        self._follow_run()
        return OptimizerUpdate(
            self.fragments,
            self._averager,
            tokens=tokens,
            learning_rate=lr_scale * self._schedule.learning_rate(),
            weight_decay=lr_scale * self._weight_decay,
        )

    def _hand_over(self, indices: Collection[int], *, tokens: int, targets: int) -> None:
        """Give the gradients of these fragments to the next round of a `sync` run."""
        # A round weights each gradient by its tokens, but the average should be that over all targets.
        density = target_density(targets, tokens=tokens, length=self._run.train.sequence_length)
        for index in indices:
            weights = self.fragments[index].weights
            gradients = {name: one.grad.mul_(density) for name, one in weights.items() if one.grad is not None}
            self._averager.trained_fragment(index, tokens, gradients)
        if self._network is not None:
            self._network.submit(self._averager.announce())

    def _follow_run(self) -> None:
        """Reset the optimizers of fragments whose drift was discarded, since their moments belong to other weights, and
        look up the weight decay for the run's present length."""
        for index, ledger in self._averager.ledgers().items():
            if index in self.fragments and ledger.num_discards != self._discards.get(index, 0):
                self._discards[index] = ledger.num_discards
                self.fragments.reset_optimizer(index)
        if (changes := self._averager.changes()) != self._changes:
            self._changes = changes
            self._weight_decay = changes.applied_to(self._run).train.weight_decay


def target_density(targets: int, *, tokens: int, length: int) -> float:
    """Return the tokens with a loss, as a share of those in rows of plain text. Prefixes and padding make it less than
    1."""
    return targets / (tokens // length * (length - 1))
