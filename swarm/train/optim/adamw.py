"""AdamW (https://arxiv.org/abs/1711.05101): torch's own if weights and moments are fp32, else `StridedAdamW`.

With 8-bit moments (moments.py), or bfloat16 weights with further bits (swarm/model/compute/split_bf16.py), the same
step goes through each parameter in strides. It computes in fp32 and makes no fp32 copy of a whole parameter. Each peer
chooses for itself, since no other peer sees the state of its inner optimizer.

Averaging the moments among peers (DES-LOC) gained nothing in small models: for rare tokens, `embedding_epsilon` and
`embedding_rate` gain more, for no bytes. With a slow first moment (MT-DAO), the demo ends at a loss of 2.15, not 1.84.
"""

from collections.abc import Sequence

import torch
from torch.optim.adamw import adamw as functional_adamw

from swarm.config import TrainConfig
from swarm.model.compute import split_bf16
from swarm.train.optim.moments import Moments, moments_of

RAMP_STEPS = TrainConfig.ramp_steps
"""The warmup steps of a new optimizer, whose first updates would be too large without second moments"""
EPS = 1e-8


def adamw(parameters: Sequence[torch.nn.Parameter], train: TrainConfig) -> torch.optim.AdamW:
    """Create torch's AdamW with the run's settings. Weight decay applies to matrices, not to vectors."""
    groups = [
        {"params": [p for p in parameters if p.dim() >= 2], "weight_decay": train.weight_decay},
        {"params": [p for p in parameters if p.dim() < 2], "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(
        [group for group in groups if group["params"]],
        lr=train.learning_rate,
        betas=train.betas,
        eps=EPS,
        fused=True,
    )


class PlainAdamW:
    """torch's AdamW behind the interface of `StridedAdamW`. The gradients must be in their parameters, and clipped."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig) -> None:
        self._optimizer = adamw(parameters, train)

    def set_weight_decay(self, weight_decay: float) -> None:
        for group in self._optimizer.param_groups:
            if group["params"][0].dim() >= 2:
                group["weight_decay"] = weight_decay

    def step(
        self, gradients: Sequence[torch.Tensor | None], learning_rate: float, *, scale: float = 1.0, eps: float = EPS
    ) -> None:
        assert scale == 1
        for group in self._optimizer.param_groups:
            group.update(lr=learning_rate, eps=eps)
        self._optimizer.step()

    def state(self) -> list[torch.Tensor]:
        """The tensors that last between steps; see `FragmentOptimizer.state`."""
        tensors: list[torch.Tensor] = []
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                state = self._optimizer.state[parameter]
                if not state:  # torch creates it in the first step
                    state["step"] = torch.zeros((), device=parameter.device)
                    state.update(exp_avg=torch.zeros_like(parameter), exp_avg_sq=torch.zeros_like(parameter))
                tensors += state["step"], state["exp_avg"], state["exp_avg_sq"]
        return tensors


class StridedAdamW:
    """AdamW for parameters in fp32, or in bfloat16 with further bits."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], train: TrainConfig, *, bits: int) -> None:
        self._parameters, self._betas, self._bits = list(parameters), train.betas, bits
        self._decay = train.weight_decay
        self._moments: dict[int, Moments] = {}
        self._generators = split_bf16.RoundingGenerators()
        self._steps = torch.zeros((), dtype=torch.int64)

    def set_weight_decay(self, weight_decay: float) -> None:
        self._decay = weight_decay

    @torch.no_grad()
    def step(
        self, gradients: Sequence[torch.Tensor | None], learning_rate: float, *, scale: float = 1.0, eps: float = EPS
    ) -> None:
        """One step with these gradients, of any floating type, times `scale`. Parameters without one stay."""
        earlier = int(self._steps)
        self._steps += 1
        for index, (parameter, gradient) in enumerate(zip(self._parameters, gradients, strict=True)):
            if gradient is None:
                continue
            if index not in self._moments:
                self._moments[index] = moments_of(parameter, self._bits)
            decay = self._decay if parameter.dim() >= 2 else 0.0
            flat, moments = gradient.reshape(-1), self._moments[index]
            for start, end in split_bf16.value_ranges(parameter):
                weights, (first, second) = split_bf16.read_fp32(parameter, start, end), moments.read(start, end)
                functional_adamw(
                    [weights],
                    [flat[start:end].to(torch.float32) * scale],
                    [first],
                    [second],
                    [],
                    [weights.new_full((), earlier)],
                    fused=True,
                    amsgrad=False,
                    maximize=False,
                    beta1=self._betas[0],
                    beta2=self._betas[1],
                    lr=learning_rate,
                    weight_decay=decay,
                    eps=eps,
                )
                split_bf16.write_fp32(parameter, start, weights, random_from=self._generators[parameter.device])
                moments.write(start, first, second)

    def state(self) -> list[torch.Tensor]:
        """The tensors that last between steps; see `FragmentOptimizer.state`."""
        tensors = [self._steps]
        for index, parameter in enumerate(self._parameters):
            if index not in self._moments:
                self._moments[index] = moments_of(parameter, self._bits)
            tensors += self._moments[index].state()
        return tensors


def ramp(number: int, steps: int = RAMP_STEPS) -> float:
    """The factor of the learning rate in step `number`, counted from 1."""
    return min(1.0, number / steps)
