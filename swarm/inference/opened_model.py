"""Opens the model that a user names on the command line of `swarm evaluate`, `chat` or `serve`."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from transformers import PreTrainedModel, PreTrainedTokenizerBase

from swarm.checkpoint.scores.scorecard import Scorecard, read_scorecard
from swarm.config import DataConfig, ModelConfig, PeerConfig, RunConfig
from swarm.config.local_paths import is_hidden
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.shared.manifest import file_sources
from swarm.data.text.template_traits import add_generation_prompt
from swarm.data.text.tokenizer import adapter_tokenizer, open_tokenizer, spell_out_tokens, trained_tokenizer
from swarm.errors import ConfigError, one_line
from swarm.events import Event, Warning
from swarm.export.exported_run import (
    run_id_of_export,
    run_of_export,
    run_of_model,
    store_of_export,
)
from swarm.home.run_store import RunStore
from swarm.host.program import default_home
from swarm.inference import global_weights
from swarm.inference.generation import InferenceModel, PromptFormat
from swarm.inference.global_weights import GlobalWeights, Which
from swarm.inference.local_model import LocalModel
from swarm.inference.model_placement import (
    ModelBuilder,
    Placement,
    checkpoint_model,
    explained_memory_errors,
    in_fp32_if_possible,
    place_model,
    plain_model,
)
from swarm.inference.model_target import check_target, is_hub_id, model_folder
from swarm.inference.prompt_format import CAUSAL, is_pretrained, make_prompt_format, prompt_format_of_run
from swarm.inference.swarm_download import fetch_model
from swarm.inference.swarm_model import SwarmModel
from swarm.inference.trained_template import with_trained_template
from swarm.launch.from_adapter import base_of_export
from swarm.model.adapters.peft_adapter import CONFIG_FILE
from swarm.model.adapters.peft_folder import PeftAdapter, find_adapter
from swarm.model.architecture import architecture, hub_error, max_positions
from swarm.model.fragments import embedding_rows
from swarm.model.weights.pretrained import load_pretrained
from swarm.observer import Observer
from swarm.peer.join.run_folder import is_unchanged, noted_files
from swarm.train.checks.device_check import choose_checked_device

SEQUENCE_LENGTH_DEFAULT = 1024
"""The sequence length for a model whose config gives no maximum"""
UNLIMITED_CONTEXT = 2**15
"""The context of such a model in a chat"""
LOAD_ERRORS = (OSError, ValueError, KeyError, TypeError, RuntimeError, ImportError)

Placer = Callable[[ModelBuilder], PreTrainedModel]


@dataclass(frozen=True)
class OpenedModel:
    what: str
    """A short description for the user"""
    model: InferenceModel
    tokenizer: PreTrainedTokenizerBase
    vocabulary: int
    """The rows of the model's embedding"""
    prompt_format: PromptFormat
    run: RunConfig | None = None
    """The run that the model comes from, or None if it is not known"""
    tokens: int | None = None
    """The tokens that the swarm has trained it for, if they are known"""
    folder: Path | None = None
    """The folder of an export"""
    files: LocalFiles = field(default_factory=LocalFiles)
    """The files on this machine that the run may read as text"""
    metadata: dict[str, Any] = field(default_factory=dict)
    """Further fields for --json"""
    max_positions: int | None = None
    """The architecture's context length, if known; it may exceed the sequence length of the training"""
    scorecard: Scorecard | None = None
    base: str | None = None
    """The folder or hub id of the frozen model that its adapters were trained on, if known"""

    @property
    def original(self) -> str | None:
        """The folder or hub id of the model before training, if known."""
        return self.base or (self.run.model.source if self.run else None)

    @property
    def longest_context(self) -> int:
        return max(self.max_positions or UNLIMITED_CONTEXT, self.prompt_format.sequence_length)

    @property
    def trained_context(self) -> int:
        """A model that started from random weights has learned no position beyond the length of its rows."""
        is_new = self.run is not None and not is_pretrained(self.run)
        return self.prompt_format.sequence_length if is_new else self.longest_context

    def check_context(self, num_tokens: int) -> int:
        """Return `num_tokens`, or raise ConfigError if that exceeds the model's context."""
        if num_tokens > self.longest_context:
            why = f"the model has {self.longest_context:,} positions"
            raise ConfigError("--context-length is too large", why=why, do="leave it out")
        return num_tokens

    def prompt_format_up_to(self, num_tokens: int) -> PromptFormat:
        """The prompt format with a context of `num_tokens`, as far as the model has positions."""
        longest = max(self.max_positions or 0, self.prompt_format.sequence_length)
        wanted = num_tokens + len(self.prompt_format.leading_ids)
        return replace(self.prompt_format, sequence_length=min(wanted, longest))

    def with_system_prompt(self, prompt: str) -> OpenedModel:
        """A copy with this system prompt. Raises ConfigError if the model has no chat template."""
        if prompt and not self.tokenizer.chat_template:
            raise ConfigError(
                "--system is for chat models",
                why=f"{self.what} has no chat template",
                do="put the text into the prompt",
            )
        is_chat = self.prompt_format.is_chat or bool(prompt)
        return replace(self, prompt_format=replace(self.prompt_format, system_prompt=prompt, is_chat=is_chat))


@contextlib.contextmanager
def open_model(
    path: Path | None,
    *,
    initial_peers: list[str] | None = None,
    run_id: str | None = None,
    base: str | None = None,
    home: Path | None = None,
    device: str = "auto",
    join_timeout_s: float = 20.0,
    say: Callable[[str], None],
    which: Which = "auto",
    revision: str | None = None,
) -> Iterator[OpenedModel]:
    """The model in `path`: an export (or any model folder in Hugging Face layout), a PEFT adapter, a home folder, a
    run's folder, a checkpoint, or OWNER/NAME on the hub. Without `path`, the live swarm of `initial_peers`.

    `device` is for a local model; `base` is the folder of the frozen base, for adapters; `revision` is for the hub.
    The `home` folder, by default the usual one, may have the run of an export.
    Raises SwarmError, also if the GPU runs out of memory while the model is open."""
    if which == "best" and (path is None or not model_folder(path).is_dir() or _is_model_folder(path.expanduser())):
        raise ConfigError(
            "--best is for a home folder",
            why="each peer chooses its best checkpoint on its own held-out text",
            do="leave out --best, or give a peer's home folder",
        )
    if initial_peers:
        with Observer(initial_peers, run_id=run_id, join_timeout_s=join_timeout_s) as observer:
            yield _live(observer, say)
        return
    assert path is not None
    folder = model_folder(path)
    home = home or default_home()
    is_on_hub = is_hub_id(path)
    check_target(path)
    place = _placer(device, say, folder if (folder / "runs").is_dir() else None)
    is_checkpoint = not is_on_hub and not _is_model_folder(folder)
    adapter = find_adapter(path.as_posix(), base=base, trained_on=base or base_of_export(folder, home, say), say=say)
    if base is not None and not is_checkpoint and adapter is None:
        raise ConfigError(
            "--base is for a home folder or a checkpoint, or for an adapter",
            why=f"{folder} is a complete model",
            do="leave it out",
        )
    with explained_memory_errors():
        if adapter is not None:
            yield _with_stored_run(_adapted(adapter, place, folder=None if is_on_hub else folder), adapter.folder, home)
        elif is_checkpoint:
            yield _checkpoint(global_weights.from_folder(folder, run_id=run_id, base=base, say=say, which=which), place)
        elif is_on_hub:
            yield _from_hub(path.as_posix(), revision, place, say)
        else:
            yield _with_stored_run(_export(folder, place), folder, home)


def open_weights(found: GlobalWeights, *, device: str, say: Callable[[str], None]) -> OpenedModel:
    """The model with these weights, as `open_model` gives it for their checkpoint."""
    return _checkpoint(found, _placer(device, say))


def _placer(device: str, say: Callable[[str], None], home: Path | None = None) -> Placer:
    """Uses a peer's device check and precision, which `home` or the default home folder remembers."""

    def warn(event: Event) -> None:
        if isinstance(event, Warning):
            say(event.text)

    home = home or default_home().expanduser()
    chosen, _, config = choose_checked_device(PeerConfig(device=device), home, warn)
    return partial(
        place_model, placement=Placement(chosen, say, config.weights == "fp32", str(home)), may_use_cpu=device == "auto"
    )


def _is_model_folder(folder: Path) -> bool:
    return (folder / "config.json").is_file() or (folder / CONFIG_FILE).is_file()


def _live(observer: Observer, say: Callable[[str], None]) -> OpenedModel:
    run = observer.run
    model = SwarmModel(observer)
    base = fetch_model(observer, None, with_base=False, say=say)
    tokenizer = trained_tokenizer(run, base=base)
    vocabulary = architecture(run).get_text_config().vocab_size
    return OpenedModel(
        f"the live swarm of {run.run_id}",
        model,
        tokenizer,
        vocabulary,
        prompt_format_of_run(run, tokenizer, vocabulary),
        run,
        files=FilesBelow(run, None),
        max_positions=model.max_positions,
        metadata={"run_id": run.run_id},
    )


def _checkpoint(found: GlobalWeights, place: Placer) -> OpenedModel:
    run = found.run
    model = place(partial(checkpoint_model, found))
    tokenizer = with_trained_template(trained_tokenizer(run, base=found.base), found)
    vocabulary = embedding_rows(model)
    return OpenedModel(
        f"{'the best' if found.is_best else 'a'} checkpoint of {run.run_id} after {found.tokens:,} tokens",
        LocalModel(model),
        tokenizer,
        vocabulary,
        prompt_format_of_run(run, tokenizer, vocabulary, found.files),
        run,
        found.tokens,
        files=found.files,
        scorecard=found.scorecard,
        max_positions=max_positions(model.config),
        metadata={"run_id": run.run_id, "trained_tokens": found.tokens, "digests": [s.digest for s in found.states]},
    )


def _export(folder: Path, place: Placer) -> OpenedModel:
    model = place(lambda placement: plain_model(load_pretrained(str(folder), is_read_only=True), placement))
    tokenizer = _load_tokenizer(folder)
    metadata = {"folder": str(folder.resolve())}
    return _opened(f"the model in {folder}", model, tokenizer, run_of_export(folder), folder, metadata)


def _with_stored_run(opened: OpenedModel, folder: Path, home: Path) -> OpenedModel:
    """An export names no local folder. If the home folder has its run, that knows the text and the base."""
    if (run := opened.run) is None:
        return opened
    files, base = None, opened.base
    if store := store_of_export(folder, home):
        run = global_weights.read_run(store)
        files = noted_files(run, store)
        base = base or _unchanged_base(run, store)
    if files is None and any(is_hidden(pattern) for source in file_sources(run).values() for pattern in source.files):
        files = FilesBelow(run, None, origin="an export names no folder")
    metadata = opened.metadata | {"run_id": run_id_of_export(folder)}
    return replace(opened, run=run, files=files or opened.files, base=base, metadata=metadata)


def _unchanged_base(run: RunConfig, store: RunStore) -> str | None:
    """The user's folder with a base that is not on the hub, unless its weights have been replaced since."""
    folder = store.base.read_path() if run.model.source is None else None
    return folder if folder and (not store.base_stamp.exists() or is_unchanged(folder, store)) else None


def _adapted(adapter: PeftAdapter, place: Placer, *, folder: Path | None) -> OpenedModel:
    def build(placement: Placement) -> PreTrainedModel:
        # merging in fp32, where there is room for that, keeps changes that 16 bits would round away
        return plain_model(adapter.merge_into(in_fp32_if_possible(adapter.load_base())), placement)

    model = place(build)
    opened = _opened(
        f"the adapter {adapter.name} on {adapter.base}",
        model,
        adapter_tokenizer(adapter),
        run_of_export(adapter.folder),
        folder,
        {"adapter": adapter.name, "base": adapter.base},
    )
    return replace(opened, base=adapter.base)


def _opened(
    what: str,
    model: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    run: RunConfig | None,
    folder: Path | None,
    metadata: dict[str, Any],
) -> OpenedModel:
    vocabulary = embedding_rows(model)
    if len(tokenizer) > vocabulary and hasattr(tokenizer, "backend_tokenizer"):
        spell_out_tokens(tokenizer, vocabulary)
    add_generation_prompt(tokenizer)
    prompt_format = usual_format(model, tokenizer) if run is None else prompt_format_of_run(run, tokenizer, vocabulary)
    return OpenedModel(
        what,
        LocalModel(model),
        tokenizer,
        vocabulary,
        prompt_format,
        run,
        folder=folder,
        scorecard=read_scorecard(RunStore(folder)) if folder else None,
        metadata=metadata,
        max_positions=max_positions(model.config),
    )


def _from_hub(name: str, revision: str | None, place: Placer, say: Callable[[str], None]) -> OpenedModel:
    # refuses what a peer would refuse, such as models that need code from the hub
    architecture(RunConfig(name="hub", model=ModelConfig(source=name, revision=revision), data=DataConfig(stdlib=True)))
    model = place(lambda placement: plain_model(load_pretrained(name, revision=revision, is_read_only=True), placement))
    opened = _opened(f"the model {name}", model, _load_tokenizer(name, revision), None, None, {"model": name})
    run = run_of_model(name, revision, say)
    if run is None:
        return opened
    # Only the format is used, since a stranger's run could name any file on this machine as its text.
    trained = prompt_format_of_run(run, opened.tokenizer, opened.vocabulary)
    return replace(opened, prompt_format=replace(trained, sequence_length=opened.prompt_format.sequence_length))


def usual_format(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> PromptFormat:
    """The prompt format of a model that is not from a known run."""
    length = max_positions(model.config) or SEQUENCE_LENGTH_DEFAULT
    return make_prompt_format(
        tokenizer, sequence_length=length, objective=CAUSAL, vocabulary=embedding_rows(model), is_chat=True
    )


def load_export(folder: Path) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    """(model, tokenizer) of an export, as plain objects of transformers. Raises ConfigError."""
    folder = folder.expanduser()
    return load_pretrained(str(folder)), _load_tokenizer(folder)


def _load_tokenizer(source: Path | str, revision: str | None = None) -> PreTrainedTokenizerBase:
    """`source` is a folder or a hub id."""
    try:
        tokenizer = open_tokenizer(str(source), revision)
        if len(tokenizer) < 2 or tokenizer.eos_token_id is None:  # transformers returns this without tokenizer files
            raise ValueError("it has no tokenizer with an EOS token")
    except LOAD_ERRORS as error:
        if isinstance(source, str):
            raise hub_error(source, error) from None
        do = "give a folder written by swarm export or save_pretrained, including the tokenizer files"
        raise ConfigError(f"cannot load the model in {source}", why=one_line(error), do=do) from None
    return tokenizer
