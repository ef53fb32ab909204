"""Inference on this machine, with an export or the weights of a checkpoint.

If a model was trained with a prefix objective, its prompt is computed under a mask in which the tokens see each other.
Each generated token then sees all tokens before it through the cache. `generate` of transformers does the same if
`config.is_causal` is False. A loss over a whole text must not be computed that way, since each token would see itself;
the model card warns of it.
"""

import inspect
from collections.abc import Callable, Sequence
from typing import Any

import torch
from transformers import PreTrainedModel

from swarm.data.base.batch import Batch
from swarm.host.hardware.device import is_out_of_memory
from swarm.model.chunked_loss import LARGE_VOCABULARY, has_chunked_loss
from swarm.model.compute.segment_attention import model_inputs
from swarm.model.loss import held_out_loss, mean_loss
from swarm.model.objectives.training_loss import predictions_of
from swarm.model.support.trial import with_structure
from swarm.model.support.unpacking import unpack_when_needed

SEQUENCES_AT_ONCE, LOGITS_AT_ONCE = 8, 2**26
"""The limits for one forward pass. The logits take 270 MB in fp32, and the loss needs another 270 MB"""


class LocalModel:
    """A model on this machine, set to eval mode. The last call's cache is kept, so continuing a text is cheap."""

    def __init__(self, model: PreTrainedModel) -> None:
        self._model: Any = model.train(False)
        unpack_when_needed(with_structure(model))
        text_config: Any = model.config.get_text_config()
        if getattr(text_config, "output_router_logits", False):  # its balancing loss cannot handle packed rows
            text_config.output_router_logits = False
        self._asked: list[int] = []
        self._prefix = 0
        self._cache: Any = None
        # transformers 5.23 has renamed it, and warns at each call with the old name
        accepted = inspect.signature(self._model.forward).parameters
        self._cache_name = "cache" if "cache" in accepted else "past_key_values"
        self._vocabulary = text_config.vocab_size
        # a long prompt would otherwise get logits at every position
        self._skips_logits = "logits_to_keep" in accepted and self._vocabulary >= LARGE_VOCABULARY

    @property
    def module(self) -> Any:
        """The transformers model."""
        return self._model

    def loss(
        self, batch: Batch, *, on_progress: Callable[[int, int], None] = lambda done, total: None
    ) -> tuple[float, int]:
        """Compute the loss, as `InferenceModel.loss` describes. If the GPU runs out of memory, it continues with
        smaller batches."""
        at_once = max(1, min(SEQUENCES_AT_ONCE, LOGITS_AT_ONCE // (batch.tokens.shape[1] * self._vocabulary)))
        waiting = list(batch.split(at_once))
        parts = []
        done = 0
        while waiting:
            try:
                parts.append((self._mean_loss(waiting[0]), waiting[0].num_targets))
            except RuntimeError as error:
                if not is_out_of_memory(error) or len(waiting[0]) == 1:
                    raise
                at_once = len(waiting[0]) // 2
                waiting = [smaller for part in waiting for smaller in part.split(at_once)]
                continue
            done += len(waiting.pop(0))
            on_progress(done, len(batch))
        return mean_loss(parts), batch.num_targets

    @torch.no_grad()
    def _mean_loss(self, batch: Batch) -> float:
        if has_chunked_loss(self._model) and batch.num_targets:  # the logits of one long row can take gigabytes
            return -float(predictions_of(self._model, batch).log_probs().mean())
        return held_out_loss(self._model, batch)

    @torch.no_grad()
    def next_logits(self, ids: Sequence[int], *, prefix: int = 0) -> torch.Tensor:
        """The logits of the token after `ids`. If `ids` continue those of the last call, only the new ones are
        computed."""
        ids = list(ids)
        known = len(self._asked)
        is_continued = 0 < known < len(ids) and self._prefix == prefix <= known and ids[:known] == self._asked
        is_continued = is_continued and self._cache is not None
        inputs = torch.tensor([ids[known:] if is_continued else ids], device=self._model.device)
        how: dict[str, Any] = {self._cache_name: self._cache} if is_continued else {}
        if prefix and not is_continued:
            how |= model_inputs(self._model, [[(prefix, len(ids))]])
        if self._skips_logits:
            how["logits_to_keep"] = 1
        self._cache = None  # the call changes it, so it is useless if the call is interrupted
        found = self._model(input_ids=inputs, use_cache=True, **how)
        self._asked, self._prefix, self._cache = ids, prefix, getattr(found, self._cache_name, None)
        logits: torch.Tensor = found.logits[0, -1].float().cpu()
        return logits
