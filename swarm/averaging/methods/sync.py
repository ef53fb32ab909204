"""Data parallelism: AdamW (https://arxiv.org/abs/1711.05101) on the average of the peers' gradients."""

import math

import torch

from swarm.averaging.methods.base import Method, RoundResult, Stepped, learning_rate
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout


class Sync(Method):
    num_buffers = 2

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        train = self.run.train
        weights, first, second = (vector[:] for vector in state.vectors)
        gradient = result.average
        version = state.version + 1
        rate = learning_rate(self.run, state.tokens)
        beta1, beta2 = train.betas
        first = torch.add(torch.mul(first, beta1), torch.mul(gradient, 1 - beta1))
        second = torch.add(torch.mul(second, beta2), torch.mul(torch.mul(gradient, gradient), 1 - beta2))
        # on some machines torch's fp32 square root is MKL's, which is not always correctly rounded (seen on an EPYC).
        # In fp64 it is, since the root of an fp32 number is never that close to the middle between two fp32 numbers
        root = torch.sqrt(second.to(torch.float64)).to(torch.float32)
        denominator = torch.add(torch.div(root, math.sqrt(1 - beta2**version)), 1e-8)
        change = torch.div(torch.mul(first, rate / (1 - beta1**version)), denominator)
        shrink = torch.sub(torch.ones_like(weights), torch.mul(layout.decay_mask(), rate * train.weight_decay))
        return torch.sub(torch.mul(weights, shrink), change), (first, second)
