"""Splits a model into fragments: groups of tensors that are placed, averaged, hashed and downloaded together.

A fragment is one or more consecutive blocks; the first also holds what comes before the blocks (embeddings), the last
what comes after (final norm, head). Cuts depend on the architecture alone, so all peers of a run make the same ones.
Works on names and shapes: a model on the meta device can be cut as well.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.specs import FragmentSpec as FragmentSpec
from swarm.model.specs import TensorSpec as TensorSpec

AFTER_BLOCKS = ("final", "out")
"""Words in the names of modules that are created before the blocks but run after them (OPT: final_layer_norm)."""
SMALL_BASE_VALUES = 800_000_000
"""A base up to this size has so few fragments that stages cannot even out their work by holding more or fewer"""
GROUP_VALUES = 2**24
ANSWER_SHARE = 0.5
"""Assumed share of targets among the tokens of chats and tasks. The LM head computes only these"""


def fragments_of(run: RunConfig, model: PreTrainedModel) -> tuple[FragmentSpec, ...]:
    """The fragments of the run's model, which are the same at all peers. Raises ConfigError as `cut` does."""
    is_small_base = 0 < sum(frozen_counts(model).values()) <= SMALL_BASE_VALUES
    by_work = is_small_base and run.cuts == "work"
    return cut(model, run.fragments, fine_embeddings=run.averaging.fine_embeddings, by_work=by_work)


def cut(
    model: PreTrainedModel, num_fragments: int, *, fine_embeddings: bool = True, by_work: bool = False
) -> tuple[FragmentSpec, ...]:
    """The fragments of a model, with about equal numbers of parameters. Each trainable parameter is in exactly one.

    A frozen base (`lora.py`) counts as well, since it takes most of the memory. With `by_work`, the
    fragments have about equal arithmetic instead, to which an embedding adds nothing.
    Raises ConfigError if there are more fragments than blocks, or if no blocks can be found.
    """
    prefix, num_blocks = find_blocks(model)
    if num_fragments > num_blocks:
        raise ConfigError(
            f"cannot split the model into {num_fragments} fragments",
            why=f"it has {num_blocks} blocks, and a fragment holds at least one",
            do=f"set fragments to {num_blocks} or fewer in the run config",
        )
    block_of = block_of_each(model)
    sizes = [0] * num_blocks
    parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
    frozen = frozen_counts(model)
    for name, count in [*((name, p.numel()) for name, p in parameters.items()), *frozen.items()]:
        if name.startswith(f"{prefix}.") or not by_work:
            sizes[block_of[name]] += count
    if by_work:
        config = model.config.get_text_config()
        sizes[-1] += int(ANSWER_SHARE * config.vocab_size * config.hidden_size)
    if frozen and (empty := set(range(num_blocks)) - {block_of[name] for name in parameters}):
        raise ConfigError(
            f"block {min(empty)} has nothing to train",
            why="none of model.lora.targets is in it",
            do="name layers that all blocks have, or leave out model.lora.targets",
        )
    embeddings = _embedding_names(model) if fine_embeddings else set()
    lm_head = _weight_and_bias_names(model, model.get_output_embeddings())  # type: ignore[no-untyped-call]
    by_token = lm_head | _weight_and_bias_names(model, model.get_input_embeddings())
    fragments = []
    for index, (start, end) in enumerate(balance(sizes, num_fragments)):
        names = sorted(name for name in parameters if start <= block_of[name] < end)
        tensors = tuple(
            TensorSpec(
                name,
                tuple(parameters[name].shape),
                needs_more_bits=parameters[name].ndim < 2 or name in embeddings,
                is_hidden_matrix=parameters[name].ndim == 2 and name.startswith(f"{prefix}."),
                is_by_token=name in by_token,
                is_lm_head=name in lm_head,
                block=block_of[name],
            )
            for name in names
        )
        fragments.append(FragmentSpec(index, (start, end), tensors))
    return tuple(fragments)


def small_groups(model: PreTrainedModel, fragments: Iterable[FragmentSpec]) -> list[list[FragmentSpec]]:
    """The fragments in runs of consecutive ones that are small together, or else alone. Building any part takes a
    skeleton of the whole model, so building each of many small fragments by itself would take quadratic time."""
    block_of = block_of_each(model)
    sizes = Counter[int]()
    for name, count in ({name: one.numel() for name, one in model.named_parameters()} | frozen_counts(model)).items():
        sizes[block_of[name]] += count
    groups: list[list[FragmentSpec]] = []
    for fragment in fragments:
        follows = bool(groups) and groups[-1][-1].index + 1 == fragment.index
        if follows and sum(sizes[i] for i in range(groups[-1][0].blocks[0], fragment.blocks[1])) <= GROUP_VALUES:
            groups[-1].append(fragment)
        else:
            groups.append([fragment])
    return groups


def find_blocks(model: PreTrainedModel) -> tuple[str, int]:
    """(name of the block list, number of blocks), such as ("transformer.h", 28). Raises ConfigError without one."""
    wanted = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    found = list(_block_lists(model, wanted))
    if found:  # a vision tower can have as many layers as the language model
        return next((name for name in found if "language_model" in name), found[0]), int(wanted or 0)
    raise ConfigError(
        f"cannot find the blocks of this {model.config.model_type} model",
        why=f"it has no list of {wanted} layers",
        do="use a model with a stack of identical layers, such as gptj, gpt_neox or llama",
    )


def _block_lists(parent: nn.Module, length: int | None) -> Iterator[str]:
    """The names of the outermost lists of this length that have parameters."""
    for name, module in parent.named_children():
        if isinstance(module, nn.ModuleList) and len(module) == length and any(True for _ in module.parameters()):
            yield name
        else:
            yield from (f"{name}.{inner}" for inner in _block_lists(module, length))


def embedding_rows(model: PreTrainedModel) -> int:
    """Rows of the model's input embedding. The tokenizer may not use all of them."""
    weight = model.get_input_embeddings().weight
    assert isinstance(weight, torch.Tensor)
    return weight.shape[0]


def balance(sizes: Sequence[int], num_parts: int) -> list[tuple[int, int]]:
    """Cut `sizes` into `num_parts` consecutive, non-empty parts [start, end) whose largest sum is as small as possible.

    Among those cuts, the one with the smallest sum of squares: 10 equal sizes in 4 parts are 3 3 2 2 in some order and
    not 3 3 3 1. Sizes must not be negative; 1 <= num_parts <= len(sizes).
    """
    count = len(sizes)
    if not 1 <= num_parts <= count or min(sizes) < 0:
        raise ValueError(f"cannot cut {count} sizes into {num_parts} parts")
    sums = [0, *accumulate(sizes)]
    limit = bisect_left(range(sums[-1] + 1), True, lo=max(sizes), key=lambda largest: _fits(sums, num_parts, largest))
    # best[i]: (sum of squares, start of the last part) of the first i sizes, for the parts so far
    history: list[list[tuple[int, int] | None]] = [[(0, 0)] + [None] * count]
    for _ in range(num_parts):
        best: list[tuple[int, int] | None] = [None] * (count + 1)
        for end in range(1, count + 1):
            for start in range(end - 1, -1, -1):
                part = sums[end] - sums[start]
                if part > limit:
                    break
                before = history[-1][start]
                if before is not None:
                    candidate = (before[0] + part * part, start)
                    current = best[end]
                    best[end] = candidate if current is None else min(current, candidate)
        history.append(best)
    parts, end = [], count
    for row in reversed(history[1:]):
        choice = row[end]
        assert choice is not None
        parts.append((choice[1], end))
        end = choice[1]
    return parts[::-1]


def _fits(sums: list[int], num_parts: int, largest: int) -> bool:
    """Whether the sizes fit into at most `num_parts` parts, each with a sum of at most `largest`."""
    parts, start = 0, 0
    for end in range(1, len(sums)):
        if sums[end] - sums[start] > largest:
            parts, start = parts + 1, end - 1
    return parts + 1 <= num_parts


def frozen_counts(model: nn.Module) -> dict[str, int]:
    """Number of values in each matrix and parameter of a frozen base, by name; empty if the whole model is trained."""
    matrices = {
        f"{name}.base": module.num_frozen for name, module in model.named_modules() if hasattr(module, "num_frozen")
    }
    if not matrices:
        return {}
    return matrices | {name: p.numel() for name, p in model.named_parameters() if not p.requires_grad}


def block_of_each(model: PreTrainedModel) -> dict[str, int]:
    """Number of the block to which each parameter, and each buffer of a block, belongs. Parameters before the blocks
    belong to the first, those after them to the last.

    Hugging Face models create their modules in the order in which they run, with the exceptions in AFTER_BLOCKS.
    """
    prefix, num_blocks = find_blocks(model)
    buffers = model.named_buffers(remove_duplicate=False)
    inside = [name for name, _ in buffers if name.startswith(prefix + ".")]
    blocks = {name: int(name[len(prefix) + 1 :].split(".", 1)[0]) for name in inside}
    seen_blocks = False
    for name, _ in model.named_parameters(remove_duplicate=False):
        if name.startswith(prefix + "."):
            blocks[name] = int(name[len(prefix) + 1 :].split(".", 1)[0])
            seen_blocks = True
        else:
            blocks[name] = num_blocks - 1 if runs_after(name, seen_blocks=seen_blocks) else 0
    return blocks


def runs_after(name: str, *, seen_blocks: bool) -> bool:
    """Whether a module outside the blocks runs after them. `seen_blocks`: it was created after them."""
    words = {word for part in name.split(".") for word in part.split("_")}
    return seen_blocks or not words.isdisjoint(AFTER_BLOCKS)


def _weight_and_bias_names(model: PreTrainedModel, layer: nn.Module) -> set[str]:
    return {
        f"{prefix}.{name}"
        for prefix, module in model.named_modules()
        if module is layer
        for name, _ in module.named_parameters(recurse=False)
        if name in ("weight", "bias")
    }


def _embedding_names(model: PreTrainedModel) -> set[str]:
    """Parameters of embedding tables. A row is trained by few tokens, so its update is small compared with the rows
    that share its quantization scale, and 4 bits would lose it."""
    lm_head = model.get_output_embeddings()  # type: ignore[no-untyped-call]
    return {
        f"{prefix}.{name}"
        for prefix, module in model.named_modules()
        if isinstance(module, nn.Embedding) and module is not lm_head
        for name, _ in module.named_parameters(recurse=False)
    }
