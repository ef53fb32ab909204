"""The samples of data sets on the Hugging Face hub: downloaded, or streamed.

`datasets` 4 and later does not run loading scripts. Data sets that have one are read from the parquet files that the
hub makes of them (revision refs/convert/parquet). `REPLACED` has advice for the data sets that GPT-JT was trained on.

The library also loads folders, addresses and formats by name ("json", with any files). A data set's card may name any
files, too. A malicious run could thus read local files, or hosts that only this machine can reach.
"""

import contextlib
import os
import re
import threading
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from gzip import BadGzipFile
from pathlib import Path
from typing import Any

from datasets import Dataset, DatasetBuilder, IterableDataset, config, load_dataset_builder
from datasets.exceptions import DatasetGenerationError, DatasetNotFoundError
from datasets.packaged_modules import _PACKAGED_DATASETS_MODULES
from datasets.packaged_modules.parquet.parquet import ParquetConfig
from datasets.utils import tqdm

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.file_rows import Pick, Row
from swarm.data.files.named_splits import split_named
from swarm.data.files.text_cache import stamp_of
from swarm.data.sources.row_reader import RowReader
from swarm.data.text.cell_values import Note, without_nulls
from swarm.data.text.row_formats import is_scored_task
from swarm.errors import ConfigError, NetworkError, one_line
from swarm.host.hub.hub_answer import LOG_IN, HubAnswer, find_hub_answer
from swarm.host.hub.hub_client import install_hub_client
from swarm.host.remote_paths import leaves_folder, may_look_up
from swarm.units import is_path, printable

PARQUET = "refs/convert/parquet"
PILE = "hub: EleutherAI/the_pile_deduplicated (parquet), or monology/pile-uncopyrighted (jsonl.zst)"
REPLACED = {
    "the_pile": PILE,
    "eleutherai/the_pile": PILE,
    "eleutherai/pile": PILE,
    "bigscience/p3": "files: ['*/train-*.parquet', '*/train/*.parquet'] for all of its tasks, or one subset",
    "muennighoff/p3": "its split train is one zip of 16.5 GB, which cannot be streamed: unpack it and name `files`",
    "muennighoff/natural-instructions": f"it loads as it is; or revision: {PARQUET}",
    "allenai/natural-instructions": "it is a repository of GitHub: clone it and name its folder in `files`",
    "kaist-ai/cot-collection": f"revision: {PARQUET}",
    "open-orca/flan": "its chains of thought: files: [cot_fsopt_data/*, cot_zsopt_data/*], format: cot",
    "ought/raft": f"revision: {PARQUET} and a subset",
}
"""Maps a lower-case hub id to advice for the run file."""
MAX_TRIED = 4
"""Number of bad parts after which a data set counts as bad. All parts have the same columns, and each is a download."""
DAMAGE = (ValueError, BadGzipFile, zlib.error, FileNotFoundError)
"""The errors of parsers and archives for a damaged file. Other errors, such as those of sockets, may be temporary."""

install_hub_client()
# For the default lock, Python starts a process that warns of a leaked semaphore whenever a peer is killed or pauses.
tqdm.set_lock(threading.RLock())


class MissingSubset(ConfigError):
    """A source names no subset of a data set that needs one, or an unknown one."""

    subsets: list[str]


def open_rows(source: SourceConfig, cache: Path | None) -> list[Iterator[dict[str, Any]] | Any]:
    """The rows of a data set, in parts that can be iterated more than once: one part if it is downloaded, one for each
    of its files if it is streamed, or if one of them is damaged. The order is the same on every machine.

    A subset of the revision `PARQUET` is a folder with a folder for each split. The library finds only one of them by
    itself, which is called default.

    Raises ConfigError if there is no such data set, subset or split, if it has a loading script, or if it names files
    that are not on the hub; NetworkError if the hub cannot be reached.
    """
    with opened(source, cache) as builder:
        if source.streaming:
            if isinstance(builder.config, ParquetConfig):
                _read_wanted_columns(builder, source)
            found = builder.as_streaming_dataset(split=source.split)
        else:
            try:
                builder.download_and_prepare()
                found = builder.as_dataset(split=source.split)
            except DatasetGenerationError:  # one file is damaged: the others can be read by themselves
                found = builder.as_streaming_dataset(split=source.split)
    if isinstance(found, IterableDataset):
        return [found.shard(num_shards=found.num_shards, index=index) for index in range(found.num_shards)]
    return [found]


def validation_split(source: SourceConfig, cache: Path | None) -> str | None:
    """The name of the data set's validation split, if it has one. Raises the errors of `open_rows`."""
    with opened(source, cache) as builder:
        names = builder.config.data_files or builder.info.splits or ()  # offline, only the latter are known
    return min((str(name) for name in names if split_named(name) == "validation"), default=None)


@contextlib.contextmanager
def opened(source: SourceConfig, cache: Path | None) -> Iterator[DatasetBuilder]:
    """Open a data set's builder, and explain the library's errors while it is used."""
    hub = str(source.hub)
    subset = source.subset
    files: list[str] | dict[str, str] | None = source.files or None
    if source.revision == PARQUET and subset is not None and not files:
        files = converted_files(subset, source.split)
        subset = None
    try:
        folder = None if cache is None else str(cache)
        revision = source.commit or source.revision
        builder = load_dataset_builder(hub, subset, revision=revision, data_files=files, cache_dir=folder)
        if not is_local(hub):
            _check_files(hub, builder)
        yield builder
    except (DatasetNotFoundError, ValueError, RuntimeError, NotImplementedError) as error:
        raise _refused(source, error) from None
    except (OSError, EOFError) as error:
        answer = find_hub_answer(error) or HubAnswer(one_line(error), "check the internet connection", may_pass=True)
        raise answer.error(f"cannot load the data set {hub!r} from the hub") from None


def converted_files(subset: str, split: str) -> dict[str, str]:
    """The files of a subset in the revision `PARQUET`, as the library wants them. `split` may name some of its rows, as
    "train[:10%]" does."""
    name = split.partition("[")[0]
    return {name: f"{subset}/{name}/*.parquet"}


def _read_wanted_columns(builder: DatasetBuilder, source: SourceConfig) -> None:
    """Leave out the other columns, which may differ from file to file, as in P3. The library would abort the stream."""
    if source.format == "p3":
        for files in builder.config.data_files.values():
            files[:] = [name for name in files if not is_scored_task(name)] or files
    fields = builder.as_streaming_dataset(split=source.split).column_names or []
    builder.config.columns = RowReader(source, lambda pick: ()).pick(fields, f"data set {source.hub}")


def check_leads_to_hub(source: SourceConfig) -> None:
    """Check that a source on the hub stays on the hub. Raises ConfigError if a source with `hub` would read anything
    but a data set of the hub."""
    outside = [name for name in source.files if leaves_folder(name) or "::" in name or "://" in name]
    if is_path(str(source.hub)) or leaves_folder(str(source.hub)) or is_local(str(source.hub)) or outside:
        raise ConfigError(
            f"the data set {printable(str(source.hub))!r} of this run is not on the hub",
            why=f"it leads to {printable(outside[0]) if outside else 'files of this machine'}, and the run comes from "
            "the network",
            do="join another run; if the hub has a data set of this name, start the peer in a folder without one",
        )


def is_local(hub: str) -> bool:
    """Whether the library would take this name for a format or a folder instead of a data set on the hub."""
    return hub in _PACKAGED_DATASETS_MODULES or (may_look_up(hub) and os.path.exists(hub))


def _check_files(hub: str, builder: DatasetBuilder) -> None:
    """Raises ConfigError if the card of a data set names files that are not on the hub."""
    for names in (builder.config.data_files or {}).values():
        for name in names:
            # Requests for a model's files have the user's login, even in another person's run.
            is_data = name.startswith(("hf://datasets/", f"{config.HF_ENDPOINT}/datasets/")) and "/../" not in name
            if "::" in name or not is_data:
                raise ConfigError(
                    f"the data set {hub!r} names files that are not on the hub",
                    why=f"it asks for {printable(name)}",
                    do="use another data set",
                )


def _refused(source: SourceConfig, error: Exception) -> ConfigError:
    if listed := re.search(r"(?:available configs|not found\. Available): \[(.*?)\]", str(error)):
        missing = MissingSubset(
            f"cannot load the data set {source.hub!r} from the hub",
            why=f"its subsets are {printable(listed[1])}",
            do=f"set subset to one of them; for one that needs a loading script try revision: {PARQUET}",
        )
        missing.subsets = re.findall("'(.*?)'", listed[1])
        return missing
    advice = REPLACED.get(str(source.hub).lower())
    general = "check hub, subset, split and revision; for data sets with a loading script try revision: " + PARQUET
    if isinstance(error, DatasetNotFoundError):
        general = f"check hub and revision; if it is gated or private, {LOG_IN}"
    return ConfigError(
        f"cannot load the data set {source.hub!r} from the hub",
        why=one_line(error),
        do=f"{general}. For this one: {advice}" if advice else general,
    )


def find_parts(
    source: SourceConfig, cache: Path | None
) -> list[tuple[str, str, Callable[[Note], Iterator[Sample | ConfigError]]]]:
    """(name, stamp, samples) of each part of the data set. Raises the errors of `hub.open_rows`."""
    parts = open_rows(source, cache)
    names = part_names(source, len(parts))
    return [
        (name, _stamp(part), partial(_read_part, part, source, name)) for name, part in zip(names, parts, strict=True)
    ]


def part_names(source: SourceConfig, count: int) -> list[str]:
    prefix = "/".join(part for part in (source.hub, source.subset, source.split) if part)
    return [prefix if count == 1 else f"{prefix}/{number}" for number in range(count)]


def _stamp(part: Any) -> str:
    """A string that changes with the content; empty for a part that is not on disk."""
    files = part.cache_files if isinstance(part, Dataset) else []
    return "/".join(stamp_of(Path(file["filename"])) for file in files)


def _read_part(part: Any, source: SourceConfig, name: str, note: Note) -> Iterator[Sample | ConfigError]:
    """Raises ConfigError if a part is damaged or has other columns, and NetworkError if the download is interrupted."""

    def rows(pick: Pick) -> Iterator[Row]:
        table = part
        is_picked = isinstance(part, Dataset)
        if is_picked:  # on disk: other columns, which may be long, need not be read
            table = part.select_columns(list(pick(part.column_names, f"data set {name}")))
        for number, row in enumerate(table):
            if not is_picked:
                pick(list(row), f"data set {name}")
            is_picked = True
            yield f"data set {name}, row {number}", number, without_nulls(row)

    reader = RowReader(source, rows)
    try:
        yield from reader.samples(rows(reader.pick), name, note)
    except ConfigError:
        raise
    except Exception as error:  # sockets and their libraries each raise errors of their own
        what = f"the data set {name!r} could not be read to its end"
        if (answer := find_hub_answer(error)) is not None:
            raise answer.error(what) from None
        if isinstance(error, DAMAGE):
            why = one_line(error)
            raise ConfigError(f"{name} is damaged", why=why, do="report it to the data set's authors") from None
        raise NetworkError(what, why=one_line(error)) from None
