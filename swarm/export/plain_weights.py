"""Streams the weights of a model without adapters, tensor by tensor, into a Hugging Face folder.

At most the tensors of one block are in memory at a time: transformers stores some families in another layout than it
computes with, and converts the tensors of a block together. Trained weights that it stores as they are pass in slices.
"""

import copy
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.errors import ConfigError
from swarm.export.shard_writer import ShardWriter
from swarm.model.base.tables import table_names
from swarm.model.fragments import find_blocks
from swarm.model.support.extras import Extras
from swarm.model.tensors import has_equal_lm_head
from swarm.model.weights.weight_slices import ReadValues, read_slices

NO_EXTRAS = Extras()


class PlainWeights(NamedTuple):
    model: PreTrainedModel
    """The model gives the config, names and shapes. It may be on the meta device"""
    tensors: Iterable[tuple[str, torch.Tensor]]
    """Its state dict entries on the CPU, with those of a block adjacent; can be iterated only once"""
    is_tied: bool
    """Whether the head equals the embedding, and the family can store one tensor for both"""
    read: ReadValues | None = None
    """Gives the values of the trained parameters, in place of those in `tensors`"""

    @classmethod
    def of(cls, model: PreTrainedModel) -> PlainWeights:
        return cls(model, model.state_dict().items(), has_equal_lm_head(model))

    @classmethod
    def in_slices(cls, model: PreTrainedModel, read: ReadValues) -> PlainWeights:
        """Describe a model's plain weights, which `read` supplies in slices. `model` needs values only for the tensors
        that are not trained."""
        names = table_names(model)
        is_tied = False
        if names is not None and model._tied_weights_keys:
            embedding, lm_head = map(model.get_parameter, names)
            is_tied = embedding.shape == lm_head.shape and all(
                torch.equal(values, read(names[1], start, start + len(values)))
                for start, values in read_slices(read, names[0], embedding.numel())
            )
        return cls(model, model.state_dict().items(), is_tied, read)

    @property
    def num_parameters(self) -> int:
        lm_head = self._tied_lm_head()
        return sum(parameter.numel() for name, parameter in self.model.named_parameters() if name != lm_head)

    def write(self, folder: Path, *, dtype: torch.dtype, max_shard_bytes: int, extras: Extras = NO_EXTRAS) -> None:
        """Write the weights, config.json and generation_config.json, as `save_pretrained` does. `extras`: the towers of
        a multimodal checkpoint, which are copied. Raises OSError, and ConfigError if a value is too large for `dtype`.
        """
        model: Any = self.model
        layout = self._layout(dtype)
        towers = {name: tensor.to("meta") for name, tensor in extras.tensors()}
        in_files = extras.as_stored(model, layout)
        writer = ShardWriter(folder, in_files | towers, max_shard_bytes=max_shard_bytes)
        unconverted = {like: key for key, like in in_files.items()}
        for name in self._read_names():
            if name in layout and layout[name] in unconverted:
                like = layout.pop(name)
                writer.write_slices(unconverted[like], self._slices(name, like))
        for block in self._blocks(layout):
            writer.write(extras.as_stored(model, block).items())
            block.clear()
        writer.write(extras.tensors())
        writer.finish()
        config = copy.deepcopy(model.config)
        config.architectures = [type(model).__name__]
        for part in (config, config.get_text_config()):  # transformers 4 reads the inner keys, and version 5 the outer
            part.dtype = dtype
            part.tie_word_embeddings = self.is_tied
        config.save_pretrained(folder)
        values = extras.config(json.loads((folder / "config.json").read_bytes()))
        (folder / "config.json").write_text(json.dumps(values, indent=2, sort_keys=True) + "\n", encoding="utf-8")
        if model.can_generate():
            model.generation_config.save_pretrained(folder)

    def _read_names(self) -> list[str]:
        return [name for name, one in self.model.named_parameters() if self.read is not None and one.requires_grad]

    def _slices(self, name: str, like: torch.Tensor) -> Iterator[torch.Tensor]:
        assert self.read is not None
        return (_converted(name, values, like.dtype) for _, values in read_slices(self.read, name, like.numel()))

    def _tied_lm_head(self) -> str | None:
        names = table_names(self.model)
        return names[1] if names is not None and self.is_tied else None

    def _layout(self, dtype: torch.dtype) -> dict[str, torch.Tensor]:
        """The tensors to store, on the meta device, each under its first name. Buffers keep their type, and so do the
        parameters that the family needs in fp32."""
        model: Any = self.model
        precise = [*(model._keep_in_fp32_modules_strict or ())]
        precise += (model._keep_in_fp32_modules or ()) if dtype == torch.float16 else ()
        left_out = {*(model._keys_to_ignore_on_save or ()), self._tied_lm_head()}
        layout, seen = {}, set()
        for name, tensor in model.state_dict(keep_vars=True).items():
            if name not in left_out and tensor not in seen:
                seen.add(tensor)
                is_weight = isinstance(tensor, nn.Parameter) and tensor.is_floating_point()
                is_cast = is_weight and not any(re.search(pattern, name) for pattern in precise)
                layout[name] = torch.empty(tensor.shape, dtype=dtype if is_cast else tensor.dtype, device="meta")
        return layout

    def _blocks(self, layout: dict[str, torch.Tensor]) -> Iterator[dict[str, torch.Tensor]]:
        """The tensors of `layout` in their types: those of a block together, the others one by one."""
        in_block = re.compile(re.escape(find_blocks(self.model)[0]) + r"\.\d+\.")
        waiting = dict(layout)  # several fragments may hold a tensor from outside the blocks
        read_names = set(self._read_names())

        def convert(name: str, tensor: torch.Tensor) -> torch.Tensor:
            like = waiting.pop(name)
            if name in read_names:
                return torch.cat([*self._slices(name, like)]).view(like.shape)
            return _converted(name, tensor, like.dtype)

        converted = ((name, convert(name, tensor)) for name, tensor in self.tensors if name in waiting)
        for _, group in itertools.groupby(converted, lambda pair: (in_block.match(pair[0]) or pair)[0]):
            yield dict(group)


def _converted(name: str, tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    tensor = tensor.detach()
    if dtype == torch.float16 and tensor.numel() and max(tensor.max(), -tensor.min()) > torch.finfo(dtype).max:
        raise ConfigError(
            "the model cannot be exported in fp16",
            why=f"{name} has values that are too large for it",
            do="add --dtype bf16 or --dtype fp32",
        )
    return tensor.to(dtype)
