"""A file or folder that the user gives to `swarm evaluate`: whether it is the run's text, and else all of its rows."""

import contextlib
import filecmp
import glob
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from itertools import chain, islice
from pathlib import Path

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import ModelConfig, RunConfig, SourceConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.base.batch import Batch
from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.examples.few_shot import SampleGroup, render_prompt_and_answer
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.found_format import holds_pairs, with_found_formats
from swarm.data.sources.held_out_split import content_key
from swarm.data.sources.shards import find_eval_shards, find_paths
from swarm.data.stream.concatenated_stream import join_tokens, tokenize_parts
from swarm.data.stream.row_source import SampleSource
from swarm.errors import ConfigError, SwarmError
from swarm.evaluation.accepted_answers import rows_with_lists, with_accepted_answers
from swarm.evaluation.dataset import Row
from swarm.launch.chosen_text import choose_text

OPENING_CHARS = 2_000
MAX_SEARCHED_ROWS = 200_000
"""The most rows of each training source that are searched for copies of the given rows"""
_MARKS_OF_WORDING = ("shown_text", "data_values")


@dataclass(frozen=True)
class GivenText:
    name: str
    samples: list[Sample]
    source: SourceConfig

    def rows(self) -> list[Row]:
        """The chats, pairs, prompts and tasks."""
        rng = seeded_rng("given tasks")
        rows = []
        for sample in self.samples:
            if sample.kind == "chat":
                rows.append(json.loads(sample.text))
            elif sample.prompt:
                prompt, answer = render_prompt_and_answer(SampleGroup((sample,), ()), rng)
                rows.append({"prompt": prompt, "completion": answer, "sample": sample.name})
        listed = rows_with_lists(replace(self.source, eval_files=self.source.files), None)
        return with_accepted_answers(rows, chain(rows, listed))

    def windows(self, tokenizer: PreTrainedTokenizerBase, length: int) -> list[Batch]:
        """The plain text, in sequences of up to `length` tokens."""
        texts = [sample for sample in self.samples if not sample.prompt]
        if not texts:
            return []
        parts = ((one.text, not index or one.name != texts[index - 1].name) for index, one in enumerate(texts))
        tokens = join_tokens(tokenize_parts(parts, tokenizer, self.source))
        return [Batch(window.long()[None]) for window in torch.split(tokens, length) if len(window) > 1]

    def count_trained(self, run: RunConfig, files: LocalFiles) -> int:
        """The rows whose prompt or text the run has trained on, as far as its files are on this machine."""
        local = _local_files(files)
        if local is None:
            return 0
        trained: set[bytes] = set()
        for name, source in run.named_sources().items():
            if source.files and source.hub is None:
                with contextlib.suppress(SwarmError):
                    found = islice(SampleSource(name, source, files=local).split(), MAX_SEARCHED_ROWS)
                    trained |= {_opening_key(one.sample) for one in found if not one.is_held_out}
        return sum(_opening_key(sample) in trained for sample in self.samples)


def _opening_key(sample: Sample) -> bytes:
    """A long document is trained on in pieces, so only its beginning is compared."""
    return content_key(sample if sample.prompt else sample._replace(text=sample.text[:OPENING_CHARS]))


def is_run_text(run: RunConfig, files: LocalFiles, data: str) -> bool:
    """Whether `data` has the files that the run trained on, or copies of them. If the run's own `files` are not on this
    machine, the names decide."""
    path = Path(data).expanduser().resolve()
    own = _training_paths(run, _local_files(files))
    if not path.exists():
        return False
    if any(one.resolve().is_relative_to(path) for one in own):
        return True
    given = [path] if path.is_file() else _training_paths(run, FilesBelow(run, path))
    if own:
        by_size = {one.stat().st_size: one for one in own}
        return any(filecmp.cmp(one, by_size[size], False) for one in given if (size := one.stat().st_size) in by_size)
    if path.is_file():
        return any(path.name == Path(name).name for one in run.named_sources().values() for name in one.files)
    return bool(given) or path == Path(path.anchor)


def _local_files(files: LocalFiles) -> LocalFiles | None:
    return files.local if isinstance(files, SharedFiles) else files


def _training_paths(run: RunConfig, files: LocalFiles | None) -> list[Path]:
    paths = []
    for source in run.named_sources().values():
        if files is not None and source.files and source.hub is None:
            with contextlib.suppress(ConfigError):
                paths += [path for _, path in find_paths(source, files)]
    return paths


def read_given_text(
    data: str,
    run: RunConfig | None,
    *,
    prompt_field: str | None = None,
    text_field: str | None = None,
    encoding: str = "",
    is_for_reward: bool = False,
    warn: Callable[[str], None] = lambda text: None,
) -> GivenText:
    """Read all rows of `data`, like those of the model's run if they have the same columns. `is_for_reward`: as in a
    run with rewards, whose rows need no answer. Raises SwarmError."""
    if not (Path(data).expanduser().exists() or glob.has_magic(data)):
        raise ConfigError(f"there is no file or folder {data}", do="check the path")
    text = choose_text(data)
    named = prompt_field is not None or text_field is not None
    own_sources = [] if run is None else list(run.named_sources().values())
    encoding = encoding or next((own.encoding for own in own_sources if own.encoding), "")
    plain = SourceConfig(
        format="text" if prompt_field is None else "chat",
        files=[text.pattern],
        prompt_field=prompt_field,
        text_field=text_field or SourceConfig.text_field,
        encoding=encoding,
        # a model that has learned 0.15 for a cell is not asked for 15%
        ignored_marks=[mark for mark in _MARKS_OF_WORDING if any(mark in own.ignored_marks for own in own_sources)],
    )
    model = ModelConfig(source="any/model")
    (found,) = with_found_formats(RunConfig("given", model, sources={"given": plain})).sources.values()
    sources = [replace(found, format="pairs") if found.format == "chat" and not named and holds_pairs(found) else found]
    for own in own_sources:
        is_alike = own.format in CHAT_FORMATS and found.format == "chat"
        sources[-1] = replace(sources[-1], system_prompt=own.system_prompt) if is_alike else sources[-1]
        has_own_columns = own.columns or own.prompt_field or own.text_field != "text" or own.format == "prompts"
        if has_own_columns and not named:
            local = {"files": [text.pattern], "hub": None, "stdlib": False, "streaming": False, "encoding": encoding}
            sources.insert(0, SourceConfig(**{**asdict(own), **local}))
    if is_for_reward:
        asked = [*sources[:-1], replace(sources[-1], text_field=plain.text_field)]  # a lone column is the prompt
        sources = [replace(one, format="prompts") for one in asked if one.format in ("text", "chat")] + sources
    for source in sources[:-1]:
        with contextlib.suppress(ConfigError):
            return GivenText(Path(text.pattern).name, _read_all(source, warn), source)
    return GivenText(Path(text.pattern).name, _read_all(sources[-1], warn), sources[-1])


def _read_all(source: SourceConfig, warn: Callable[[str], None]) -> list[Sample]:
    """As validation files, since training leaves out files that are named like a test split."""
    warnings: list[str] = []
    shards = find_eval_shards(replace(source, eval_files=source.files), warn=warnings.append) or []
    samples = [sample for shard in shards for sample in shard.samples() if sample.text]
    if not samples:
        raise ConfigError(
            f"no row of {source.files[0]} can be scored",
            why="; ".join(warnings[:2]) or "it has no text",
            do="name its columns with --prompt-field and --text-field",
        )
    for warning in dict.fromkeys(warnings):
        warn(warning.removeprefix("validation: "))
    return samples
