"""A real peer whose steps only sleep and add noise. paced_rounds.py starts it.

    python -m benches.scale.paced_peer LEVEL STEP_SECONDS peer ...

It trains once the file `../go` exists, and appends a `StepRecord` to the file `steps` after each step. The file
`commits` gets the contributions to each commit, and `resumed` what the peer has of each fragment before it trains.
"""

import json
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

import psutil

from swarm.host.files import atomic_write
from swarm.host.hardware import retention, write_budget

if TYPE_CHECKING:
    from swarm.train.step.training_step import StepResult

SCALE = 64
"""GPT-J has this many times the weights of the model here"""
LEVELS = {
    "memory": replace(retention.FULL_RETENTION, max_rounds=2),
    "cached": replace(retention.BUFFERED_FILE_RETENTION, cached_share=0.15),
    "buffered": retention.BUFFERED_FILE_RETENTION,
}
NOISY_SHARE = 16
"""A step changes one in this many parts of a fragment, since all of them would take the CPU that rounds need"""


class StepRecord(NamedTuple):
    began: float
    ended: float
    cpu_s: float
    """Of the peer and its daemon so far, without the steps"""
    rounds: float
    """Of the average fragment"""


class Resumed(NamedTuple):
    version: int
    pending_tokens: int
    optimizer_steps: int


def cpu_seconds() -> float:
    """Of this process and its children."""
    process = psutil.Process()
    return sum(sum(one.cpu_times()[:2]) for one in [process, *process.children(recursive=True)])


class SleepingSteps:
    """Stands for the steps of a GPU, which updates the fragments from the last to the first."""

    def __init__(self, step_s: float) -> None:
        import torch

        self._step_s = step_s
        self._noise = 1e-5 * torch.randn(2**22)
        self._count = 0
        self._own_cpu_s = 0.0

    def train(self, averager: Any, step: Any, tokens: int) -> StepResult:
        import torch

        from swarm.averaging.state.layout import fragment_layout
        from swarm.train.step.training_step import StepResult

        began = time.time()
        began_cpu_s = time.thread_time()
        waited_s = 0.0
        states = averager.states()
        optimizers = step.fragments.optimizers()
        for index in reversed(range(len(states))):
            due_s = self._step_s * (1 - 0.75 * (index + 1) / len(states))
            time.sleep(max(0.0, began + waited_s + due_s - time.time()))
            asked = time.time()
            with averager.weights_lock(index), torch.no_grad():
                waited_s += time.time() - asked
                layout = fragment_layout(step.fragments.specs[index])
                size = layout.numel // NOISY_SHARE
                first = int(torch.randint(2**20, ()))
                layout.add(self._noise[first : first + size].clone(), step.parameters, self._count % NOISY_SHARE * size)
                averager.trained_fragment(index, tokens)
                optimizers[index].steps += 1  # so that a stop saves its state
        cpu_s = cpu_seconds()
        self._own_cpu_s += time.thread_time() - began_cpu_s
        self._count += 1
        time.sleep(max(0.0, began + waited_s + self._step_s - time.time()))
        rounds = sum(state.version for state in averager.states()) / len(states)
        with Path("steps").open("a", encoding="ascii") as file:
            print(json.dumps(StepRecord(began, time.time(), cpu_s - self._own_cpu_s, rounds)), file=file)
        return StepResult(5.0)


def main() -> None:
    from swarm.__main__ import main as run_command
    from swarm.host.program import quiet_libraries
    from swarm.peer.supervision.restart import load_libraries

    quiet_libraries(False)
    load_libraries()
    from swarm.averaging.commits.apply import CommitApplier
    from swarm.evaluation.dataset import Subset
    from swarm.evaluation.validation_set import ValidationSet
    from swarm.train import trainer
    from swarm.train.memory.mode_selector import MemoryModeSelector
    from swarm.train.updates import Updates

    keep = LEVELS[sys.argv.pop(1)]
    steps = SleepingSteps(float(sys.argv.pop(1)))
    train = trainer.Trainer._train
    load_held_out = ValidationSet.__init__
    emit_round = CommitApplier._emit_round

    def offloading(selector: Any, part: tuple[int, int], why: str) -> Any:
        planner = next(one for one in selector._offloading_planners if one.memory_mode.splits_weights == keep.in_files)
        return planner.with_mode(retention=keep, validates_concurrently=keep.in_files).plan_span(part, why, least=0)

    def record_round(applier: Any, commit: Any, *arguments: Any, **options: Any) -> None:
        with Path("commits").open("a", encoding="ascii") as file:
            print(json.dumps([applier.fragment, commit.proposal.version, dict(commit.contributions)]), file=file)
        emit_round(applier, commit, *arguments, **options)

    def train_together(self: Any) -> None:
        optimizers = self.fragment_optimizers()
        found = []
        for index, ledger in self._averager.ledgers().items():
            state, work = ledger.snapshot()
            found.append(Resumed(state.version, work.tokens, optimizers[index].steps))
        atomic_write(Path("resumed"), json.dumps(found).encode())
        while not Path("../go").exists():
            self._idle(0.2)
        train(self)

    def with_one_row(held_out: Any, *arguments: Any, **options: Any) -> None:
        """A validation reads all weights, however few its rows are. A GPU would compute many in no time."""
        load_held_out(held_out, *arguments, **options)
        held_out.for_validation = Subset([0], [])
        held_out.for_scorecard = Subset([0], [])

    def sleep(updates: Any, step: Any, batch: Any, *, scale: float = 1.0) -> StepResult:
        return steps.train(updates._averager, step, batch.numel())

    with (
        mock.patch.object(CommitApplier, "_emit_round", record_round),
        mock.patch.object(ValidationSet, "__init__", with_one_row),
        mock.patch.object(MemoryModeSelector, "best", offloading),
        mock.patch.object(write_budget.WriteBudget, "interval_s", return_value=write_budget.MAX_INTERVAL_S / SCALE),
        mock.patch.object(trainer, "lower_thread_priority", lambda: sys.setswitchinterval(trainer.SWITCH_S)),
        mock.patch.object(trainer.Trainer, "_train", train_together),
        mock.patch.object(Updates, "train", sleep),
    ):
        run_command()


if __name__ == "__main__":
    main()
