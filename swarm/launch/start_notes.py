"""Notes for the user who starts a run: who can join, and whether earlier training is left unused."""

import contextlib
import dataclasses
import shlex
from collections.abc import Iterator
from pathlib import Path

from swarm.config import PeerConfig, RunConfig, load_run
from swarm.config.describe import DERIVED_KEYS, differing_settings, format_setting, model_name
from swarm.data.shared.manifest import file_sources
from swarm.errors import SwarmError
from swarm.events import Check, Warning
from swarm.export.exported_run import run_id_of_export
from swarm.export.hf_folder import RUN_FILE
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_runs
from swarm.host.presets import run_file
from swarm.host.program import default_home, start_words
from swarm.host.system import shell_word
from swarm.launch.chosen_text import UNNAMED, choose_data, with_tilde
from swarm.launch.from_model import find_run_file
from swarm.store.models import stored_progress
from swarm.units import format_count

MAX_CHANGES_SHOWN = 3


def start_notes(
    config: PeerConfig, run: RunConfig, home: Home, *, has_group: bool = False
) -> Iterator[Check | Warning]:
    """Events for a peer that has started `run` with `config`, which is the config that the user gave."""
    reinvite = f"friends{' outside your group' if has_group else ''} need a new line"
    yield Check("access", describe_access(run), 0.0)
    if trained_tokens(home, run):
        return
    others = [earlier for earlier in saved_runs(home.path) if earlier.run_id != run.run_id]
    for earlier in others:
        tokens = trained_tokens(home, earlier)
        is_displaced = earlier is others[0] and _is_unfinished(home, earlier)
        if tokens and (is_displaced or _is_related(earlier, run)):
            if config.new_data:  # the user has asked for a new run, and needs no advice
                yield Check("new run", f"{reinvite}; {earlier.run_id} is kept", 0.0)
                return
            config = _with_edited_file(config, home)
            if not _is_superseded(earlier, config, home):
                yield from _restart_notes(config, run, earlier, tokens, home, reinvite)
            return


def describe_access(run: RunConfig) -> str:
    if run.is_private:
        return "private: only people that you invite can join"
    return "open: anyone who has the address can join (see --private)"


def trained_tokens(home: Home, run: RunConfig) -> int:
    """Tokens in the newest checkpoint of a run; 0 if it has none."""
    return stored_progress(RunStore.of(home.path, run.run_id), run, is_quick=True).tokens


def _with_edited_file(config: PeerConfig, home: Home) -> PeerConfig:
    """A command with `--model` as one with `--run`, if its file may have edits: another `--model` would lose them."""
    if config.model is None:
        return config
    with contextlib.suppress(OSError, SwarmError):  # the files may have changed since the start
        text = choose_data(config)
        file, _ = find_run_file(config, home.path, text)
        if file is not None and (file.inputs is None or file.is_edited):
            return dataclasses.replace(config.without_model(), run=str(file.path))
    return config


def _is_unfinished(home: Home, run: RunConfig) -> bool:
    return not stored_progress(RunStore.of(home.path, run.run_id), run, is_quick=True).is_complete


def _is_related(earlier: RunConfig, run: RunConfig) -> bool:
    """Whether a user could take `run` for a continuation of `earlier`."""
    files = [[source.files for source in file_sources(one).values()] for one in (earlier, run)]
    if earlier.name == run.name and (run.name != UNNAMED or files[0] == files[1]):
        return True
    same_start = (earlier.initial_digests, earlier.base_digests) == (run.initial_digests, run.base_digests)
    return same_start and earlier.named_sources() == run.named_sources()


def _is_superseded(earlier: RunConfig, config: PeerConfig, home: Home) -> bool:
    """Whether the new run starts from an export of `earlier`, or from one that the user has made since then."""
    with contextlib.suppress(OSError, SwarmError):
        source = config.model or load_run(run_file(config.run)).model.source or ""
        exported = Path(source).expanduser() / RUN_FILE
        stored = RunStore.of(home.path, earlier.run_id).config.path
        return run_id_of_export(exported.parent) == earlier.run_id or exported.stat().st_mtime > stored.stat().st_mtime
    return False


def _restart_notes(
    config: PeerConfig, run: RunConfig, earlier: RunConfig, tokens: int, home: Home, reinvite: str
) -> Iterator[Check | Warning]:
    if not _is_unfinished(home, earlier):  # a further experiment, which loses nothing
        yield Check("new run", f"{reinvite}; {earlier.run_id} is kept. Changed: {_changes(earlier, run)}", 0.0)
        return
    is_default = home.path == default_home().expanduser().absolute()
    where = f"--run-id {earlier.run_id}" + ("" if is_default else f" --home {shlex.quote(str(home.path))}")
    if not _is_related(earlier, run) and model_name(earlier) != model_name(run):
        yield Check("new run", f"the unfinished run is kept; `{start_words('peer')} {where}` resumes it", 0.0)
        return
    folder = f"./{earlier.run_id}"
    if config.model is not None:
        then = f"repeat this command with {folder} as its model"
        flags = [f"--{key}" for key in ("duration", "friends", "size") if getattr(config, key)]
        if flags and not config.recipe:
            then += f", and with --full in place of {' and '.join(flags)}"
        elif config.from_scratch:
            then += ", and with --full in place of --from-scratch"
    else:
        file = shell_word(with_tilde(str(run_file(config.run))))
        then = f"set model.source to {folder} in the run file, and start that with --new-swarm --run {file}"
    yield Warning(
        f"this is a new run: it does not use the {format_count(tokens)} tokens that {earlier.run_id} has trained, and "
        f"{reinvite}. Changed: {_changes(earlier, run)}"
    )
    yield Check("resume", f"to resume the earlier run, stop this one and run `{start_words('peer')} {where}`", 0.0)
    export = f"{start_words('export')} {folder} {where}"
    yield Check("continue", f"to continue from its weights, run `{export}`, then {then}", 0.0)


def _changes(earlier: RunConfig, run: RunConfig) -> str:
    before, after = differing_settings([earlier, run])
    is_reread = earlier.sources.keys() != run.sources.keys()  # all keys of the data then differ
    settings = ["how the data is read"] if is_reread else []
    settings += [
        f"{key} {format_setting(before[key])} -> {format_setting(after[key])}"
        for key in after
        if key not in DERIVED_KEYS and not (is_reread and key.startswith(("data", "sources")))
    ]
    changes = settings or [DERIVED_KEYS[key] for key in after] or ["its owner or its nonce"]
    more = len(changes) - MAX_CHANGES_SHOWN
    return ", ".join(changes[:MAX_CHANGES_SHOWN]) + (f" and {more} more" if more > 0 else "")
