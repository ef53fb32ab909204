"""Tries an architecture with random weights, before any are downloaded, and finds its `Structure`.

The reference is plain transformers in fp32 (`trial_model.py`), which computes two short texts separately. Each of our
ways to compute them is used only if it gives the same outputs and gradients, and all of them are finite.
"""

import contextlib
import copy
import dataclasses
import json
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, PreTrainedConfig, PreTrainedModel

from swarm.config import RunConfig
from swarm.errors import ConfigError, one_line
from swarm.host.hardware.malloc import trim_heaps
from swarm.model.adapters.linear import LoraLinear
from swarm.model.architecture import architecture, checkpoint_config
from swarm.model.base.tables import make_compact
from swarm.model.chunked_loss import chunked_loss, lm_head_loss
from swarm.model.compute.compact_rows import compact_hidden_states
from swarm.model.compute.gelu import FastGelu
from swarm.model.compute.packed_mask import lazy_mask
from swarm.model.compute.segment_attention import model_inputs, takes_positions
from swarm.model.fragments import block_of_each, embedding_rows, find_blocks
from swarm.model.lora import adapt
from swarm.model.stage import Stage
from swarm.model.structure import LmHead, Structure, assume_structure
from swarm.model.support.balancing import with_balancing
from swarm.model.support.preparation import ready_to_train
from swarm.model.support.trial_model import build_trial_model, chunk_sizes, in_bfloat16
from swarm.model.wrappers import module_prefixes, wrapper_skeleton

LENGTH = 5
SHARED_TOKENS = 2
"""Both texts begin with the same tokens"""
PACKED = [[(0, LENGTH), (0, LENGTH)]]
"""The segments of the row that has both texts"""
TOLERANCE = 1e-3
SMALL_GRADIENT_SHARE = 0.01
"""A share of the largest gradient. The error of a smaller one, which may be only rounding noise, is measured against
that"""
SMALL_LOGIT, HUGE_LOGIT = 2.0**-20, 2.0**40
IRRELEVANT_KEYS = frozenset(
    {"_name_or_path", "architectures", "dtype", "output_router_logits", "tie_word_embeddings", "use_cache"}
)
"""Loading or preparing a model changes these keys of its config, but not the result of its trial"""

log = logging.getLogger(__name__)
_known: dict[str, Structure] = {}
_lock = threading.Lock()


class _Result(NamedTuple):
    outputs: torch.Tensor
    """Logits [2, LENGTH, rows of the head], or their loss"""
    gradients: Sequence[torch.Tensor | None]


def find_structure(config: PreTrainedConfig) -> Structure:
    """Find out what an architecture supports. Each architecture is tried once in a process."""
    values = {key: value for key, value in config.get_text_config().to_dict().items() if key not in IRRELEVANT_KEYS}
    kind = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    key = json.dumps([str(kind), config._attn_implementation == "eager", values], default=str)
    with _lock:
        if key not in _known:
            _known[key] = try_structure(config)
        return _known[key]


def with_structure(model: PreTrainedModel) -> PreTrainedModel:
    """Give the model the structure of its architecture, unless it has one."""
    if "structure" not in vars(model):
        assume_structure(model, find_structure(model.config))
    return model


def try_structure(config: PreTrainedConfig) -> Structure:
    """Run the trial. `find_structure` remembers its result."""
    try:
        with _plain_torch():
            return _ArchitectureTrial(config).run()
    except Exception as error:  # the families raise errors of any type
        log.info("the trial of the model has failed", exc_info=True)
        return Structure(failure=_describe(error))
    finally:
        trim_heaps()


def check_structure(run: RunConfig) -> Structure:
    """The structure of the run's model. Raises ConfigError if the model cannot be trained as configured."""
    config = architecture(run)
    structure = find_structure(config)
    if structure.failure:
        raise _cannot_train(config, structure.failure)
    if run.is_mixture and not structure.separates_texts:
        raise ConfigError(
            f"this {config.model_type} model does not support packed sequences",
            why="in a trial step, one text changed what the model computed for the next",
            do="train on plain text with `data`, or choose a family from docs/reference/model-families.md",
        )
    return structure


def check_wrapper(run: RunConfig) -> None:
    """Raise ConfigError if the run trains the language model of a wrapper that computes other logits from text."""
    config = architecture(run)
    published = checkpoint_config(run)
    if published.model_type == config.model_type:
        return
    with _plain_torch(), torch.no_grad():
        model = build_trial_model(config).model
        wrapper = copy.deepcopy(wrapper_skeleton(published)).train(False)
        for inner, outer in module_prefixes(model, wrapper).items():
            wrapper.set_submodule(outer, model.get_submodule(inner))
        ids = _texts(model)[1:]
        try:
            found = wrapper(input_ids=ids, use_cache=False).logits
        except Exception as error:  # it needs a picture, or the values of its towers
            log.info("the wrapper cannot be compared with its language model: %r", error)
            return
        if not _is_close(found, model(input_ids=ids, use_cache=False).logits):
            raise ConfigError(
                f"the language model of this {published.model_type} model cannot be trained alone",
                why="in a trial step, the whole model computed other logits from the same text",
                do="choose a family from docs/reference/model-families.md",
            )


def unused_targets(run: RunConfig) -> frozenset[str]:
    """Try a step with the run's adapters. Returns the linear layers that are never called, by the last part of their
    names: the model reads their `weight` instead. Raises ConfigError if the step fails."""
    assert run.model.lora is not None
    config = architecture(run)
    lora = dataclasses.replace(run.model.lora, rank=1, base="fp32", tokens=None, token_ranges=None)
    called: set[Any] = set()
    try:
        with _plain_torch():
            model = build_trial_model(config).model
            assume_structure(model, find_structure(config))
            ready_to_train(model)
            adapt(model, lora, run.seed)
            layers = {
                one: name.rpartition(".")[2] for name, one in model.named_modules() if isinstance(one, LoraLinear)
            }
            for layer in layers:
                layer.register_forward_hook(lambda module, *_: called.add(module))
            _add_input_leaf(model)
            ids = _texts(model)[:1]
            logits = with_balancing(model, lambda: model(input_ids=ids, use_cache=False).logits, lambda: torch.ones(1))
            torch.autograd.backward(_loss(logits, ids))
            _check_finite([logits, *(one.grad for one in model.parameters())])
    except ConfigError:
        raise
    except Exception as error:
        raise _cannot_train(config, _describe(error), how=" with adapters") from None
    return frozenset(layers.values()) - {layers[layer] for layer in called}


class _ArchitectureTrial:
    """Changes its model step by step, from that of transformers into the one that a peer trains."""

    def __init__(self, config: PreTrainedConfig) -> None:
        self._model, keeps_loaded_weights = build_trial_model(config)
        model = self._model
        model.config.get_text_config().output_router_logits = False  # a peer never uses the library's balancing loss
        self._ids = _texts(model)
        self._row = self._ids.view(1, -1)
        self._weights = {name: one for name, one in model.named_parameters() if one.requires_grad}
        self._weights[""] = _add_input_leaf(model)
        with _Padding() as padding:
            self._wanted = self._result(self._logits(self._ids))
        _check_finite([self._wanted.outputs, *self._wanted.gradients])
        self._found = Structure(
            is_causal=_is_close(*self._wanted.outputs[:, :SHARED_TOKENS]),
            keeps_loaded_weights=keeps_loaded_weights,
            chunk_tokens=max([padding.chunk_tokens, *chunk_sizes(config).values()]),
        )

    def run(self) -> Structure:
        self._try(self._masks)
        self._try(self._positions)
        self._try(self._lm_head)
        self._prepare()
        self._try(self._packed_row)
        if not self._found.separates_texts and not self._matches(self._logits(self._ids)):
            return Structure(failure="in a trial step, its outputs or gradients differed from those of transformers")
        if self._found.lm_head is not None and not self._try(self._trees) and not self._try(self._chunked_loss):
            self._note(lm_head=None)
        self._try(self._stages)
        self._try(self._compact_tables)
        return self._found

    def _try(self, check: Callable[[], bool]) -> bool:
        """A check may assume what it tries. That is undone unless it passes."""
        before = self._found
        try:
            if check():
                return True
            log.info("the trial %s does not give the results of transformers", check.__name__)
        except Exception as error:
            log.info("the trial %s does not apply to this model: %r", check.__name__, error)
        self._found = before
        self._note()
        return False

    def _note(self, **facts: Any) -> None:
        self._found = dataclasses.replace(self._found, **facts)
        assume_structure(self._model, self._found)

    def _prepare(self) -> None:
        ready_to_train(self._model)
        for module in self._model.modules():  # dropout stays off, but the faster GELU is used only in training
            module.training = isinstance(module, FastGelu)

    @torch.no_grad()
    def _masks(self) -> bool:
        inputs = model_inputs(self._model, [*PACKED, [(LENGTH, LENGTH), (0, LENGTH)]])
        mask = inputs["attention_mask"]
        self._note(obeys_masks=True, passes_masks_on=True)

        def build() -> Any:
            self._note(passes_masks_on=False)
            return mask

        def attend(tensors: Any, options: dict[str, Any]) -> torch.Tensor:
            return functional.scaled_dot_product_attention(tensors[0], tensors[1], tensors[2], mask, **options)

        inputs["attention_mask"] = lazy_mask((2, 2 * LENGTH), mask.dtype, mask.device, build, attend)
        causal, with_prefix = self._logits(self._row.repeat(2, 1), **inputs).reshape(2, 2, LENGTH, -1)
        sees_prefix = not _is_close(with_prefix[0, 0], causal[0, 0]) and _is_close(with_prefix[1], causal[1])
        return sees_prefix and _is_close(causal, self._wanted.outputs)

    @torch.no_grad()
    def _positions(self) -> bool:
        self._note(counts_from_zero=takes_positions(self._model))
        return torch.equal(self._logits(self._ids, position_ids=torch.arange(LENGTH)[None]), self._logits(self._ids))

    @torch.no_grad()
    def _lm_head(self) -> bool:
        """Replaces the head's output by known values for the whole vocabulary, and reads the model's logits."""
        model = self._model
        lm_head = model.get_output_embeddings()
        ramp = torch.linspace(-100, 100, model.config.get_text_config().vocab_size)
        given = torch.stack([torch.full_like(ramp, SMALL_LOGIT), torch.full_like(ramp, HUGE_LOGIT), ramp])[None]
        norms = []

        def replace_output(_: nn.Module, args: Any, __: Any) -> torch.Tensor:
            norms.append(args[0].norm())
            return given.clone()

        with (
            model.base_model.register_forward_hook(lambda _, __, outputs: norms.append(outputs[0].norm())),
            lm_head.register_forward_hook(replace_output),
        ):
            logits = self._logits(self._ids[:1, :3])[0]
        before = float(norms[-1] / norms[0])
        after = float(logits[0, 0]) / SMALL_LOGIT
        cap = None if _is_close(logits[1], after * given[0, 1]) else float(logits[1, 0])
        self._note(lm_head=LmHead(before * after, cap))
        expected = after * ramp if cap is None else cap * torch.tanh(after * ramp / cap)
        return isinstance(lm_head, nn.Linear) and _is_close(logits[2], expected)

    def _packed_row(self) -> bool:
        self._note(separates_texts=True)
        return self._matches(self._logits(self._row, **model_inputs(self._model, PACKED)))

    def _trees(self) -> bool:
        self._note(takes_trees=self._found.obeys_masks)
        predicting = torch.arange(2 * LENGTH).view(2, -1)[:, :-1].flatten()
        hidden = compact_hidden_states(self._model, self._row, PACKED, predicting)
        if hidden is None:
            return False
        return self._matches(lm_head_loss(self._model, hidden, self._targets[:, 1:].flatten()))

    def _chunked_loss(self) -> bool:
        return self._matches(chunked_loss(self._model, self._targets, input_ids=self._ids, use_cache=False))

    def _stages(self) -> bool:
        """As with offloading, each block is a span, and a weight gets only the gradient of the span that holds it."""
        model = self._model
        prefix, count = find_blocks(model)
        block_of = block_of_each(model) | {"": 0}
        is_packed = self._found.separates_texts
        values = self._row if is_packed else self._ids
        shape = (*values.shape, model.config.get_text_config().hidden_size)
        options = model_inputs(model, PACKED if is_packed else None)
        stage = Stage(model, 0, count)
        spans = []
        for block in range(count):
            if block and values.shape != shape:
                return False  # peers exchange nothing but hidden states of this shape
            inputs = values.detach().requires_grad_(block > 0)
            values = stage(inputs, start=block, end=block + 1, **options)
            spans.append((inputs, values))
        logits = values.view(2, LENGTH, -1)
        gradient: torch.Tensor | None = torch.autograd.grad(_loss(logits, self._ids), values)[0]
        gradients: dict[str, torch.Tensor | None] = {}
        for block, (inputs, outputs) in reversed(list(enumerate(spans))):
            names = [name for name in self._weights if block_of[name] == block]
            leaves = [self._weights[name] for name in names] + [inputs] * (block > 0)
            found = torch.autograd.grad(outputs, leaves, gradient, allow_unused=True)
            gradients.update(zip(names, found, strict=False))
            gradient = found[-1]
        self._note(has_stages=True, scales_inputs=count > 1 and _scales_inputs(stage, prefix, torch.ones(shape)))
        return self._is_wanted(_Result(logits, [gradients[name] for name in self._weights]))

    @torch.no_grad()
    def _compact_tables(self) -> bool:
        for table in (self._model.get_input_embeddings(), self._model.get_output_embeddings()):
            make_compact(self._model, table)
            table.weight = nn.Parameter(in_bfloat16(table.weight), requires_grad=False)
        self._note(takes_compact_tables=True)
        logits = self._logits(self._ids)
        return logits.dtype == torch.float32 and _is_close(logits, self._wanted.outputs)

    @property
    def _targets(self) -> torch.Tensor:
        return self._ids % self._wanted.outputs.shape[-1]

    def _logits(self, ids: torch.Tensor, **inputs: Any) -> torch.Tensor:
        logits: torch.Tensor = self._model(input_ids=ids, use_cache=False, **inputs).logits
        return logits

    def _result(self, outputs: torch.Tensor) -> _Result:
        """`outputs`: the logits of both texts, or their mean loss."""
        loss = outputs
        if outputs.ndim:
            outputs = outputs.reshape(2, LENGTH, -1)
            loss = _loss(outputs, self._ids)
        return _Result(outputs.detach(), torch.autograd.grad(loss, list(self._weights.values()), allow_unused=True))

    def _matches(self, outputs: torch.Tensor) -> bool:
        return self._is_wanted(self._result(outputs))

    def _is_wanted(self, found: _Result) -> bool:
        logits, gradients = self._wanted
        if not _is_close(found.outputs, logits if found.outputs.ndim else _loss(logits, self._ids)):
            return False
        floor = SMALL_GRADIENT_SHARE * max(float(one.norm()) for one in gradients if one is not None)
        for weight, *pair in zip(self._weights.values(), found.gradients, gradients, strict=True):
            ours, theirs = (torch.zeros_like(weight) if one is None else one for one in pair)
            if not _is_close(ours, theirs, floor):
                return False
        return True


class _Padding(TorchFunctionMode):
    """Finds layers that pad a text to a chunk size that is not in the config, as those of linear attention do."""

    chunk_tokens = 1

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is functional.pad:
            sizes = zip(args[0].shape, result.shape, strict=True)
            padded = [new for old, new in sizes if old == LENGTH and new > 2 * LENGTH]
            self.chunk_tokens = max([self.chunk_tokens, *padded])
        return result


@contextlib.contextmanager
def _plain_torch() -> Iterator[None]:
    """The first question about a model may come from inference or from a training step."""
    with (
        torch.random.fork_rng(devices=[]),
        torch.inference_mode(False),
        torch.enable_grad(),
        torch.autocast("cpu", enabled=False),
    ):
        yield


def _texts(model: Any) -> torch.Tensor:
    """[2, LENGTH] token ids. One is the highest, which every table of tokens must have."""
    rows = embedding_rows(model)
    ids = (3 + torch.arange(2 * LENGTH).view(2, -1)) % rows
    ids[1, :SHARED_TOKENS] = ids[0, :SHARED_TOKENS]
    ids[0, SHARED_TOKENS] = rows - 1
    return ids


def _add_input_leaf(model: Any) -> torch.Tensor:
    """Add zeros to the embeddings. Their gradient replaces that of the table, which may be too large to have one."""
    embedding = model.get_input_embeddings()
    leaf = torch.zeros(embedding.weight.shape[1], requires_grad=True)
    embedding.register_forward_hook(lambda _, __, outputs: outputs + leaf.to(outputs.dtype))
    return leaf


@torch.no_grad()
def _scales_inputs(stage: Stage, prefix: str, hidden: torch.Tensor) -> bool:
    arrived = []

    def note(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        arrived.append(args[0] if args else kwargs["hidden_states"])

    with stage.model.get_submodule(f"{prefix}.1").register_forward_pre_hook(note, with_kwargs=True):
        stage(hidden, start=1, end=2)
    return not _is_close(arrived[0], hidden)


def _loss(logits: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten() % logits.shape[-1])


def _is_close(found: torch.Tensor, wanted: torch.Tensor, floor: float = 0.0) -> bool:
    """False if a value is not finite."""
    if found.shape != wanted.shape:
        return False
    size = max(float(wanted.detach().norm()), floor)
    return float((found - wanted).detach().norm()) <= TOLERANCE * size < torch.inf


def _check_finite(tensors: Sequence[torch.Tensor | None]) -> None:
    if not all(one is None or one.isfinite().all() for one in tensors):
        raise FloatingPointError("its logits or gradients are not finite")


def _describe(error: Exception) -> str:
    return f"a trial step failed with {type(error).__name__}: {one_line(error)}"


def _cannot_train(config: PreTrainedConfig, why: str, *, how: str = "") -> ConfigError:
    return ConfigError(
        f"this {config.model_type} model cannot be trained{how}",
        why=why,
        do="check the model's config, or choose a family from docs/reference/model-families.md",
    )
