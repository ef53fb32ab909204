"""Enlarges the vocabulary and the context of a pretrained model to what a new run needs."""

import copy
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.data.examples.objectives import MIN_SENTINELS
from swarm.data.files.local_files import LocalFiles
from swarm.data.text.special_tokens import MODES, SpecialTokens
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.events import Check, Warning
from swarm.host.presets import is_preset
from swarm.launch.trained_tokens import used_added_tokens
from swarm.model.architecture import architecture, is_folder, max_positions
from swarm.model.source_config import changed_keys, source_values, text_part, with_file_config
from swarm.model.weights.new_rows import ROW_MULTIPLE

NEW_SENTINELS = 100
LENGTH_INDEPENDENT_ROTARY = ("default", "linear", "llama3")
"""Other types derive their frequencies from the declared length"""

Emit = Callable[[Check | Warning], object]


def with_grown_model(run: RunConfig, file: Path | None, emit: Emit) -> RunConfig:
    """The run of `file` with its changes to the config, and with enough rows and positions. Raises SwarmError."""
    if run.model.source is None or (file is not None and is_preset(file)):
        return run
    model = with_file_config(run.model)
    if model.config is not None and is_folder(run.model.source) and (changes := changed_keys(model)):
        emit(Check("model", f"model.config changes the folder's config: {', '.join(changes)}", 0.0))
    return _with_enough_positions(with_enough_rows(replace(run, model=model)), emit)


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
