"""The training loss of a model with a large vocabulary, without materializing the logits of a whole microbatch.

Logits and their gradients are computed together, for targets only and one chunk at a time, so nothing is computed
twice. This requires logits that are a linear function of the last hidden states, except for a cap (`LmHead`). Other
models compute the loss themselves.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from swarm.host.hardware.device import copies_async
from swarm.model.adapters.token_rows import logit_shift
from swarm.model.base.frozen_matrix import input_gradient, plain_matrix, product
from swarm.model.compute import compiled
from swarm.model.compute.autocast import product_dtype
from swarm.model.compute.compact_rows import compact_hidden_states
from swarm.model.compute.fp32_parts import precision_of
from swarm.model.compute.segment_attention import IGNORED, BatchLike, model_inputs, targets_of
from swarm.model.compute.sliced_head import has_sliced_lm_head, sliced_log_probs
from swarm.model.structure import LmHead, structure_of

PADDED_SHARE = 0.9
LARGE_VOCABULARY = 1024
CHUNK_TARGETS = 256
"""The targets in a chunk. They are enough for matrix products to run at full speed"""


def has_chunked_loss(model: Any) -> bool:
    return model.config.get_text_config().vocab_size >= LARGE_VOCABULARY and structure_of(model).lm_head is not None


def is_capped(model: Any) -> bool:
    return (structure_of(model).lm_head or LmHead()).cap is not None


def set_chunk_targets(model: Any, targets: int) -> None:
    """Use chunks of this size for the model's cross-entropy; 0: `CHUNK_TARGETS`. Each chunk reads the whole head."""
    vars(model)["chunk_targets"] = targets


def chunk_targets_of(model: Any) -> int:
    return vars(model).get("chunk_targets") or CHUNK_TARGETS


def chunked_loss(model: Any, targets: torch.Tensor, **inputs: Any) -> torch.Tensor:
    """Mean loss of predicting each next token, in nats; 0 without targets. `targets`: token ids or IGNORED [batch,
    length], on the model's device. `inputs` are for its forward."""
    rows, ids = predicting_rows(targets)
    return lm_head_loss(model, _hidden_states(model, rows, inputs), ids)


def target_states(model: Any, batch: BatchLike) -> tuple[torch.Tensor, torch.Tensor]:
    """(final hidden states [targets, width], ids of the targets) of a whole model, for a batch on the CPU."""
    rows, ids = predicting_rows(targets_of(batch.tokens, batch.segments))
    hidden = compact_hidden_states(model, batch.tokens, batch.segments, rows)
    if hidden is None:
        tokens, rows = (
            values.to(model.device, non_blocking=copies_async(model.device)) for values in (batch.tokens, rows)
        )
        inputs = {"input_ids": tokens, "use_cache": False, **model_inputs(model, batch.segments)}
        hidden = _hidden_states(model, rows, inputs)
    return hidden, ids.to(model.device, non_blocking=copies_async(model.device))


def lm_head_loss(model: Any, hidden: torch.Tensor, ids: torch.Tensor, *, padded_chunk: int = 0) -> torch.Tensor:
    """The mean loss of the targets `ids`, from the final hidden states [targets, width].

    With `padded_chunk`, the targets fill chunks of that size, and those that are IGNORED have a loss of 0."""
    with precision_of(model.get_output_embeddings(), hidden) as inputs:
        return _mean_loss(model, inputs, ids, padded_chunk)


def _mean_loss(model: Any, hidden: torch.Tensor, ids: torch.Tensor, padded_chunk: int) -> torch.Tensor:
    lm_head = model.get_output_embeddings()
    hidden, cap = _scaled_with_cap(model, hidden)
    if cap is None and has_sliced_lm_head(lm_head, hidden):
        return sliced_log_probs(lm_head, hidden, ids).sum() / -max(1, len(ids))
    columns, shift = logit_shift(lm_head, hidden)
    chunk = padded_chunk or chunk_targets_of(model)
    of_chunk = _padded_loss_and_gradient if padded_chunk else _loss_and_gradient
    loss: torch.Tensor = _LmHeadLoss.apply(  # type: ignore[no-untyped-call]
        hidden, lm_head.weight, lm_head.bias, shift, columns, ids, torch.is_grad_enabled(), chunk, cap, of_chunk
    )
    return loss / max(1, len(ids))


def target_log_probs(model: Any, targets: torch.Tensor, **inputs: Any) -> torch.Tensor:
    """The log-probability of each target, fp32 [targets], for any model. Arguments: see `chunked_loss`."""
    rows, ids = predicting_rows(targets)
    if not has_chunked_loss(model):
        return _log_probs(model(**inputs).logits.flatten(0, 1).index_select(0, rows), ids)
    return lm_head_log_probs(model, _hidden_states(model, rows, inputs), ids)


def lm_head_log_probs(model: Any, hidden: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """The log-probabilities of the targets `ids`, from the final hidden states [targets, width].

    Their gradients are not known yet, so the logits of all chunks but the last are computed again in the backward."""
    lm_head = model.get_output_embeddings()
    hidden, cap = _scaled_with_cap(model, hidden)
    if cap is None and has_sliced_lm_head(lm_head, hidden):
        return sliced_log_probs(lm_head, hidden, ids)

    def of_chunk(hidden: torch.Tensor, chunk_ids: torch.Tensor) -> torch.Tensor:
        return _log_probs(capped(lm_head(hidden), cap), chunk_ids)

    *chunks, last = zip(torch.split(hidden, CHUNK_TARGETS), torch.split(ids, CHUNK_TARGETS), strict=True)
    recomputed = [checkpoint(of_chunk, *chunk, use_reentrant=False) for chunk in chunks]
    return torch.cat([*recomputed, of_chunk(*last)])


def capped(logits: torch.Tensor, cap: float | None) -> torch.Tensor:
    return logits if cap is None else cap * torch.tanh(logits / cap)


def _scaled_with_cap(model: Any, hidden: torch.Tensor) -> tuple[torch.Tensor, float | None]:
    """(the input of the head, the cap of its logits)."""
    scale, cap = structure_of(model).lm_head or LmHead()
    return hidden if scale == 1 else hidden * scale, cap


def predicting_rows(targets: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """(flat positions that predict a target, the ids of these targets). It waits for a GPU, so it comes before the
    forward."""
    following = functional.pad(targets[:, 1:], (0, 1), value=IGNORED).flatten()
    rows = (following != IGNORED).nonzero()[:, 0]
    return rows, following[rows]


def _hidden_states(model: Any, rows: torch.Tensor, inputs: dict[str, Any]) -> torch.Tensor:
    """The final hidden states at these flat positions, [rows, width]."""
    hidden: torch.Tensor = model.base_model(**inputs)[0].flatten(0, 1)
    return hidden.index_select(0, rows)


def _log_probs(logits: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    return -functional.cross_entropy(logits.float(), ids, reduction="none")


class _LmHeadLoss(torch.autograd.Function):
    """The sum of the losses of `ids` [targets], from `hidden` [targets, width]. `shift` is added to the logits of the
    tokens `columns`."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: torch.Tensor,
        weight: torch.Tensor,
        bias: torch.Tensor | None,
        shift: torch.Tensor | None,
        columns: torch.Tensor | None,
        ids: torch.Tensor,
        learns: bool,
        chunk: int,
        cap: float | None,
        of_chunk: Callable[..., tuple[torch.Tensor, torch.Tensor]],
    ) -> torch.Tensor:
        dtype = product_dtype(hidden)
        needed = [learns and is_needed for is_needed in ctx.needs_input_grad[:4]]
        # The head's gradient from a single chunk is computed in the backward pass, from scaled inputs. That saves
        # clearing it and scaling it, which take half as long as the product. Scaled inputs could overflow in 16 bits.
        is_deferred = needed[1] and 0 < len(ids) <= chunk and dtype == weight.dtype == torch.float32
        needed[1], ctx.deferred = needed[1] and not is_deferred, None
        ctx.gradients = of_hidden, of_weight, of_bias, of_shift = [
            torch.zeros_like(tensor) if is_needed and tensor is not None else None
            for tensor, is_needed in zip((hidden, weight, bias, shift), needed, strict=True)
        ]
        hidden, total = hidden.to(dtype), torch.zeros((), device=hidden.device)
        lm_head = plain_matrix(weight.to(dtype) if weight.requires_grad else weight)  # if frozen, cast in slices
        for start in range(0, len(ids), chunk):
            span = slice(start, start + chunk)
            count = len(ids[span])
            # Compiled code has one shape. Rows have fewer targets than tokens, so a nearly full chunk is padded.
            is_static = learns and compiled.is_enabled() and count >= PADDED_SHARE * chunk
            rows = chunk if is_static else count
            logits = product(_padded(hidden[span], rows), lm_head, bias)
            if shift is not None and columns is not None:
                logits[:count].index_add_(1, columns, shift[span].to(logits.dtype))
            differentiate = compiled.if_enabled(of_chunk) if is_static else of_chunk
            log_probs, of_logits = differentiate(logits, _padded(ids[span, None], rows), cap)
            del logits
            of_logits = of_logits[:count]
            total -= log_probs[:count].sum()
            if of_hidden is not None:
                of_hidden[span] = input_gradient(of_logits, lm_head)
            if of_weight is not None:
                _add_product(of_weight, of_logits.T, hidden[span])
            if of_bias is not None:
                of_bias += of_logits.sum(0)
            if of_shift is not None:
                of_shift[span] = of_logits[:, columns]
            if is_deferred:
                ctx.deferred = of_logits, hidden.detach()
            del of_logits  # otherwise two chunks would be in memory at once
        return total

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        found = [None if values is None else values.mul_(gradients[0]) for values in ctx.gradients]
        if ctx.deferred is not None:
            of_logits, hidden = ctx.deferred
            found[1] = of_logits.T @ (hidden * gradients[0])
        ctx.gradients = ctx.deferred = None
        return *found, None, None, None, None, None, None


def _loss_and_gradient(logits: torch.Tensor, ids: torch.Tensor, cap: float | None) -> tuple[torch.Tensor, torch.Tensor]:
    """The log-probabilities of `ids` [targets, 1], and the cross-entropy's gradient, which may overwrite the logits."""
    if cap is not None:
        logits.div_(cap).tanh_().mul_(cap)
    log_probs = logits.log_softmax(1, dtype=torch.float32)
    right = log_probs.gather(1, ids)
    if torch.compiler.is_compiling():  # a comparison fuses with the other operations, unlike a scatter
        is_target = torch.arange(logits.shape[1], device=logits.device) == ids
        gradient = log_probs.exp() - is_target.float()
        return right, (gradient if cap is None else gradient * (1 - (logits / cap).square())).to(logits.dtype)
    gradient = log_probs.exp_().scatter_(1, ids, right.expm1())
    if cap is not None:
        gradient.mul_(logits.div_(cap).square_().neg_().add_(1))
    return right, gradient if gradient.dtype == logits.dtype else logits.copy_(gradient)


def _padded_loss_and_gradient(
    logits: torch.Tensor, ids: torch.Tensor, cap: float | None
) -> tuple[torch.Tensor, torch.Tensor]:
    is_target = ids != IGNORED
    log_probs, gradient = _loss_and_gradient(logits, ids.clamp(min=0), cap)
    return log_probs * is_target, gradient.mul_(is_target)


def _padded(matrix: torch.Tensor, rows: int) -> torch.Tensor:
    return matrix if len(matrix) == rows else torch.nn.functional.pad(matrix, (0, 0, 0, rows - len(matrix)))


def _add_product(total: torch.Tensor, left: torch.Tensor, right: torch.Tensor) -> None:
    if total.dtype == left.dtype:
        total.addmm_(left, right)  # without a temporary tensor as large as the head
    else:
        total.add_(left @ right)
