"""Which run of a language model this peer takes part in.

A peer starts a new run from a run file, resumes the run that its home folder remembers, or asks the swarm (arrive.py).
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from swarm.averaging.state.global_state import GlobalState, initial_state_from_parts
from swarm.averaging.state.rules import rules_of
from swarm.averaging.state.vectors import windows
from swarm.config import SPOKEN_FORMATS, AccessConfig, PeerConfig, RunConfig, load_run
from swarm.config.gpt_jt import PLAIN_AVERAGING, as_in_format_8, as_published
from swarm.config.reader import load_yaml
from swarm.data.files.local_files import FilesBelow, LocalFiles, no_such_folder
from swarm.data.shared.manifest import file_sources
from swarm.data.sources.found_format import with_found_formats
from swarm.data.text.tokenizer import BYTES, load_tokenizer
from swarm.data.text.tokenizer_files import files_digest, read_tokenizer_files
from swarm.errors import ConfigError, SwarmError
from swarm.events import Check, Event, Warning
from swarm.host.home import Home
from swarm.host.presets import is_preset, run_file
from swarm.host.saved_run import saved_run, saved_runs
from swarm.host.store.run_store import RunStore
from swarm.model.architecture import architecture, check_positions, checkpoint_config, is_folder, trains_towers
from swarm.model.base.received_base import is_received
from swarm.model.export.provenance import store_provenance
from swarm.model.fragments import fragments_of
from swarm.model.model_builder import embed_local_config
from swarm.model.skeleton import build_skeleton
from swarm.model.weights.initial_weights import is_sliceable
from swarm.model.weights.safetensors_reader import check_has_safetensors
from swarm.participant.collector import is_needed_owner
from swarm.participant.entry.disk_check import check_disk
from swarm.participant.entry.first_part import plan_part
from swarm.participant.entry.hub_revisions import remember_hub_revisions, with_hub_revisions
from swarm.participant.entry.run_folder import (
    FROM_PEERS,
    RunChoice,
    check_has_base,
    folder_stamp,
    is_unchanged,
    kept_base,
    resolve_base_folder,
    resumed_run,
)
from swarm.participant.text.text_origin import prepare_shared_text
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.held_model import CPU, HeldModel, build_held_model, check_model, open_initial_state
from swarm.train.holding.kept_model import keep_model
from swarm.train.holding.model_details import run_to_start
from swarm.train.holding.model_growth import with_grown_model
from swarm.train.holding.model_sharing import store_extras
from swarm.train.holding.plan.memory_modes import MemoryMode
from swarm.train.holding.plan.memory_planner import DoesNotFit, HoldingPlan
from swarm.train.storage.checkpoint import NOT_HELD, Checkpoint, write_checkpoint
from swarm.units import is_path

_KEYS_AS_WRITTEN = ("name", "data", "phases", "fragments", "seed", "train", "averaging", "pipeline", "share_text")
"""The keys of a preset that its starter does not fill in"""
_Digests = dict[int, tuple[str, str]]
"""fragment -> the digests of its initial state and of its frozen base, if it has one"""


@dataclass(frozen=True)
class RunDraft:
    """A run file as a person wrote it, checked, but without the digests of the run's initial weights."""

    run: RunConfig
    base_folder: str | None
    """folder of the frozen base model"""
    weights_from: str | None
    """folder whose weights the run starts from; None: they are drawn, or come from the hub"""


def choose_run(
    config: PeerConfig,
    home: Home,
    device: torch.device,
    *,
    peer_id: str,
    emit: Callable[[Event], None] = lambda event: None,
) -> RunChoice:
    """Start a new run, or resume the one that the command means if the home folder has it. Uses no network, so that a
    bad run file fails first. Raises SwarmError."""
    if config.data is not None and not Path(config.data).expanduser().exists():
        raise no_such_folder(Path(config.data))
    if not config.new_swarm:
        stored = resumed_run(config, home)
        if stored is not None and stored.access is not None and stored.access.owner == peer_id:
            _keep_model(stored, home, config.base, None, emit)  # earlier releases made no copy
        return RunChoice(stored, config.base)
    draft = draft_run(config.run, config.base, home=home.path, peer_id=peer_id, emit=emit)
    files = LocalFiles() if config.data is None else FilesBelow(draft.run, Path(config.data))
    run = run_to_start(draft.run, run_file(config.run), home.path, folder=draft.weights_from, files=files, emit=emit)
    draft = dataclasses.replace(draft, run=with_owner(run, peer_id))
    config, file = dataclasses.replace(config, base=draft.base_folder), run_file(config.run)
    plan, held, others = None, None, list[GlobalState]()
    is_only_source = draft.weights_from is not None and run.model.lora is None  # of the initial states

    def on_other(state: GlobalState) -> None:
        emit(Check("model", f"checked part {state.fragment + 1} of {run.fragments}, which others will hold", 0.0))
        # a mailbox takes only whole checkpoints
        if plan is None or is_only_source or (config.rendezvous and run.is_private):
            others.append(_copied_to_file(state, home.path))

    if stored := _stored_with_same_weights(draft, home, file=file, peer_id=peer_id):
        run = stored
    else:
        cache = BaseCache(home.path, say=lambda text: emit(Check("model", text, 0.0)))
        similar = list(_with_same_settings(draft, home, file=file, peer_id=peer_id))
        earlier = home.run_store(similar[0].run_id) if similar else None
        plan = _plan_start(draft.run, config, device, peer_id, earlier)
        if plan is not None or is_needed_owner(draft.run, peer_id):
            check_disk(draft.run, plan, config, earlier, emit)
        if plan is None:
            run = _with_digests(draft.run, _read_digests(draft, range(run.fragments), cache, on_other))
        elif plan.planner.memory_mode.retention.in_files and (
            stored := _stored_with_same_digests(draft, home, similar)
        ):
            run = stored
        else:
            mode = plan.planner.memory_mode
            run, held = complete_run(
                draft, part=plan.fragment_span, device=device, cache=cache, mode=mode, on_other=on_other
            )
        run = stored or as_started_here(run, home, file=file, peer_id=peer_id)
    files = LocalFiles() if config.data is None else FilesBelow(run, Path(config.data))
    run = prepare_shared_text(run, home, files, emit)
    store = home.run_store(run.run_id)
    store_extras(run, draft.weights_from, store)
    store_provenance(run, draft.weights_from, store)
    remember_hub_revisions(run, file, store)
    _keep_model(run, home, draft.base_folder, held, emit)
    if others and (is_only_source or is_needed_owner(run, peer_id)) and not store.has_checkpoints():
        states = sorted([*others, *(held.states.values() if held else ())], key=lambda state: state.fragment)
        write_checkpoint(store.checkpoints, Checkpoint(states, notes=NOT_HELD), num_fragments=run.fragments)
    if plan is not None and (kept := kept_base(run, store)):
        plan = dataclasses.replace(plan, planner=plan.planner.with_mode(base=kept))
    return RunChoice(run, draft.base_folder, plan, held)


def _plan_start(
    run: RunConfig, config: PeerConfig, device: torch.device, peer_id: str, earlier: RunStore | None
) -> HoldingPlan | None:
    """None if the starter trains nothing. `earlier` has the run that it resumes if the weights are the same."""
    if config.role != "trainer":
        return None
    has_own_text = bool(file_sources(run)) and not run.share_text
    try:
        return plan_part(run, config, device, statuses={}, peer_id=peer_id, store=earlier, has_own_text=has_own_text)
    except DoesNotFit as error:
        if run.share_text or (run.has_common_text and is_needed_owner(run, peer_id)):
            return None
        error.do += ". With --share-text, your friends can train it without this machine"
        raise


def _stored_with_same_weights(draft: RunDraft, home: Home, *, file: Path, peer_id: str) -> RunConfig | None:
    """The run that the draft resumes, if that is known without reading the weights: they are those of the same hub
    commit, or of an unchanged folder."""
    is_pinned = draft.weights_from is None and re.fullmatch("[0-9a-f]{40}", draft.run.model.revision or "")
    for stored in _with_same_settings(draft, home, file=file, peer_id=peer_id):
        store = home.run_store(stored.run_id)
        if is_pinned or (draft.weights_from is not None and is_unchanged(draft.weights_from, store)):
            return stored if store.has_checkpoints() else None
    return None


def _stored_with_same_digests(draft: RunDraft, home: Home, candidates: Sequence[RunConfig]) -> RunConfig | None:
    """The run that the draft resumes. This reads the initial weights, but does not write them to disk again."""
    if not candidates or draft.run.model.lora is not None or not is_sliceable(build_skeleton(draft.run)):
        return None
    run = _with_digests(draft.run, _read_digests(draft, range(draft.run.fragments), None, lambda state: None))
    same = (stored for stored in candidates if stored.initial_digests == run.initial_digests)
    return next((stored for stored in same if home.run_store(stored.run_id).has_checkpoints()), None)


def _with_same_settings(draft: RunDraft, home: Home, *, file: Path, peer_id: str) -> Iterator[RunConfig]:
    """The stored runs that the draft would resume if it had their weights."""
    for stored in saved_runs(home.path):
        if stored.model == draft.run.model and stored.fragments == draft.run.fragments:
            run = dataclasses.replace(
                draft.run, initial_digests=stored.initial_digests, base_digests=stored.base_digests
            )
            if as_started_here(run, home, file=file, peer_id=peer_id).run_id == stored.run_id:
                yield stored


def _copied_to_file(state: GlobalState, folder: Path) -> GlobalState:
    """An initial state that takes no memory. Raises HomeError."""
    numel = state.weights.numel()
    parts = ((start, state.read_weights(start, end)) for start, end in windows(numel))
    return initial_state_from_parts(state.fragment, numel, parts, len(state.buffers), folder=folder)


def _keep_model(
    run: RunConfig, home: Home, base: str | None, held: HeldModel | None, emit: Callable[[Event], None]
) -> None:
    store = home.run_store(run.run_id)
    source = resolve_base_folder(run, store, base)
    if kept_base(run, store):
        return
    source = None if is_received(source) else source
    try:
        keep_model(run, home.path, source, held)
        if source is not None:
            store.base_stamp.write(folder_stamp(source))
    except SwarmError as error:
        emit(Warning(f"this run needs {source or run.tokenizer} unchanged, since it has no copy: {error.summary}"))


def draft_run(
    file: str | None,
    base: str | None = None,
    *,
    home: Path | None = None,
    peer_id: str = "",
    emit: Callable[[Event], None] = lambda event: None,
) -> RunDraft:
    """Read and check a run file (the demo run without one). `base`: folder of the frozen base model, where the run file
    does not name it. With the `home` folder in which `peer_id` starts it, the run is pinned to hub commits.
    Raises ConfigError."""
    draft = load_run(run_file(file))
    if home is not None and is_preset(run_file(file)):
        draft = _with_stored_format(draft, home, peer_id)
    draft = dataclasses.replace(with_found_formats(draft), text_digest="")
    if home is not None:
        draft = with_hub_revisions(draft, run_file(file), home)
    base = None if base == FROM_PEERS else base  # there are none yet
    check_has_base(draft, base)
    source = draft.model.source
    if base is None and draft.model.lora is not None and source is not None and is_folder(source):
        base = source
    if source is not None and not is_folder(source):
        check_has_safetensors(source, revision=draft.model.revision)
    run = embed_local_config(with_grown_model(draft, run_file(file), home, emit))
    check_model(run)
    check_positions(architecture(run), run.train.sequence_length)
    load_tokenizer(run, rows=architecture(run).get_text_config().vocab_size)  # the run is unusable without it
    run = _with_tokenizer_digest(run)
    return RunDraft(run, base, base or (source if run.model.source is None else None))


def _with_stored_format(preset: RunConfig, home: Path, peer_id: str) -> RunConfig:
    """Presets move to the newest format with each release. If this peer has started one before, it keeps that run's
    format and method, so that the same command resumes the run."""
    for stored in saved_runs(home):
        is_own = stored.access in (None, AccessConfig(owner=peer_id))
        earlier = as_published(preset) if stored.averaging == PLAIN_AVERAGING else preset
        if any(source.fill_rows for source in preset.sources.values()) and not rules_of(stored).fills_task_rows:
            earlier = as_in_format_8(earlier)
        if is_own and all(getattr(stored, key) == getattr(earlier, key) for key in _KEYS_AS_WRITTEN):
            earlier = dataclasses.replace(earlier, format=stored.format)
            pinned = dataclasses.replace(earlier, tokenizer_revision=stored.tokenizer_revision)
            if _with_tokenizer_digest(pinned).tokenizer_digest == stored.tokenizer_digest:
                return earlier
    return preset


def complete_run(
    draft: RunDraft,
    *,
    part: tuple[int, int] | None = None,
    device: torch.device = CPU,
    cache: BaseCache | None = None,
    mode: MemoryMode | None = None,
    on_other: Callable[[GlobalState], None] = lambda state: None,
) -> tuple[RunConfig, HeldModel]:
    """The run config with the digests of its initial weights, ready to be published, and the model that this peer
    holds: the fragments [first, end) of `part`, or all of them. `on_other` gets the initial states of the rest.
    `cache` is for a frozen base. Raises ConfigError."""
    run, folder = draft.run, draft.weights_from
    others = [index for index in range(run.fragments) if part is not None and index not in range(*part)]
    digests = _read_digests(draft, others, cache if folder else None, on_other)  # first, while memory is free
    held = (mode or MemoryMode()).build_model(run, device, part=part, weights_from=folder, cache=cache)
    return _with_digests(run, digests | _digests_of(held)), held


def _read_digests(
    draft: RunDraft, fragments: Iterable[int], cache: BaseCache | None, on_state: Callable[[GlobalState], None]
) -> _Digests:
    run = draft.run

    def read(index: int) -> tuple[str, str]:
        if run.model.lora is None and is_sliceable(skeleton := build_skeleton(run)):
            state = open_initial_state(run, fragments_of(run, skeleton)[index], draft.weights_from)
            digests = state.digest, ""
        else:
            part = build_held_model(run, part=(index, index + 1), weights_from=draft.weights_from, cache=cache)
            state = part.states[index]
            digests = _digests_of(part)[index]
        on_state(state)
        return digests

    return {index: read(index) for index in fragments}


def _digests_of(held: HeldModel) -> _Digests:
    return {index: (state.digest, held.base_digests.get(index, "")) for index, state in held.states.items()}


def _with_digests(run: RunConfig, digests: _Digests) -> RunConfig:
    initial, base = zip(*(digests[index] for index in range(run.fragments)), strict=True)
    return dataclasses.replace(run, initial_digests=list(initial), base_digests=list(filter(None, base)))


def as_started_here(run: RunConfig, home: Home, *, file: Path, peer_id: str) -> RunConfig:
    """The run with these settings that the home folder has, or else a new one. `run` is as its `file` says.

    A new run has the newest format unless the file names one, and from format 3 on its starter as owner. It has a nonce
    of its own: without one, a peer that comes back from an earlier run of the same file would replace the new model.
    """
    forms = [run]
    if stored := _stored_run(home, forms):
        return stored
    if "format" not in load_yaml(file):  # each release since format 3 has chosen its own newest one
        formats = range(SPOKEN_FORMATS[1], max(run.format, 3) - 1, -1)
        forms = [_with_tokenizer_digest(dataclasses.replace(run, format=number)) for number in formats]
    if rules_of(forms[0]).is_amendable and run.access is None:
        forms = [dataclasses.replace(form, access=AccessConfig(owner=peer_id)) for form in forms]
    if not rules_of(forms[0]).is_protected:
        return run
    if stored := _stored_run(home, forms):
        return stored
    config = checkpoint_config(run)  # the digests were made with the towers or without them
    newest = next(one for one in forms if trains_towers(config, one.format) == trains_towers(config, run.format))
    return dataclasses.replace(newest, nonce=run.nonce or secrets.token_hex(8))


def _stored_run(home: Home, forms: Sequence[RunConfig]) -> RunConfig | None:
    """The newest run in the home folder with the settings of one of `forms`. The shared text is no setting: an earlier
    run keeps the one that it has."""
    for store in RunStore.all_in(home.path, f"{forms[0].name}-*"):
        with contextlib.suppress(SwarmError):
            earlier = saved_run(home, store.run_id)
            settings = dataclasses.replace(earlier, nonce=forms[0].nonce and earlier.nonce, text_digest="")
            if settings.run_id in (one.run_id for one in forms):
                return earlier
    return None


def _with_tokenizer_digest(run: RunConfig) -> RunConfig:
    if not rules_of(run).is_protected or run.tokenizer == BYTES:
        return run
    # a folder's bare name would be a hub id to other peers
    name = f"./{run.tokenizer}" if Path(run.tokenizer).is_dir() and not is_path(run.tokenizer) else run.tokenizer
    digest = files_digest(read_tokenizer_files(name, run.tokenizer_revision))
    return dataclasses.replace(run, tokenizer=name, tokenizer_digest=digest)


def with_owner(run: RunConfig, peer_id: str) -> RunConfig:
    """The run as `peer_id` starts it. Raises ConfigError where the run file says that it belongs to another peer."""
    if run.access is None or run.access.owner == peer_id:
        return run
    if run.access.owner is not None:
        raise ConfigError(
            "this run belongs to another peer",
            why=f"access.owner is {run.access.owner}, and this one is {peer_id}",
            do="leave access.owner out, or start it with the owner's home folder",
        )
    return dataclasses.replace(run, access=dataclasses.replace(run.access, owner=peer_id))
