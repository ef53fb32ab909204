"""The load-balancing loss of a mixture of experts whose config has `output_router_logits`.

transformers pools the routing statistics of all layers and sequences, which no stage can compute from its own blocks.
Here the loss of the Switch Transformer (https://arxiv.org/abs/2101.03961) is taken for each layer and each row, as in
DeepSeek-V3 (https://arxiv.org/abs/2412.19437), and averaged with the model's own coefficient. So the gradient is the
same for any division into stages and microbatches. Only the gradient is added: reported losses are cross-entropies.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.errors import ConfigError

COEFFICIENT_KEYS = ("router_aux_loss_coef", "aux_loss_coef")


def record_routers(model: PreTrainedModel) -> None:
    """Prepare a model with all its blocks for `with_balancing`, and switch off its own balancing loss.

    Raises ConfigError if the config asks for such a loss and the routers cannot be found."""
    config = model.config.get_text_config()
    if not getattr(config, "output_router_logits", False):
        return
    config.output_router_logits = False
    coefficient = next((getattr(config, name) for name in COEFFICIENT_KEYS if hasattr(config, name)), 0.0)
    if not coefficient:
        return
    recorder: Any = (model._can_record_outputs or {}).get("router_logits")
    routers = [
        module
        for name, module in model.named_modules()
        if isinstance(module, getattr(recorder, "target_class", None) or ()) and (recorder.layer_name or "") in name
    ]
    if not routers or not hasattr(config, "num_experts_per_tok"):
        raise ConfigError(
            f"the balancing loss of this {config.model_type} model cannot be computed",
            why="no routers were found",
            do="set output_router_logits to false in the model's config",
        )
    for router in routers:
        vars(router).update(balancing=(coefficient / len(routers), config.num_experts_per_tok), router_logits=None)
        router.register_forward_hook(functools.partial(_record, recorder.index))
    vars(model)["is_balanced"] = True


def is_balanced(model: nn.Module) -> bool:
    return "is_balanced" in vars(model)


def with_balancing(
    model: nn.Module, forward: Callable[[], torch.Tensor], row_weights: Callable[[], torch.Tensor]
) -> torch.Tensor:
    """The result of `forward()`, a loss or hidden states, whose backward pass also gives the gradient of the balancing
    loss of the routers that ran.

    `row_weights()`: [rows], the share of each row in the loss of the whole step. That gradient is not multiplied by
    the gradient of the result."""
    if not is_balanced(model) or not torch.is_grad_enabled():
        return forward()
    routers: list[Any] = [module for module in model.modules() if "balancing" in vars(module)]
    for router in routers:
        router.router_logits = []
    try:
        result = forward()
        recorded = [(router.router_logits, *router.balancing) for router in routers if router.router_logits]
    finally:
        for router in routers:
            router.router_logits = None
    if not recorded:
        return result
    weights = row_weights().to(result.device)
    loss = torch.stack([share * _layer_loss(logits, top_k, weights) for logits, share, top_k in recorded]).sum()
    attached: torch.Tensor = _Attach.apply(result, loss)  # type: ignore[no-untyped-call]
    return attached


def _record(index: int, router: Any, _: Any, output: Any) -> None:
    if router.router_logits is not None:
        router.router_logits.append(output[index] if isinstance(output, tuple) else output)


def _layer_loss(recorded: list[torch.Tensor], top_k: int, row_weights: torch.Tensor) -> torch.Tensor:
    """The balancing loss of one layer. With uniform routing it equals `top_k` times the sum of `row_weights`."""
    logits = torch.cat([part.reshape(-1, part.shape[-1]) for part in recorded])
    if len(recorded) > 1 or len(logits) % len(row_weights):  # the rows were unpacked (unpacking.py)
        row_weights = row_weights.sum(0, keepdim=True)
    chances = logits.view(len(row_weights), -1, logits.shape[-1]).float().softmax(-1)
    chosen = torch.zeros_like(chances).scatter_(-1, chances.topk(top_k).indices, 1.0)
    return ((chosen.mean(1) * chances.mean(1)).sum(-1) * row_weights).sum() * logits.shape[-1]


class _Attach(torch.autograd.Function):
    """Returns `result`, and starts the backward pass of `loss` together with it."""

    @staticmethod
    def forward(ctx: Any, result: torch.Tensor, loss: torch.Tensor) -> torch.Tensor:
        return result.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return gradients[0], gradients[0].new_ones((), dtype=torch.float32)
