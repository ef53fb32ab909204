"""Finds the stored runs that a run file has started.

A run's config is not its file: the start fills in digests, commits and defaults, which can differ from day to day. So
the run's folder records a digest of the file's settings, and the same command finds its run by that.
"""

import dataclasses
import hashlib
import json
import re
from pathlib import Path
from typing import Any

from swarm.config import RunConfig, load_run
from swarm.config.describe import flattened, is_same_config
from swarm.config.home_paths import without_home
from swarm.config.reader import load_yaml
from swarm.config.run import keys_beside_defaults, non_defaults, run_from_dict
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_runs
from swarm.host.presets import is_preset
from swarm.units import is_path

_SET_AT_START = re.compile(
    r"\w+_digests?|extras_bytes|cuts|towers|invitations_have_key|tokenizer_revision"
    r"|model\.(revision|new_rows)|sources\.[^.]+\.(held_out_by|ignored_marks|cut_prompts|longest_example)"
)
_SET_IF_LEFT_OUT = re.compile(
    r"nonce|model\.lora\.(targets|expert_rank|correction_rank)|sources\.[^.]+\.(revision|commit|files_digest)"
)


def runs_of_file(file: Path, home: Path) -> list[RunConfig]:
    """The runs in `home` that were started with the settings of `file`, the most recently used one first. They differ
    in the weights or the tokenizer that a folder had at the time. Raises ConfigError."""
    written = load_run(file)
    digests = inputs_digest(file), _digest_with_home(file)
    stored = [(run, RunStore.of(home, run.run_id).inputs.read_text()) for run in saved_runs(home)]
    recorded = [run for run, inputs in stored if inputs in digests]
    alike = [run for run, inputs in stored if not inputs and _has_settings(run, written, file)]
    return recorded + sorted(alike, key=lambda run: run.fragments != written.fragments)


def record_inputs(file: Path, store: RunStore) -> None:
    """Record that the run in `store` belongs to the settings of `file`. Raises SwarmError."""
    store.inputs.write(inputs_digest(file))


def inputs_digest(file: Path) -> str:
    """The digest of a run file's settings. It does not depend on the place, the comments or the spelling of the file,
    or on the place of the home folder. Raises ConfigError."""
    run = load_run(file)
    return _digest([without_home(non_defaults(run)), keys_beside_defaults(run, file)])


def _digest_with_home(file: Path) -> str:
    """What 0.10 has recorded: the digest with the paths as the file has them."""
    run = run_from_dict(load_yaml(file), origin=str(file))
    return _digest([non_defaults(run), keys_beside_defaults(run, file)])


def _digest(inputs: list[Any]) -> str:
    return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()


def _has_settings(stored: RunConfig, written: RunConfig, file: Path) -> bool:
    """Whether `stored` differs from its file only in what a start fills in. This serves a folder without a record."""
    if stored.name == written.name == "gpt-jt" and is_preset(file):  # the recipe in this preset has been corrected
        return (stored.model.source, stored.train.total_tokens) == (written.model.source, written.train.total_tokens)
    given = keys_beside_defaults(written, file) if stored.averaging.method.is_long else None
    is_from_folder = stored.model.source is None and _is_folder(written.model.source)

    def may_differ(key: str, value: Any, stored_value: Any) -> bool:
        if key.startswith(("train.", "averaging.")):
            return key == "train.default_rate" or (given is not None and key not in given)
        if key == "model.source" or (key == "model.config" and is_from_folder):
            return is_from_folder
        if key == "model.config" and written.model.source is not None:  # it is merged with the model's own
            return stored_value is not None and is_same_config(value or {}, stored_value)
        if key.startswith("model.lora.token") and written.model.lora and stored.model.lora:  # new rows are added
            return set(written.model.lora.token_ids) <= set(stored.model.lora.token_ids)
        if key == "fragments":  # some models cannot be cut
            return bool(stored_value == 1)
        if key.startswith("sources.") and key.endswith((".format", ".text_field")):  # they are found in the text
            return bool(value == "text")
        return bool(_SET_AT_START.fullmatch(key) or (not value and _SET_IF_LEFT_OUT.fullmatch(key)))

    ours = _settings(written)
    theirs = _settings(stored)
    differing = (key for key in ours if ours[key] != theirs[key])
    return ours.keys() == theirs.keys() and all(may_differ(key, ours[key], theirs[key]) for key in differing)


def _is_folder(source: str | None) -> bool:
    return source is not None and (is_path(source) or Path(source).is_dir())


def _settings(run: RunConfig) -> dict[str, Any]:
    sources = {name: dataclasses.asdict(source) for name, source in run.named_sources().items()}
    alike = {"data": None, "sources": sources, "access": None, "tokenizer": run.tokenizer.removeprefix("./")}
    return dict(flattened(dataclasses.asdict(run) | alike | {"is_private": run.is_private}))
