"""A stage is a range of blocks of a Hugging Face model, as one module that returns hidden states or logits.

The model keeps its own forward, and modules that the stage does not hold are replaced by others that pass their input
on. So masks, rotary tables, window patterns and scalings are the library's, and a chain of stages computes exactly what
the whole model does. The trial of a config finds whether that holds for it (`support/trial.py`).

    embedding          first stage only; the others give their hidden states directly to their first block
    blocks             those that the stage holds; the others pass their input on. They keep their numbers, since some
                       models have different layers by number
    final norm, head   last stage only

A stage can be cut on the meta device and filled later, so it never needs memory for the modules that it does not hold.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.errors import ConfigError
from swarm.model.chunked_loss import chunked_loss, has_chunked_loss, target_log_probs
from swarm.model.compute.segment_attention import takes_positions
from swarm.model.fragments import find_blocks, runs_after


class Stage(nn.Module):
    """Blocks [start, end) of a model. Parameters keep the names that they have in the whole model.

    Turns `model` into the stage, in place. Raises ConfigError if it has no such blocks."""

    _decoder: nn.Module
    _blocks: nn.ModuleList

    def __init__(self, model: PreTrainedModel, start: int, end: int) -> None:
        super().__init__()
        prefix, num_blocks = find_blocks(model)
        if not 0 <= start < end <= num_blocks:
            raise ConfigError(f"there are no blocks {start} to {end}", why=f"the model has {num_blocks}")
        self.start = start
        self.end = end
        self.num_blocks = num_blocks
        blocks: Any = model.get_submodule(prefix)
        before, after = _around(model, prefix)
        self._skipped = [_Swap(blocks, str(index), _Skipped(blocks[index])) for index in range(num_blocks)]
        self._no_embedding = [swap for name in before for swap in _swaps(model, name)]
        self._no_lm_head = [swap for name in after for swap in _swaps(model, name)]
        for swap in self._left_out(start, end):
            swap.table[swap.key] = swap.replacement
        for index in range(start, end):  # each can be the first of a call
            blocks[index].register_forward_pre_hook(_unwrap_input, with_kwargs=True)
        owners = (module for module in model.modules() if isinstance(module, PreTrainedModel))
        vars(self)["_decoder"] = [one for one in owners if blocks in one.modules()][-1]  # not as submodules
        vars(self)["_blocks"] = blocks
        self._takes_positions = takes_positions(model)
        self.model = model

    @classmethod
    def whole(cls, model: PreTrainedModel) -> Stage:
        return cls(model, 0, find_blocks(model)[1])

    @property
    def is_first(self) -> bool:
        return self.start == 0

    @property
    def is_last(self) -> bool:
        return self.end == self.num_blocks

    def forward(
        self,
        values: torch.Tensor,
        *,
        start: int | None = None,
        end: int | None = None,
        attention_mask: torch.Tensor | None = None,
        position_ids: torch.Tensor | None = None,
        targets: torch.Tensor | None = None,
        per_target: bool = False,
        skips_lm_head: bool = False,
    ) -> torch.Tensor:
        """Compute some or all of the held blocks. `values`: token ids [batch, length] if `start` is 0, otherwise hidden
        states [batch, length, hidden]. Returns logits [batch, length, vocabulary] if `end` is the end of the model,
        otherwise hidden states. With `targets` [batch, length], the last stage returns their mean loss instead, or with
        `per_target` their log-probabilities. With `skips_lm_head` it returns the final hidden states.

        `start`, `end`: compute only blocks [start, end) of those that the stage holds (default: all). Modules are
        replaced during the call, so there can be only one call at a time.
        `attention_mask`: [batch, length], or [batch, 1, length, length] if it is not causal. `position_ids`: [batch,
        length], ignored by models that accept none. Both must be the same in all stages.
        Raises ValueError for blocks that the stage does not hold.
        """
        start = self.start if start is None else start
        end = self.end if end is None else end
        if not self.start <= start < end <= self.end:
            raise ValueError(f"blocks {start} to {end} are not all held: this stage has {self.start} to {self.end}")
        inputs = {"input_ids" if start == 0 else "inputs_embeds": values}
        if attention_mask is not None:
            inputs["attention_mask"] = attention_mask
        if position_ids is not None and self._takes_positions:
            inputs["position_ids"] = position_ids
        has_logits = end == self.num_blocks and not skips_lm_head
        whole: Any = self.model if has_logits else self.model.base_model
        entrance = _given_directly(self._decoder, self._blocks[start]) if start else nullcontext()
        with _swapped(self._left_out(start, end)), entrance:
            if targets is not None and per_target:
                return target_log_probs(whole, targets, **inputs, use_cache=False)
            if targets is not None and has_chunked_loss(whole):
                return chunked_loss(whole, targets, **inputs, use_cache=False)
            found = whole(**inputs, use_cache=False, return_dict=True)
        outputs = _first(found.logits if has_logits else found[0])
        return outputs if targets is None else self.mean_loss(outputs, targets)

    def mean_loss(self, logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Mean loss of predicting each next token, in nats, as transformers computes it from `labels`.

        `logits`: [batch, length, vocabulary]; `targets`: their token ids [batch, length]."""
        model: Any = self.model
        loss = model.loss_function(logits=logits, labels=targets, vocab_size=model.config.get_text_config().vocab_size)
        assert isinstance(loss, torch.Tensor)
        return loss

    def held(self) -> Iterable[tuple[str, nn.Parameter]]:
        """(name in the whole model, parameter) of each parameter that the stage holds."""
        return self.model.named_parameters()

    def _left_out(self, start: int, end: int) -> list[_Swap]:
        """The modules to replace so that the model computes blocks [start, end) only."""
        blocks = [swap for index, swap in enumerate(self._skipped) if not start <= index < end]
        before = self._no_embedding if start > 0 else []
        return blocks + before + (self._no_lm_head if end < self.num_blocks else [])


class _Swap:
    """A module or parameter, by its parent and key, and its replacement in a stage that does not hold it."""

    def __init__(self, parent: nn.Module, key: str, replacement: nn.Module | None) -> None:
        self.parent = parent
        self.key = key
        self.replacement = replacement

    @property
    def table(self) -> dict[str, Any]:
        """The parent's dictionary that holds it. A parameter has the replacement None."""
        modules: dict[str, Any] = self.parent._modules
        return self.parent._parameters if self.replacement is None else modules


@contextmanager
def _swapped(swaps: Iterable[_Swap]) -> Iterator[None]:
    """Replaces these modules within the context. It writes to the parents' dictionaries, not to attributes, so that it
    also works in functional_call, whose parameters are plain tensors, and so that no name or order changes."""
    before = [(swap, swap.table[swap.key]) for swap in swaps]
    try:
        for swap, _ in before:
            swap.table[swap.key] = swap.replacement
        yield
    finally:
        for swap, held in before:
            swap.table[swap.key] = held


@contextmanager
def _given_directly(decoder: nn.Module, block: nn.Module) -> Iterator[None]:
    """The block gets the decoder's `inputs_embeds` as they are. What a model does to its embeddings, such as Granite's
    multiplier, has been done by the first stage. Trees and unpacking rearrange the rows before that."""
    hidden: list[torch.Tensor] = []

    def remember(_: nn.Module, __: Any, kwargs: dict[str, Any]) -> None:
        hidden[:] = [kwargs["inputs_embeds"]]

    def enter(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        return ((hidden[0], *args[1:]), kwargs) if args else (args, {**kwargs, "hidden_states": hidden[0]})

    with (
        decoder.register_forward_pre_hook(remember, with_kwargs=True),
        block.register_forward_pre_hook(enter, with_kwargs=True),
    ):
        yield


class _Skipped(nn.Module):
    """Replaces a block that another stage holds. Some models use a block's result as it is, others the first item of a
    tuple. A tuple with one item works for both, since the next module unpacks it (`_first`)."""

    def __init__(self, block: nn.Module) -> None:
        super().__init__()
        for name, value in vars(block).items():  # such as the type of layer, which some models read in their loop
            if isinstance(value, (str, int, float)) and name != "training" and not name.startswith("_"):
                setattr(self, name, value)

    def forward(self, hidden_states: Any, *_: Any, **__: Any) -> tuple[torch.Tensor]:
        return hidden_states if isinstance(hidden_states, tuple) else (hidden_states,)


class _PassThrough(nn.Module):
    """Replaces a norm, projection or head that another stage holds."""

    def forward(self, hidden_states: Any, *_: Any, **__: Any) -> torch.Tensor:
        return _first(hidden_states)


class _AddsNothing(nn.Module):
    """Replaces an embedding that the first stage has added to the hidden states, such as that of positions."""

    def forward(self, *_: Any, **__: Any) -> torch.Tensor:
        return torch.zeros(())


def _around(model: PreTrainedModel, prefix: str) -> tuple[list[str], list[str]]:
    """Names of the modules outside the blocks that change values: (those that run before them, those that run after).

    Tables that are not learned, such as rotary ones, are in neither, since every stage keeps them."""
    before: list[str] = []
    after: list[str] = []
    seen_blocks = False
    for name, module in model.named_modules():
        if name == prefix:
            seen_blocks = True
        if not name or (prefix + ".").startswith(name + ".") or name.startswith(prefix + "."):
            continue
        is_norm = "norm" in type(module).__name__.lower()  # some have no parameters
        if is_norm or isinstance(module, nn.Dropout) or any(True for _ in module.parameters(recurse=False)):
            (after if runs_after(name, seen_blocks=seen_blocks) else before).append(name)
    return before, after


def _swaps(model: PreTrainedModel, name: str) -> list[_Swap]:
    """The replacements for a module outside the blocks, in a stage that does not hold it."""
    module = model.get_submodule(name)
    if any(True for _ in module.children()):  # they are replaced one by one
        return [_Swap(module, key, None) for key, _ in module.named_parameters(recurse=False)]
    parent, _, key = name.rpartition(".")
    adds = isinstance(module, nn.Embedding) and module is not model.get_input_embeddings()
    return [_Swap(model.get_submodule(parent), key, _AddsNothing() if adds else _PassThrough())]


def _unwrap_input(
    _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    if args:
        return (_first(args[0]), *args[1:]), kwargs
    return args, {**kwargs, "hidden_states": _first(kwargs["hidden_states"])}


def _first(values: Any) -> torch.Tensor:
    found = values[0] if isinstance(values, tuple) else values
    assert isinstance(found, torch.Tensor)
    return found
