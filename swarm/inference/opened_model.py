"""Opens the model that a user names on the command line of `swarm evaluate` or `swarm chat`."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel, PreTrainedTokenizerBase

from swarm.config import DataConfig, ModelConfig, RunConfig, run_from_json
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError, one_line
from swarm.host.device import choose_device
from swarm.inference import global_weights
from swarm.inference.generation import InferenceModel, PromptFormat
from swarm.inference.global_weights import GlobalWeights, Which
from swarm.inference.local_model import LocalModel
from swarm.inference.model_placement import (
    ModelBuilder,
    checkpoint_model,
    explained_memory_errors,
    place_model,
    plain_model,
    warn_if_too_large,
)
from swarm.inference.prompt_format import CAUSAL, make_prompt_format, prompt_format_of_run
from swarm.inference.swarm_model import SwarmModel
from swarm.model.architecture import architecture, hub_error, max_positions
from swarm.model.export.hf_folder import RUN_FILE
from swarm.model.fragments import embedding_rows
from swarm.observer import Observer

SEQUENCE_LENGTH_DEFAULT = 1024
"""sequence length for a model whose config gives no maximum"""
LOAD_ERRORS = (OSError, ValueError, KeyError, TypeError, RuntimeError, ImportError)

Placer = Callable[[ModelBuilder], PreTrainedModel]


@dataclass(frozen=True)
class OpenedModel:
    what: str
    """a short description for the user"""
    model: InferenceModel
    tokenizer: PreTrainedTokenizerBase
    vocabulary: int
    """rows of the model's embedding"""
    prompt_format: PromptFormat
    run: RunConfig | None = None
    """None if the run that the model comes from is not known"""
    tokens: int | None = None
    """swarm tokens that it was trained for, if known"""
    folder: Path | None = None
    """folder of an export"""
    files: LocalFiles = field(default_factory=LocalFiles)
    """the files on this machine that the run may read as text"""
    metadata: dict[str, Any] = field(default_factory=dict)
    """further fields for --json"""


@contextlib.contextmanager
def open_model(
    path: Path | None, *, initial_peers: list[str] | None = None, run_id: str | None = None, base: str | None = None,
    device: str = "auto", join_timeout_s: float = 20.0, say: Callable[[str], None], which: Which = "auto",
) -> Iterator[OpenedModel]:
    """The model in `path`: an export (or any model folder in Hugging Face layout), a home folder, a run's folder, a
    checkpoint, or OWNER/NAME on the hub. Without `path`, the live swarm of `initial_peers`.

    `device` is for a model on this machine; `base` is the folder of the frozen base, for a checkpoint of adapters.
    Raises SwarmError, also if the GPU runs out of memory while the model is open."""
    if which == "best" and (path is None or not path.expanduser().is_dir() or _is_model_folder(path.expanduser())):
        raise ConfigError(
            "--best is for a home folder", why="each peer chooses its best checkpoint on its own held-out text",
            do="leave out --best, or give a peer's home folder",
        )
    if initial_peers:
        with Observer(initial_peers, run_id=run_id, join_timeout_s=join_timeout_s) as observer:
            yield _live(observer, say)
        return
    assert path is not None
    folder = path.expanduser()
    is_on_hub = is_hub_id(path)
    if not folder.is_dir() and not is_on_hub:
        raise ConfigError(
            f"there is no folder {folder}",
            why="TARGET is an export, a home folder, a checkpoint, or OWNER/NAME of a model on the hub",
            do="check the path, start a peer first, or use a live swarm: --initial-peers MADDR",
        )
    chosen, _ = choose_device(device, 0)
    place = partial(place_model, device=chosen, may_use_cpu=device == "auto", say=say)
    is_checkpoint = not is_on_hub and not _is_model_folder(folder)
    if base is not None and not is_checkpoint:
        raise ConfigError(
            "--base is for a home folder or a checkpoint", why=f"{folder} is a complete model",
            do="leave it out",
        )
    with explained_memory_errors():
        if is_checkpoint:
            yield _checkpoint(global_weights.from_folder(folder, run_id=run_id, base=base, say=say, which=which), place)
        else:
            yield _from_hub(path.as_posix(), place) if is_on_hub else _export(folder, place, say)


def is_hub_id(path: Path) -> bool:
    """Whether it has the form OWNER/NAME. If OWNER is a folder here, it is a path, even one that is mistyped."""
    return re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", path.as_posix(), re.ASCII) is not None and not path.parent.exists()


def _is_model_folder(folder: Path) -> bool:
    return (folder / "config.json").is_file()


def _live(observer: Observer, say: Callable[[str], None]) -> OpenedModel:
    run, model = observer.run, SwarmModel(observer)
    base = global_weights.fetch_model(observer, None, with_base=False, say=say)
    tokenizer, vocabulary = load_tokenizer(run, base=base), architecture(run).get_text_config().vocab_size
    return OpenedModel(
        f"the live swarm of {run.run_id}", model, tokenizer, vocabulary,
        prompt_format_of_run(run, tokenizer, vocabulary), run, files=FilesBelow(run, None),
        metadata={"run_id": run.run_id},
    )


def _checkpoint(found: GlobalWeights, place: Placer) -> OpenedModel:
    run, model = found.run, place(partial(checkpoint_model, found))
    tokenizer, vocabulary = load_tokenizer(run, base=found.base), embedding_rows(model)
    return OpenedModel(
        f"{'the best' if found.is_best else 'a'} checkpoint of {run.run_id} after {found.tokens:,} tokens",
        LocalModel(model), tokenizer, vocabulary, prompt_format_of_run(run, tokenizer, vocabulary), run, found.tokens,
        files=found.files,
        metadata={"run_id": run.run_id, "trained_tokens": found.tokens, "digests": [s.digest for s in found.states]},
    )


def _export(folder: Path, place: Placer, say: Callable[[str], None]) -> OpenedModel:
    warn_if_too_large(folder, say)
    model, tokenizer = load_export(folder)
    model = place(partial(plain_model, model))
    vocabulary, run = embedding_rows(model), run_of_export(folder)
    prompt_format = _usual_format(model, tokenizer) if run is None else prompt_format_of_run(run, tokenizer, vocabulary)
    return OpenedModel(
        f"the model in {folder}", LocalModel(model), tokenizer, vocabulary, prompt_format, run, folder=folder,
        metadata={"folder": str(folder.resolve()), **({} if run is None else {"run_id": run.run_id})},
    )


def _from_hub(name: str, place: Placer) -> OpenedModel:
    # refuses what a peer would refuse, such as models that need code from the hub
    architecture(RunConfig(name="hub", model=ModelConfig(source=name), data=DataConfig(stdlib=True)))
    try:
        model, tokenizer = _load(name)
    except LOAD_ERRORS as error:
        raise hub_error(name, error) from None
    return OpenedModel(
        f"the model {name}", LocalModel(place(partial(plain_model, model))), tokenizer, embedding_rows(model),
        _usual_format(model, tokenizer), metadata={"model": name},
    )


def _usual_format(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> PromptFormat:
    """The prompt format of a model that is not from a known run."""
    length = max_positions(model.config) or SEQUENCE_LENGTH_DEFAULT
    return make_prompt_format(
        tokenizer, sequence_length=length, objective=CAUSAL, vocabulary=embedding_rows(model), is_chat=True
    )


def load_export(folder: Path) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    """(model, tokenizer) of an export, loaded with transformers alone. Raises ConfigError."""
    try:
        return _load(str(folder.expanduser()))
    except LOAD_ERRORS as error:
        raise ConfigError(
            f"cannot load the model in {folder}", why=one_line(error),
            do="give a folder written by swarm export or save_pretrained, including the tokenizer files",
        ) from None


def _load(source: str) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    model = AutoModelForCausalLM.from_pretrained(source, trust_remote_code=False)
    tokenizer = AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    if len(tokenizer) < 2 or tokenizer.eos_token_id is None:  # transformers returns this without tokenizer files
        raise ValueError("it has no tokenizer with an EOS token")
    return model, tokenizer


def run_of_export(folder: Path) -> RunConfig | None:
    """The run config beside an exported model; None if there is none. Raises ConfigError."""
    file = folder / RUN_FILE
    return run_from_json(file.read_bytes()) if file.is_file() else None
