"""The whole text of a run in memory."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import DataConfig
from swarm.config.data import ConcatenatedSource
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.concatenated_stream import join_tokens, read_split, tokenize_parts
from swarm.data.stream.row_source import SampleSource
from swarm.errors import ConfigError

if TYPE_CHECKING:
    from datasets import Dataset


def load_documents(
    data: DataConfig | None, *, cache: Path | None = None, files: LocalFiles | None = None
) -> tuple[Dataset, Dataset]:
    """(train, held_out) in memory, with the columns `name` and `text`. Documents are held out by their names.
    Raises the errors of `read_split`."""
    from datasets import Dataset, Features, Value

    if data is None:
        raise ConfigError("this run has `sources` instead of `data`", do="use a run with `data` here")
    sides: tuple[list[list[str]], list[list[str]]] = ([], [])
    samples = SampleSource("data", ConcatenatedSource(**vars(data) | {"held_out_by": "name"}), cache=cache, files=files)
    for sample, is_held_out, is_first in read_split(samples):
        if is_first:
            sides[is_held_out].append([sample.name])
        sides[is_held_out][-1].append(sample.text)
    # large_string: a column of more than 2 GB does not fit Arrow's 32-bit offsets
    features = Features({"name": Value("string"), "text": Value("large_string")})
    train, held_out = (
        Dataset.from_dict(
            {"name": [name for name, *_ in side], "text": ["".join(parts) for _, *parts in side]}, features=features
        )
        for side in sides
    )
    return train, held_out


def tokenize_documents(documents: Iterable[Mapping[str, str]], tokenizer: PreTrainedTokenizerBase) -> torch.Tensor:
    """All of `documents` as one tensor of token ids [tokens], the end-of-text token after each; uint16 or int32."""
    return join_tokens(tokenize_parts(((row["text"], True) for row in documents), tokenizer))
