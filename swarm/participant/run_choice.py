"""Which run this peer takes part in, and where the run is kept on this computer.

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
from swarm.data.files.local_files import FROM_NETWORK, FilesBelow, LocalFiles, no_such_folder
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.found_format import with_found_formats
from swarm.data.text.tokenizer import BYTES, load_tokenizer
from swarm.data.text.tokenizer_files import files_digest, read_tokenizer_files
from swarm.errors import ConfigError, SwarmError
from swarm.events import Check, Event
from swarm.host.gated_models import use_local_copy
from swarm.host.home import Home, atomic_write
from swarm.host.presets import run_file
from swarm.host.saved_run import saved_run
from swarm.model.architecture import architecture, check_positions, is_folder
from swarm.model.model_builder import embed_local_config
from swarm.model.received_base import RECEIVED_FOLDER
from swarm.model.safetensors_reader import check_has_safetensors
from swarm.network.access.membership import run_of_ticket
from swarm.network.discovery.join import MAX_TRUSTED
from swarm.network.wire.maddr import peer_id_of
from swarm.participant.first_part import plan_part
from swarm.participant.hub_revisions import remember_hub_revisions, with_hub_revisions
from swarm.participant.text.text_origin import TEXT_FOLDER, is_text_origin, prepare_shared_text
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.held_model import CPU, HeldModel, build_held_model, check_model
from swarm.train.holding.model_details import run_to_start
from swarm.train.holding.model_sharing import shares_base, shares_tokenizer, store_extras
from swarm.train.holding.planner import HoldingPlan
from swarm.units import is_path

DATA_FILE, TRUSTED_FILE = "data.txt", "joined-through.txt"
"""in a run's folder: the folder that the run may read text files in, or `STARTED_HERE`; and the ids of the peers in the
join command"""
STARTED_HERE = "started here"
FROM_PEERS = "swarm"
"""The value of `--base` that downloads the base from other peers"""
_KINDS_OF_TEXT = {"text": "text", "chat": "chats", "pairs": "preference pairs", "prompts": "prompts"}
NOT_KNOWN = "whether you started this run yourself is not known (older home folders do not record it)"


@dataclass(frozen=True)
class RunChoice:
    run: RunConfig | None
    """None: the run is found in the swarm"""
    base_folder: str | None
    """where this computer has the frozen base model, as far as the command line and the run file say"""
    plan: HoldingPlan | None = None
    """which fragments to hold; only for a new run"""
    held: HeldModel | None = None
    """those fragments at the start of the run; only for a new run"""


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


def resumed_run(config: PeerConfig, home: Home) -> RunConfig | None:
    """The stored run that the options name. None: a join command names none that the home folder has."""
    if not config.initial_peers:
        return saved_run(home, config.run_id)
    with contextlib.suppress(SwarmError):
        if run_id := run_of_ticket((config.ticket or "").strip().lower()) or config.run_id:
            return saved_run(home, run_id) if config.run_id in (None, run_id) else None
    return None


def run_joined_before(config: PeerConfig, home: Home) -> RunConfig | None:
    """For a join command that names no run: the last run, if it was joined through one of the same peers. They may be
    in another run by now, so it is resumed only if none of them answers."""
    if not config.ticket and not config.run_id:
        with contextlib.suppress(SwarmError):
            run = saved_run(home)
            if set(map(peer_id_of, config.initial_peers)) & set(_saved_trusted(home.run_folder(run.run_id))):
                return run
    return None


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


def check_has_base(run: RunConfig, base: str | None) -> None:
    """Raises ConfigError where a `base` folder is given to a run that has no frozen base model, or is no folder."""
    if base is not None and run.model.lora is None:
        raise ConfigError(
            "--base does not apply to this run", why="it trains all weights, and has no frozen base", do="leave it out"
        )
    if base is not None and not Path(base).expanduser().is_dir():
        raise ConfigError(
            f"there is no folder {base}",
            why="--base is where this machine has the run's frozen model",
            do="check the path",
        )


def resolve_base_folder(run: RunConfig, folder: Path, base: str | None) -> str | None:
    """The folder with the frozen base model and the tokenizer: the user's copy, or the one for what other peers send.
    A given `base` is saved in the run's `folder` and found there at the next start. None: the run needs none.
    Raises ConfigError."""
    file, received = folder / "base.txt", folder / RECEIVED_FOLDER
    if base == FROM_PEERS:
        file.unlink(missing_ok=True)
    elif base is not None:
        check_has_base(run, base)
        atomic_write(file, str(Path(base).expanduser().resolve()).encode())
    if file.is_file():
        allow_local_copy(run, copy := file.read_text(encoding="utf-8"))
        return copy
    if needs_model_from_peers(run, base):
        received.mkdir(exist_ok=True)
    return str(received) if received.is_dir() else None


def allow_local_copy(run: RunConfig, base: str) -> None:
    """Read the config and tokenizer of a hub model from the user's copy in `base`, if the hub does not give them."""
    if run.model.source is not None and not is_path(run.model.source) and is_folder(base):
        try:
            architecture(run)
        except SwarmError:
            use_local_copy(run.model.source, base)


def needs_model_from_peers(run: RunConfig, base: str | None) -> bool:
    """Whether a newcomer with this `--base` depends on other peers for the frozen base, the tokenizer or the extras."""
    is_from_folder = run.extras_digest or (shares_base(run) and run.model.source is None) or shares_tokenizer(run)
    return base == FROM_PEERS or (base is None and bool(is_from_folder))


def join_command_note(run: RunConfig) -> str:
    """A sentence that says what a friend must add to the join command; empty if nothing."""
    formats = set() if run.share_text else {source.format for source in file_sources(run).values()}
    kinds = sorted({_KINDS_OF_TEXT.get(name, "tasks") for name in formats})
    needed = [f"--data FOLDER ({' and '.join(kinds)} of their own; this run shares none)"] if kinds else []
    if run.model.lora is not None and run.model.source is None and not shares_base(run):
        needed.append("--base FOLDER (a copy of the model)")
    for phase in run.phases:
        if phase.reward_digest:
            needed.append(f"--reward {phase.reward} (their own copy of that file; code is never sent)")
    return f"They add {' and '.join(needed)}" if needed else ""


def trusted_peers(folder: Path, config: PeerConfig, *, me: str, told: Sequence[str] = ()) -> list[str]:
    """The peers that this one trusts before it has a history: itself if it has started the run, else the peers in
    its join command and those that they trusted (`told`). So all who join a young run trust the peer that
    began it. It is saved in the run's `folder` for the next start."""
    told = told or _saved_trusted(folder)  # the peers in the join command may be offline this time
    joined = sorted({peer_id_of(maddr) for maddr in config.initial_peers} - {me})[:MAX_TRUSTED]
    named = [me] if config.new_swarm else list(dict.fromkeys([*told[: MAX_TRUSTED - len(joined)], *joined]))
    if named:
        atomic_write(folder / TRUSTED_FILE, "\n".join(named).encode())
    return _saved_trusted(folder)


def _saved_trusted(folder: Path) -> list[str]:
    file = folder / TRUSTED_FILE
    return file.read_text(encoding="utf-8").split() if file.is_file() else []


def choose_files(run: RunConfig, folder: Path, config: PeerConfig, *, is_resumed: bool = False) -> LocalFiles:
    """The files of this machine that the run may read: all that it names, if it was started here, or those below the
    folder of `config.data`. Which of the two is saved in the run's `folder` for the next start.
    `is_resumed`: the run is from the home folder, and not from the swarm."""
    if config.data is not None:
        atomic_write(folder / DATA_FILE, os.fsencode(os.path.abspath(os.path.expanduser(config.data))))
    elif config.new_swarm:
        atomic_write(folder / DATA_FILE, STARTED_HERE.encode())
    elif run.text_digest and config.initial_peers and not is_text_origin(folder):
        (folder / DATA_FILE).unlink(missing_ok=True)  # a join command without --data takes back this peer's own text
    return noted_files(run, folder) or FilesBelow(run, None, origin=NOT_KNOWN if is_resumed else FROM_NETWORK)


def noted_files(run: RunConfig, folder: Path) -> LocalFiles | None:
    """The same from the run's `folder` alone; None: nothing is written there, and the run shares no text."""
    file, local = folder / DATA_FILE, None
    if file.is_file():
        noted = os.fsdecode(file.read_bytes())
        local = LocalFiles() if noted == STARTED_HERE else FilesBelow(run, Path(noted))
    return SharedFiles(run, folder / TEXT_FOLDER, local=local) if run.text_digest else local


def noted_folder(folder: Path) -> str | None:
    """The `--data` with which another peer of this user reads the same files as the one with this run's `folder`."""
    noted = os.fsdecode((folder / DATA_FILE).read_bytes()) if (folder / DATA_FILE).is_file() else None
    return "/" if noted == STARTED_HERE else noted
