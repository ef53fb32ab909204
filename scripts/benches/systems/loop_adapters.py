"""hivemind.Optimizer and torchft's DiLoCo behind the methods that examples/plain_loop.py calls on `swarm.Optimizer`.

Both get as many rounds, and as many steps between two of them, as swarm plans for these peers. Each peer draws its own
batches, and the learning-rate schedule follows the rounds.
"""

import argparse
import os
import time
from typing import Any

import torch

from benches.systems import hivemind_optimizer, process, torchft_diloco
from benches.systems.whole_hivemind import import_whole_hivemind
from swarm.api.loop.loop_run import usual_round_steps
from swarm.api.loop.schedule import SwarmSchedule
from swarm.averaging.methods import diloco, fine_tune


class Adapter:
    def __init__(self, options: argparse.Namespace, optimizer: Any, steps: int, scheduler: Any) -> None:
        self.round_steps = usual_round_steps(steps)
        self.total_rounds = round(steps / fine_tune.FULL_LIMITS.speed_up(len(options.ips)) / self.round_steps)
        self.zero_grad, self._schedule, self._steps = optimizer.zero_grad, SwarmSchedule(scheduler), steps
        self._steps_in_round = 0
        torch.manual_seed(options.number)

    @property
    def is_finished(self) -> bool:
        return self.rounds() >= self.total_rounds

    def step(self) -> None:
        before = self.rounds()
        done = (before + min(1.0, self._steps_in_round / self.round_steps)) / self.total_rounds
        self._schedule.move_to(min(self._steps - 1, int(done * self._steps)))
        self.take_step()
        self._steps_in_round = self._steps_in_round + 1 if self.rounds() == before else 0

    def rounds(self) -> int:
        raise NotImplementedError

    def take_step(self) -> None:
        raise NotImplementedError


class HivemindAdapter(Adapter):
    """Local updates, averaged in fp16 together with the buffers."""

    def __init__(self, options: argparse.Namespace, model: Any, optimizer: Any, *, steps: int, scheduler: Any) -> None:
        super().__init__(options, optimizer, steps, scheduler)
        os.register_at_fork(after_in_child=hivemind_optimizer.in_child)
        hivemind = import_whole_hivemind()
        file, ip = options.folder / hivemind_optimizer.MADDRS, options.ips[options.number]
        self._dht = hivemind_optimizer.start_dht(hivemind, file, ip, first=options.number == 0)
        self._optimizer = hivemind.Optimizer(
            dht=self._dht,
            optimizer=optimizer,
            batch_size_per_step=1,
            target_batch_size=self.round_steps * len(options.ips),
            extra_tensors=[buffer for buffer in model.buffers() if buffer.is_floating_point()],
            **hivemind_optimizer.settings(hivemind, len(options.ips)),
        )

    def rounds(self) -> int:
        return int(self._optimizer.local_epoch)

    def take_step(self) -> None:
        self._optimizer.step()

    def finish(self) -> None:
        time.sleep(hivemind_optimizer.LINGER_S)
        hivemind_optimizer.shut_down(self._optimizer, self._dht)


class TorchftAdapter(Adapter):
    """DiLoCo in fp32 with one fragment, and the outer step that swarm would choose for this number of rounds."""

    def __init__(self, options: argparse.Namespace, model: Any, optimizer: Any, *, steps: int, scheduler: Any) -> None:
        super().__init__(options, optimizer, steps, scheduler)

        def load(state: dict[str, Any]) -> None:
            model.load_state_dict(state["model"])
            optimizer.load_state_dict(state["inner"])

        self._manager, self._store = torchft_diloco.start_manager(
            options, load, lambda: {"model": model.state_dict(), "inner": optimizer.state_dict()}
        )
        from torchft.local_sgd import DiLoCo

        momentum = diloco.momentum_of(self.total_rounds)
        outer = torch.optim.SGD(model.parameters(), diloco.rate_of(momentum), momentum, nesterov=momentum > 0)
        self._diloco = DiLoCo(self._manager, [model], optimizer, outer, self.round_steps, use_bucketization=True)
        self._diloco.__enter__()
        self._optimizer = optimizer

    def rounds(self) -> int:
        return int(self._manager.current_step())

    def take_step(self) -> None:
        self._optimizer.step()

    def finish(self) -> None:
        self._diloco.__exit__(None, None, None)
        process.within(torchft_diloco.LEAVE_S, lambda: self._manager.shutdown(wait=False))


ADAPTERS = {"hivemind": HivemindAdapter, "torchft": TorchftAdapter}
