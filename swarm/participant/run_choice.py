"""Which run of a language model this peer takes part in.

A peer starts a new run from a run file, resumes the run that its home folder remembers, or asks the swarm (arrive.py).
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from swarm.averaging.state.rules import rules_of
from swarm.config import SPOKEN_FORMATS, AccessConfig, PeerConfig, RunConfig, load_run
from swarm.config.reader import load_yaml
from swarm.data.files.local_files import FilesBelow, LocalFiles, no_such_folder
from swarm.data.sources.found_format import with_found_formats
from swarm.data.text.tokenizer import BYTES, load_tokenizer
from swarm.data.text.tokenizer_files import files_digest, read_tokenizer_files
from swarm.errors import ConfigError, SwarmError
from swarm.events import Check, Event
from swarm.host.home import Home
from swarm.host.presets import run_file
from swarm.host.saved_run import saved_run
from swarm.model.architecture import architecture, check_positions, is_folder
from swarm.model.model_builder import embed_local_config
from swarm.model.safetensors_reader import check_has_safetensors
from swarm.participant.first_part import plan_part
from swarm.participant.hub_revisions import remember_hub_revisions, with_hub_revisions
from swarm.participant.run_folder import FROM_PEERS, RunChoice, check_has_base, resumed_run
from swarm.participant.text.text_origin import prepare_shared_text
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.held_model import CPU, HeldModel, build_held_model, check_model
from swarm.train.holding.model_details import run_to_start
from swarm.train.holding.model_sharing import store_extras
from swarm.units import is_path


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
        return RunChoice(resumed_run(config, home), config.base)
    draft = draft_run(config.run, config.base, home=home.path)
    files = LocalFiles() if config.data is None else FilesBelow(draft.run, Path(config.data))
    run = run_to_start(draft.run, run_file(config.run), home.path, folder=draft.weights_from, files=files, emit=emit)
    draft = dataclasses.replace(draft, run=with_owner(run, peer_id))
    config = dataclasses.replace(config, base=draft.base_folder)
    plan = plan_part(draft.run, config, device, statuses={}, peer_id=peer_id)
    cache = BaseCache(home.path, say=lambda text: emit(Check("model", text, 0.0)))
    streamed = plan.planner.memory_mode.streamed_layers
    run, held = complete_run(draft, part=plan.fragment_span, device=device, cache=cache, streamed_layers=streamed)
    run = as_started_here(run, home, file=run_file(config.run), peer_id=peer_id)
    files = LocalFiles() if config.data is None else FilesBelow(run, Path(config.data))
    run = prepare_shared_text(run, home, files, emit)
    store_extras(run, draft.weights_from, home.run_folder(run.run_id))
    remember_hub_revisions(run, run_file(config.run), home.run_folder(run.run_id))
    return RunChoice(run, draft.base_folder, plan, held)


def draft_run(file: str | None, base: str | None = None, *, home: Path | None = None) -> RunDraft:
    """Read and check a run file (the demo run without one). `base`: folder of the frozen base model, where the run file
    does not name it. With the `home` folder in which it starts, the run is pinned to hub commits.
    Raises ConfigError."""
    draft = dataclasses.replace(with_found_formats(load_run(run_file(file))), text_digest="")
    if home is not None:
        draft = with_hub_revisions(draft, run_file(file), home)
    base = None if base == FROM_PEERS else base  # there are none yet
    check_has_base(draft, base)
    source = draft.model.source
    if base is None and draft.model.lora is not None and source is not None and is_folder(source):
        base = source
    run = embed_local_config(draft)
    if run.model.source is not None:
        check_has_safetensors(run.model.source, revision=run.model.revision)
    check_model(run)
    check_positions(architecture(run), run.train.sequence_length)
    load_tokenizer(run, rows=architecture(run).get_text_config().vocab_size)  # the run is unusable without it
    run = _with_tokenizer_digest(run)
    return RunDraft(run, base, base or (source if run.model.source is None else None))


def complete_run(
    draft: RunDraft,
    *,
    part: tuple[int, int] | None = None,
    device: torch.device = CPU,
    cache: BaseCache | None = None,
    streamed_layers: int = 0,
) -> tuple[RunConfig, HeldModel]:
    """The run config with the digests of its initial weights, ready to be published, and the model that this peer
    holds: the fragments [first, end) of `part`, or all of them. The other options are for a frozen base. Raises
    ConfigError."""
    run, folder = draft.run, draft.weights_from
    if part not in (None, (0, run.fragments)) and folder is not None and run.model.lora is None:
        raise ConfigError(
            "a run from weights in a folder must be started by a peer that holds all of it",
            why=f"no other peer could read the other fragments' weights from {folder}",
            do="start it on a machine that fits it whole, without --fragments, or name a model of the hub",
        )
    held = build_held_model(
        run, part=part, weights_from=folder, device=device, cache=cache, streamed_layers=streamed_layers
    )
    digests = {index: state.digest for index, state in held.states.items()}
    base_digests = dict(held.base_digests)
    for index in range(run.fragments):  # one at a time, because together they may not fit into memory
        if index not in digests:
            other = build_held_model(run, part=(index, index + 1), weights_from=folder)
            digests[index] = other.states[index].digest
            base_digests |= other.base_digests
    return dataclasses.replace(
        run,
        initial_digests=[digests[index] for index in range(run.fragments)],
        base_digests=[base_digests[index] for index in sorted(base_digests)],
    ), held


def as_started_here(run: RunConfig, home: Home, *, file: Path, peer_id: str) -> RunConfig:
    """The run with these settings that the home folder has, or else a new one. `run` is as its `file` says.

    A new run has the newest format unless the file names one, and from format 3 on its starter as owner. It has a nonce
    of its own: without one, a peer that comes back from an earlier run of the same file would replace the new model.
    """
    forms = [run]
    if file.resolve().parent == run_file(None).resolve().parent:  # ready-made files had older formats in each release
        forms += [dataclasses.replace(run, format=2), dataclasses.replace(run, format=1, tokenizer_digest="")]
    if stored := _stored_run(home, forms):
        return stored
    forms = [run]
    if "format" not in load_yaml(file):  # each release since format 3 has chosen its own newest one
        formats = range(SPOKEN_FORMATS[1], max(run.format, 3) - 1, -1)
        forms = [_with_tokenizer_digest(dataclasses.replace(run, format=number)) for number in formats]
    if rules_of(forms[0]).is_amendable and run.access is None:
        forms = [dataclasses.replace(form, access=AccessConfig(owner=peer_id)) for form in forms]
    if not rules_of(forms[0]).is_protected:
        return run
    return _stored_run(home, forms) or dataclasses.replace(forms[0], nonce=run.nonce or secrets.token_hex(8))


def _stored_run(home: Home, forms: Sequence[RunConfig]) -> RunConfig | None:
    """The newest run in the home folder with the settings of one of `forms`. The shared text is no setting: an earlier
    run keeps the one that it has."""
    for file in sorted(home.path.glob(f"runs/{forms[0].name}-*/run.json"), key=os.path.getmtime, reverse=True):
        with contextlib.suppress(SwarmError):
            earlier = saved_run(home, file.parent.name)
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
