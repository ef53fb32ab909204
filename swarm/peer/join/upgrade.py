"""The part of the migration (config/migration.py) that concerns a run's folder, and the notice of what has changed."""

import contextlib
import json
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from swarm.config import ModelConfig, RunConfig, canonical_json, load_run
from swarm.config.migration import FORMAT, format_of
from swarm.errors import HomeError, SwarmError
from swarm.events import Event, Warning
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.host.files import explain_os_error, remove_folder
from swarm.store.garbage import clear_unfinished
from swarm.store.models import Wanted, newest_model
lazy from swarm.launch.hub_revisions import with_model_commits
lazy from swarm.launch.model_details import planned_run
lazy from swarm.model.architecture import architecture
lazy from swarm.model.support.trial import find_structure


def upgrade_folder(run: RunConfig, store: RunStore, emit: Callable[[Event], None]) -> None:
    """Bring a run's weights into today's layout. Once for a folder that an earlier release has written, set aside what
    today's rules may replace, and say what has changed. Call it before the run's config is saved. Raises HomeError."""
    try:
        clear_unfinished(store)
    except OSError as error:
        raise explain_os_error(error, f"cannot change {store.objects}") from None
    number = _stored_format(run)
    if number == FORMAT or store.upgraded.exists():
        return
    if store.config.exists():
        changes = list(_changes(run, number))
        if number < 9:
            changes += _set_aside(run, store)
        text = f"{run.run_id} was begun with swarm 0.{number}, and keeps its id, its weights and its members"
        emit(Warning(". ".join([text, *changes])))
    store.upgraded.write("")


def is_confirmed(stored: RunConfig, file: Path) -> bool:
    """Whether `file` has started the run `stored`, whose folder records no inputs, and which has the file's settings.
    This checks the values that a start fills in, as far as they can be computed again. Raises SwarmError."""
    written = load_run(file)
    named = written.model.revision
    pinned = stored.model.revision
    if pinned and named not in (None, "main", pinned) and with_model_commits(written).model.revision != pinned:
        return False
    settings = stored.fragments, replace(stored.train, default_rate=written.train.default_rate), stored.averaging
    if _stored_format(stored) < 9 or settings == (written.fragments, written.train, written.averaging):
        return True  # earlier releases had other defaults, and cut other models
    today = planned_run(replace(written, model=stored.model), file, lambda note: None)
    return settings == (today.fragments, today.train, today.averaging)


def applied_model(written: RunConfig, stored: RunConfig) -> ModelConfig:
    """The model in a folder, as the start of `stored` has read it from the run file `written`."""
    return replace(written.model, config=None) if _stored_format(stored) < 8 else written.model


def _stored_format(run: RunConfig) -> int:
    return format_of(json.loads(canonical_json(run)), origin=run.run_id)


def _changes(run: RunConfig, number: int) -> Iterator[str]:
    yield "All its peers must update swarm"
    if number < 10 and not run.is_private:
        yield "Newcomers need the join command that a peer prints now, which has a key"
    if number < 9:
        yield "Its rounds now follow the rules of this release, so its speed-up and its schedule may change once"
    if run.loop is not None:
        return
    if number < 8:
        yield "Files are read by today's rules, but the same documents are held out"
    if number < 8 and not run.share_text:
        yield "A peer may begin a new pass over its text, so some rows can repeat"
    if number < 9 and _was_cut_wrongly(run):
        yield (
            "That release trained this model wrongly at a peer that held a part of it or offloaded layers. "
            "If one did, start a new run with another `nonce` in its run file"
        )


def _was_cut_wrongly(run: RunConfig) -> bool:
    """Each stage of such a model, for example Granite, has applied the multiplier of the embeddings again."""
    with contextlib.suppress(SwarmError):  # a peer without the model has trained nothing
        return run.fragments > 1 and find_structure(architecture(run)).scales_inputs
    return False


def _set_aside(run: RunConfig, store: RunStore) -> Iterator[str]:
    """Results on other rows replace the curve and the best checkpoint, and stored rounds replay only under the rules
    that made them. Hard links take no space until then."""
    kept = store.before_upgrade
    rounds = _rounds_since_checkpoint(run, store)
    folders = [store.best, store.catch_up] if rounds else [store.best]
    try:
        remove_folder(kept)  # left by a peer that was killed
        kept.mkdir(mode=0o700)
        for folder in filter(Path.is_dir, folders):
            shutil.copytree(folder, kept / folder.name, copy_function=_link)
        if store.validation.exists():
            RunStore(kept).validation.write(store.validation.path.read_bytes())
            yield f"If validation scores other rows now, its curve begins anew. The present results stay in {kept}"
    except OSError as error:
        raise HomeError(f"cannot write {kept}", why=str(error), do="free some disk space, and start again") from None
    if rounds:
        yield (
            f"This peer was killed {rounds:,} rounds after its last checkpoint, and may have to train them again "
            f"unless another peer has them. Their results stay in {kept}"
        )


def _link(old: str, new: str) -> None:
    try:
        os.link(old, new)
    except OSError:  # a file system without hard links
        shutil.copyfile(old, new)


def _rounds_since_checkpoint(run: RunConfig, store: RunStore) -> int:
    """Only a peer with its state in files has such rounds."""
    with contextlib.suppress(*UNREADABLE):
        if (position := store.position.read_dict()) and (newest := newest_model(store, Wanted(run.fragments))).states:
            versions = position["versions"]
            return max(0, *(int(versions.get(str(state.fragment), 0)) - state.version for state in newest.states))
    return 0
