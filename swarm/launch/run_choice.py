"""Which run of a language model this peer takes part in.

A peer starts a new run from a run file, resumes the run that its home folder remembers, or asks the swarm (arrive.py).
"""

import contextlib
import dataclasses
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from swarm.averaging.state.global_state import GlobalState, initial_state_from_parts
from swarm.averaging.state.vectors import windows
from swarm.checkpoint.checkpoint import Checkpoint, write_checkpoint
from swarm.config import AccessConfig, PeerConfig, RunConfig, load_run
from swarm.config.describe import is_same_config
from swarm.config.local_paths import published
from swarm.data.files.local_files import FilesBelow, LocalFiles, no_such_folder
from swarm.data.sources.found_format import with_found_formats
from swarm.data.text.saved_settings import has_same_settings
from swarm.data.text.tokenizer import BYTES, load_tokenizer
from swarm.data.text.tokenizer_files import files_digest, has_tokenizer_of, read_tokenizer_files
from swarm.errors import ConfigError, SwarmError
from swarm.events import Check, Event, Warning
from swarm.export.provenance import store_provenance
from swarm.home.home import Home
from swarm.home.run_lookup import record_inputs, runs_of_file
from swarm.home.run_store import RunStore
from swarm.host.presets import run_file
from swarm.launch.base_rounding import is_rounded, with_training_kept
from swarm.launch.hub_revisions import with_hub_revisions
from swarm.launch.model_details import run_to_start
from swarm.launch.model_growth import with_grown_model
from swarm.model.architecture import architecture, check_positions, is_folder, read_config
from swarm.model.fragments import fragments_of
from swarm.model.model_builder import embed_local_config
from swarm.model.skeleton import build_skeleton
from swarm.model.source_config import with_file_config
from swarm.model.weights.initial_weights import is_sliceable
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, check_has_safetensors
from swarm.network.wire.keys import Keypair
from swarm.peer.callbacks import PeerCallback
from swarm.peer.data.long_rows import (
    describe_cut,
    example_sources,
    longest_example,
    plan_long_rows,
    with_longest_examples,
)
from swarm.peer.data.text_consent import starter_text_needs
from swarm.peer.join.disk_check import check_disk
from swarm.peer.join.first_part import plan_part
from swarm.peer.join.kept_model import keep_model, keep_owner_templates, store_extras
from swarm.peer.join.plugin_check import with_plugin_digests
from swarm.peer.join.run_folder import (
    FROM_PEERS,
    RunChoice,
    check_has_base,
    folder_stamp,
    is_unchanged,
    kept_base,
    resolve_base_folder,
    resumed_run,
)
from swarm.peer.join.upgrade import applied_model, is_confirmed
from swarm.peer.result.collector import is_needed_owner
from swarm.store.inputs import is_received, tokenizer_object
from swarm.store.references import NOT_HELD
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import (
    CPU,
    HeldModel,
    build_held_model,
    check_model,
    open_initial_state,
    parts_to_build,
)
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan
from swarm.units import is_path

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

    @property
    def is_only_source(self) -> bool:
        """Whether other peers can get the initial states only from this one."""
        return self.weights_from is not None and self.run.model.lora is None


def choose_run(
    config: PeerConfig,
    home: Home,
    device: torch.device,
    *,
    peer_id: str,
    emit: Callable[[Event], None] = lambda event: None,
    callbacks: Sequence[PeerCallback] = (),
) -> RunChoice:
    """Start a new run, or resume the one that the command means if the home folder has it. Uses no network, so that a
    bad run file fails first. Raises SwarmError."""
    if config.data is not None and not Path(config.data).expanduser().exists():
        raise no_such_folder(Path(config.data))
    if not config.new_swarm:
        stored = resumed_run(config, home)
        if stored is not None and stored.access is not None and stored.access.owner == peer_id:
            _keep_model(stored, home, config.base, None, emit)  # unless it has a copy already
        return RunChoice(stored, config.base)
    file = run_file(config.run)
    draft = resumed_draft(file, config.base, home.path, peer_id, emit)
    if draft is not None and home.run_store(draft.run.run_id).has_checkpoints():
        choice, others = RunChoice(draft.run, draft.base_folder), list[GlobalState]()
    else:
        draft = draft or _with_judged_base(_new_draft(config, peer_id, emit), config, home, device, peer_id, emit)
        choice, others = _begin(draft, config, home, device, peer_id, emit)
    assert choice.run is not None
    plan, held = choice.plan, choice.held
    run = choice.run
    for callback in callbacks:
        run = callback.prepare_run(run, home, _text_files(run, config), emit)
    store = home.run_store(run.run_id)
    store_extras(run, draft.weights_from, store)
    store_provenance(run, draft.weights_from, store)
    record_inputs(file, store)
    _keep_model(run, home, draft.base_folder, held, emit)
    if draft.weights_from is not None:
        store.base_stamp.write(folder_stamp(draft.weights_from))
    if others and (draft.is_only_source or is_needed_owner(run, peer_id)) and not store.has_checkpoints():
        states = sorted([*others, *(held.states.values() if held else ())], key=lambda state: state.fragment)
        write_checkpoint(store, Checkpoint(states, notes=NOT_HELD), num_fragments=run.fragments)
    if plan is not None and (kept := kept_base(run, store)):
        plan = dataclasses.replace(plan, planner=plan.planner.with_mode(base=kept))
    return RunChoice(run, draft.base_folder, plan, held)


def resumed_draft(
    file: Path, base: str | None, home: Path, peer_id: str, emit: Callable[[Event], None]
) -> RunDraft | None:
    """The run that this peer has started from the settings of `file`, and from the model that its folders have now."""
    written = load_run(file)
    for stored in runs_of_file(file, home):
        draft, store = RunDraft(stored, *_model_folders(written, base)), RunStore.of(home, stored.run_id)
        is_own = stored.access is None or stored.access.owner == peer_id
        is_meant = is_own and (store.inputs.exists() or is_confirmed(stored, file))
        if is_meant and _has_same_model(draft, written, home, emit):
            return draft
    return None


def _has_same_model(draft: RunDraft, written: RunConfig, home: Path, emit: Callable[[Event], None]) -> bool:
    """Whether the folders that the file names still have the tokenizer, the config and the weights of a stored run."""
    run, folder, source = draft.run, draft.weights_from, written.model.source
    if not _has_same_tokenizer(run, written, RunStore.of(home, run.run_id)):
        return False
    if source is not None and is_folder(source):
        config = read_config(Path(source).expanduser())
        with contextlib.suppress(ConfigError):  # changes that do not fit the weights have never been applied
            config = with_file_config(applied_model(written, run)).config or config
        if not is_same_config(config, run.model.config or {}):
            return False
    if folder is None or is_unchanged(folder, RunStore.of(home, run.run_id)):
        return True

    def on_state(state: GlobalState) -> None:
        emit(Check("model", f"checked part {state.fragment + 1} of {run.fragments} against {run.run_id}", 0.0))

    expected = list(zip(run.initial_digests, run.base_digests or [""] * run.fragments, strict=False))
    with contextlib.suppress(ConfigError):  # the weights do not even fit this run
        found = _read_digests(draft, range(len(expected)), BaseCache(home), on_state)
        return all(digests == expected[index] for index, digests in found)
    return False


def _has_same_tokenizer(run: RunConfig, written: RunConfig, store: RunStore) -> bool:
    """A folder that another version of transformers has saved again has other files. The run then uses its copy."""
    is_local = is_path(written.tokenizer) or Path(written.tokenizer).is_dir()
    if not is_local or has_tokenizer_of(run, written.tokenizer):
        return True
    copy = tokenizer_object(store.objects, run)
    return copy.is_dir() and has_same_settings(copy, Path(written.tokenizer).expanduser())


def _new_draft(config: PeerConfig, peer_id: str, emit: Callable[[Event], None]) -> RunDraft:
    """A new run has a nonce of its own. Without one, a peer that comes back from an earlier run of the same file would
    replace the new model."""
    draft = draft_run(config.run, config.base, is_pinned=True, emit=emit)
    files = _text_files(draft.run, config)
    run = run_to_start(draft.run, run_file(config.run), folder=draft.weights_from, files=files, emit=emit)
    run = with_longest_examples(run, files, draft.base_folder)
    run = dataclasses.replace(run, nonce=run.nonce or secrets.token_hex(8), initial_digests=[], base_digests=[])
    return dataclasses.replace(draft, run=with_owner(with_plugin_digests(run), peer_id))


def _with_judged_base(
    draft: RunDraft, config: PeerConfig, home: Home, device: torch.device, peer_id: str, emit: Callable[[Event], None]
) -> RunDraft:
    """The draft with a base that keeps the model's training. That reads all weights, so a start that lacks the memory
    or the disk for them is refused first."""
    run, folder = draft.run, draft.weights_from
    if not is_rounded(run):
        return draft
    config = dataclasses.replace(config, base=draft.base_folder)
    plan = _checked_plan(run, config, device, peer_id, None, lambda event: None)
    if folder is None and run.model.source and plan is not None and plan.fragment_span == (0, run.fragments):
        SafetensorsCheckpoint(run.model.source, revision=run.model.revision).download()
    files, cache = _text_files(run, config), BaseCache(home.path)
    run = with_training_kept(run, config, device, folder=folder, files=files, cache=cache, emit=emit)
    return dataclasses.replace(draft, run=run)


def _text_files(run: RunConfig, config: PeerConfig) -> LocalFiles:
    return LocalFiles() if config.data is None else FilesBelow(run, Path(config.data))


def _begin(
    draft: RunDraft, config: PeerConfig, home: Home, device: torch.device, peer_id: str, emit: Callable[[Event], None]
) -> tuple[RunChoice, list[GlobalState]]:
    """The run with its digests and this peer's part of it, and the initial states of other parts that it may keep."""
    config, run, others = dataclasses.replace(config, base=draft.base_folder), draft.run, list[GlobalState]()
    earlier = home.run_store(run.run_id) if run.initial_digests else None
    plan, held = _checked_plan(run, config, device, peer_id, earlier, emit), None

    def on_other(state: GlobalState) -> None:
        emit(Check("model", f"checked part {state.fragment + 1} of {run.fragments}, which others will hold", 0.0))
        # a mailbox takes only whole checkpoints
        if plan is None or draft.is_only_source or (config.rendezvous and run.is_private):
            others.append(_copied_to_file(state, home.path))

    cache = BaseCache(home.path, say=lambda text: emit(Check("model", text, 0.0)))
    if plan is None:
        run = _with_digests(run, dict(_read_digests(draft, range(run.fragments), cache, on_other)))
    else:
        mode, part = plan.planner.memory_mode, plan.fragment_span
        run, held = complete_run(draft, part=part, device=device, cache=cache, mode=mode, on_other=on_other)
    return RunChoice(published(run) if earlier is None else draft.run, draft.base_folder, plan, held), others


def _checked_plan(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    peer_id: str,
    earlier: RunStore | None,
    emit: Callable[[Event], None],
) -> HoldingPlan | None:
    """`_plan_start`, which also raises DiskFull."""
    plan = _plan_start(run, config, device, peer_id, earlier, emit)
    if plan is not None or is_needed_owner(run, peer_id):
        check_disk(run, plan, config, earlier, emit)
    return plan


def _plan_start(
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    peer_id: str,
    earlier: RunStore | None,
    emit: Callable[[Event], None],
) -> HoldingPlan | None:
    """None if the starter trains nothing. `earlier` is the folder of a stored run that has no checkpoint yet."""
    if config.role != "trainer":
        return None
    text = starter_text_needs(run, config, earlier)
    plan_run = partial(plan_part, config=config, device=device, statuses={}, peer_id=peer_id, store=earlier, text=text)
    try:
        plan = plan_run(run)
    except DoesNotFit as error:
        if run.share_text or (run.has_common_text and is_needed_owner(run, peer_id)):
            return None
        error.do += ". With --share-text, your friends can train it without this machine"
        raise
    if plan.fragment_span[0] > 0 or not example_sources(run):
        return plan
    longest = longest_example(run, None if run.share_text else _text_files(run, config), config.base)
    plan = plan_long_rows(plan, longest, plan_run)
    if longest > plan.longest_row:
        emit(Warning(describe_cut(plan, longest)))
    return plan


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
    try:
        keep_owner_templates(run, store, source, Keypair(home.key_bytes()))
        if kept_base(run, store):
            return
        source = None if is_received(source) else source
        keep_model(run, home.path, source, held)
        if source is not None:
            store.base_stamp.write(folder_stamp(source))
    except SwarmError as error:
        emit(Warning(f"this run needs {source or run.tokenizer} unchanged, since it has no copy: {error.summary}"))


def draft_run(
    file: str | None,
    base: str | None = None,
    *,
    is_pinned: bool = False,
    emit: Callable[[Event], None] = lambda event: None,
) -> RunDraft:
    """Read and check a run file (the demo run without one). `base`: folder of the frozen base model, where the run file
    does not name it. `is_pinned`: the run gets the present commits of the hub. Raises ConfigError."""
    draft = dataclasses.replace(with_found_formats(load_run(run_file(file))), text_digest="")
    if is_pinned:
        draft = with_hub_revisions(draft)
    folders, source = _model_folders(draft, base), draft.model.source
    if source is not None and not is_folder(source):
        check_has_safetensors(source, revision=draft.model.revision)
    run = embed_local_config(with_grown_model(draft, run_file(file), emit))
    check_model(run)
    check_positions(architecture(run), run.train.sequence_length)
    load_tokenizer(run, rows=architecture(run).get_text_config().vocab_size)  # the run is unusable without it
    return RunDraft(_with_tokenizer_digest(run), *folders)


def _model_folders(written: RunConfig, base: str | None) -> tuple[str | None, str | None]:
    """The `base_folder` and `weights_from` of a draft. Raises ConfigError."""
    base = None if base == FROM_PEERS else base  # there are none yet
    check_has_base(written, base)
    source = written.model.source
    folder = base or (source if source is not None and is_folder(source) else None)
    return (None if written.model.lora is None else folder), folder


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
    digests = dict(_read_digests(draft, others, cache if folder else None, on_other))  # first, while memory is free
    held = (mode or MemoryMode()).build_model(run, device, part=part, weights_from=folder, cache=cache)
    return _with_digests(run, digests | _digests_of(held)), held


def _read_digests(
    draft: RunDraft, fragments: Sequence[int], cache: BaseCache | None, on_state: Callable[[GlobalState], None]
) -> Iterator[tuple[int, tuple[str, str]]]:
    """The items of `_Digests`, which are read a part at a time."""
    run = draft.run

    def read(first: int, end: int) -> _Digests:
        if end - first == 1 and run.model.lora is None and is_sliceable(skeleton := build_skeleton(run)):
            states = [open_initial_state(run, fragments_of(run, skeleton)[first], draft.weights_from)]
            digests = {first: (states[0].digest, "")}
        else:
            part = build_held_model(run, part=(first, end), weights_from=draft.weights_from, cache=cache)
            states, digests = list(part.states.values()), _digests_of(part)
        for state in states:
            on_state(state)
        return digests

    for first, end in parts_to_build(run, fragments):
        yield from read(first, end).items()


def _digests_of(held: HeldModel) -> _Digests:
    return {index: (state.digest, held.base_digests.get(index, "")) for index, state in held.states.items()}


def _with_digests(run: RunConfig, digests: _Digests) -> RunConfig:
    initial, base = zip(*(digests[index] for index in range(run.fragments)), strict=True)
    return dataclasses.replace(run, initial_digests=list(initial), base_digests=list(filter(None, base)))


def _with_tokenizer_digest(run: RunConfig) -> RunConfig:
    if run.tokenizer == BYTES:
        return run
    # a folder's bare name would be a hub id to other peers
    name = f"./{run.tokenizer}" if Path(run.tokenizer).is_dir() and not is_path(run.tokenizer) else run.tokenizer
    digest = files_digest(read_tokenizer_files(name, run.tokenizer_revision))
    return dataclasses.replace(run, tokenizer=name, tokenizer_digest=digest)


def with_owner(run: RunConfig, peer_id: str) -> RunConfig:
    """The run as `peer_id` starts it. Raises ConfigError where the run file says that it belongs to another peer."""
    access = run.access or AccessConfig()
    if access.owner not in (None, peer_id):
        raise ConfigError(
            "this run belongs to another peer",
            why=f"access.owner is {access.owner}, and this one is {peer_id}",
            do="leave access.owner out, or start it with the owner's home folder",
        )
    return dataclasses.replace(run, access=dataclasses.replace(access, owner=peer_id))
