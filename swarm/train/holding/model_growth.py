"""Enlarges the vocabulary and the context of a pretrained model to what a new run needs."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarm.config import SPOKEN_FORMATS, RunConfig
from swarm.config.formats import rules_of_format
from swarm.config.reader import load_yaml
from swarm.data.examples.objectives import MIN_SENTINELS
from swarm.data.files.local_files import LocalFiles
from swarm.data.text.special_tokens import MODES, SpecialTokens
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.events import Check, Warning
from swarm.host.presets import is_preset
from swarm.host.saved_run import saved_runs
from swarm.model.architecture import architecture, checkpoint_config, is_folder, max_positions, trains_towers
from swarm.model.source_config import changed_keys, source_values, text_part, with_file_config
from swarm.model.weights.new_rows import GROWTH_FORMAT, ROW_MULTIPLE
from swarm.train.holding.trained_tokens import used_added_tokens

NEW_SENTINELS = 100
LENGTH_INDEPENDENT_ROTARY = ("default", "linear", "llama3")
"""Other types derive their frequencies from the declared length"""

Emit = Callable[[Check | Warning], object]


def may_grow(run: RunConfig, file: Path | None, home: Path | None) -> bool:
    return rules_of_format(_oldest_format(run, file, home)).grows_models


def _oldest_format(run: RunConfig, file: Path | None, home: Path | None) -> int:
    """A `file` without a format gets the newest rules, unless it may resume an earlier release's run in `home`."""
    if file is None or "format" in load_yaml(file):
        return run.format
    stored = [] if home is None else saved_runs(home)
    same = (one for one in stored if (one.name, one.train.total_tokens) == (run.name, run.train.total_tokens))
    return min((one.format for one in same), default=SPOKEN_FORMATS[1])


def with_grown_model(run: RunConfig, file: Path | None, home: Path | None, emit: Emit) -> RunConfig:
    """The run of `file` with its changes to the config, with enough rows and positions, and without towers. Raises
    SwarmError."""
    return without_towers(_with_changes(run, file, home, emit), file, home)


def without_towers(run: RunConfig, file: Path | None, home: Path | None) -> RunConfig:
    """The run in the format that its start will choose, if that leaves the model's towers out of the fragments."""
    config, oldest = checkpoint_config(run), _oldest_format(run, file, home)
    if trains_towers(config, run.format) and not trains_towers(config, oldest):
        return replace(run, format=oldest)
    return run


def _with_changes(run: RunConfig, file: Path | None, home: Path | None, emit: Emit) -> RunConfig:
    if run.model.source is None or (file is not None and is_preset(file)):
        return run
    if not may_grow(run, file, home):
        return replace(run, model=replace(run.model, config=None)) if is_folder(run.model.source) else run
    model = with_file_config(run.model, lambda text: emit(Warning(text)))
    if model.config is not None and is_folder(run.model.source) and (changes := changed_keys(model)):
        emit(Check("model", f"model.config changes the folder's config: {', '.join(changes)}", 0.0))
    grown = replace(run, model=model, format=max(run.format, GROWTH_FORMAT))
    grown = _with_enough_positions(with_enough_rows(grown), emit)
    return run if grown.model == run.model and run.model.config is None else grown


def with_enough_rows(run: RunConfig) -> RunConfig:
    """Add rows for the tokenizer's new tokens and for UL2's sentinels. Raises SwarmError."""
    rows = architecture(run).get_text_config().vocab_size
    tokenizer = load_tokenizer(run)
    if tokenizer.vocab_size > rows and not _extends_own_tokenizer(run, tokenizer):
        return run  # its ids mean other tokens to this model, so loading it for training fails
    needed = len(tokenizer) if _needs_further_tokens(run, tokenizer, rows) else rows
    has_sentinels = any(phase.spec.has_sentinels for phase in run.phases)
    if has_sentinels and len(SpecialTokens.of(tokenizer, needed).sentinels) < MIN_SENTINELS:
        needed = ROW_MULTIPLE * math.ceil((len(tokenizer) + len(MODES) + NEW_SENTINELS) / ROW_MULTIPLE)
    return replace(run, model=replace(run.model, new_rows=run.model.new_rows + max(0, needed - rows)))


def _needs_further_tokens(run: RunConfig, tokenizer: Any, rows: int) -> bool:
    """Many published tokenizers have a special token without a row, such as padding, which no text uses."""
    beyond = set(range(rows, len(tokenizer)))
    if not beyond:
        return False
    special = {token for token, added in tokenizer.added_tokens_decoder.items() if added.special}
    return bool(beyond - special or beyond.intersection(used_added_tokens(run, tokenizer, LocalFiles())))


def _extends_own_tokenizer(run: RunConfig, tokenizer: Any) -> bool:
    try:
        own = load_tokenizer(replace(run, tokenizer=str(run.model.source), tokenizer_revision=run.model.revision or ""))
    except ConfigError:
        return False
    return bool(own.get_vocab().items() <= tokenizer.get_vocab().items())


def _with_enough_positions(run: RunConfig, emit: Emit) -> RunConfig:
    """Other programs take a model's context from its config. `check_positions` refuses a table that is too short."""
    config = architecture(run)
    positions = max_positions(config)
    length = run.train.sequence_length
    rotary = getattr(config.get_text_config(), "rope_parameters", None)
    if rotary is None or positions is None or length <= positions:
        return run
    by_layer_type = [one for one in rotary.values() if isinstance(one, dict)] or [rotary]
    if any(one.get("rope_type", "default") not in LENGTH_INDEPENDENT_ROTARY for one in by_layer_type):
        advice = "To declare more, set max_position_embeddings and rope_parameters in model.config"
        emit(Warning(f"rows have {length:,} tokens, but the export will declare {positions:,} positions. {advice}"))
        return run
    values = copy.deepcopy(run.model.config) or source_values(run.model)
    text_part(values)["max_position_embeddings"] = length
    emit(Check("model", f"the context grows from {positions:,} to {length:,} positions", 0.0))
    return replace(run, model=replace(run.model, config=values))
