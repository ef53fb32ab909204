"""What this computer has stored of a run: which one to resume, its base model, its text files and trusted peers."""

import contextlib
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from swarm.config import PeerConfig, RunConfig
from swarm.data.files.local_files import FROM_NETWORK, FilesBelow, LocalFiles, MemberFiles
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.templates.owner_templates import use_owner_templates
from swarm.data.text.tokenizer_files import has_tokenizer_of
from swarm.errors import ConfigError, SwarmError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run
from swarm.host.hub.gated_models import use_local_copy
from swarm.network.access.membership import run_of_ticket
from swarm.network.discovery.join import MAX_TRUSTED
from swarm.network.wire.maddr import peer_id_of
from swarm.store.adapter_base import has_whole_base
from swarm.store.inputs import text_folder
from swarm.units import is_path
lazy from swarm.model.architecture import architecture, is_folder

if TYPE_CHECKING:  # these import transformers, which a user's own loop does not need
    from swarm.train.held_model import HeldModel
    from swarm.train.memory.memory_planner import HoldingPlan

STARTED_HERE = "started here"
"""Stored in place of `--data` by the peer that has started the run, which may read all files that it names"""
FROM_PEERS = "swarm"
"""The value of `--base` that downloads the base from other peers"""
_KINDS_OF_TEXT = {"text": "text", "chat": "chats", "pairs": "preference pairs", "prompts": "prompts"}
NOT_KNOWN = "whether you started this run yourself is not known, since its folder does not record it"


@dataclass(frozen=True)
class RunChoice:
    run: RunConfig | None
    """The run, or None if it is found in the swarm"""
    base_folder: str | None
    """Where this computer has the frozen base model, as far as the command line and the run file say"""
    plan: HoldingPlan | None = None
    """The fragments to hold. Only a new run that this peer trains has a plan"""
    held: HeldModel | None = None
    """Those fragments at the start of the run; only for a new run"""


def resumed_run(config: PeerConfig, home: Home) -> RunConfig | None:
    """The stored run that the options name. None: a join command names none that the home folder has."""
    if not config.initial_peers:
        return saved_run(home, config.run_id)
    with contextlib.suppress(SwarmError):
        if run_id := run_of_ticket((config.ticket or "").strip().lower()) or config.run_id:
            return saved_run(home, run_id) if config.run_id in (None, run_id) else None
    return None


def run_joined_before(config: PeerConfig, home: Home) -> RunConfig | None:
    """The run that a join command without a run id may resume: the last one, if it was joined through one of the same
    peers. They may be in another run by now, so it is resumed only if none of them answers."""
    if not config.ticket and not config.run_id:
        with contextlib.suppress(SwarmError):
            run = saved_run(home)
            if set(map(peer_id_of, config.initial_peers)) & set(_saved_trusted(home.run_store(run.run_id))):
                return run
    return None


def check_has_base(run: RunConfig, base: str | None) -> None:
    """Raise ConfigError where a `base` folder is given to a run that has no frozen base model, or is no folder."""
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


def resolve_base_folder(run: RunConfig, store: RunStore, base: str | None) -> str | None:
    """The folder with the frozen base model and the tokenizer: the user's copy, or that of the run's objects.
    A given `base` is saved in the run's `store` and found there at the next start. None: the run needs none.
    Raises ConfigError."""
    use_owner_templates(run, store)
    if base == FROM_PEERS:
        store.base.delete()
        store.base_from_peers.write("")
    elif base is not None:
        check_has_base(run, base)
        store.base.write(os.fsencode(Path(base).expanduser().resolve()))
    if copy := store.base.read_path():
        if (kept := kept_base(run, store)) and not (is_unchanged(copy, store) and has_tokenizer_of(run, copy)):
            return kept  # the user's copy has been replaced or deleted
        allow_local_copy(run, copy)
        return copy
    is_remembered = store.base_from_peers.exists() or store.received.is_dir()
    return str(store.objects) if is_remembered or needs_model_from_peers(run, base) else None


def kept_base(run: RunConfig, store: RunStore) -> str | None:
    """The copy of the base that the starter has made in the run's `store`, if it is complete."""
    return str(store.objects) if has_whole_base(store, run) and store.base_stamp.exists() else None


def is_only_copy_of_base(run: RunConfig, store: RunStore) -> bool:
    """Whether the run's `store` has its frozen base, and neither the hub nor the user's folder has."""
    if run.model.source is not None or not has_whole_base(store, run):
        return False
    folder = store.base.read_path()
    return folder is None or not (is_unchanged(folder, store) if store.base_stamp.exists() else Path(folder).is_dir())


def is_unchanged(model: str, store: RunStore) -> bool:
    """Whether the folder `model` has the weights that the run in `store` has copied."""
    return store.base_stamp.read(bytes) == folder_stamp(model)


def folder_stamp(model: str) -> bytes:
    """A stamp that changes when the weights in a model's folder do."""
    stats = {file.name: file.stat() for file in Path(model).expanduser().glob("*.safetensors") if file.exists()}
    return json.dumps({name: [stat.st_size, stat.st_mtime_ns] for name, stat in sorted(stats.items())}).encode()


def allow_local_copy(run: RunConfig, base: str) -> None:
    """Read the config and tokenizer of a hub model from the user's copy in `base`, if the hub does not give them."""
    if run.model.source is not None and not is_path(run.model.source) and is_folder(base):
        try:
            architecture(run)
        except SwarmError:
            use_local_copy(run.model.source, base)


def needs_model_from_peers(run: RunConfig, base: str | None) -> bool:
    """Whether a newcomer with this `--base` depends on other peers for the frozen base, the tokenizer or the extras."""
    is_from_folder = run.extras_digest or (run.shares_base and run.model.source is None) or run.shares_tokenizer
    return base == FROM_PEERS or (base is None and bool(is_from_folder))


def join_command_note(run: RunConfig) -> str:
    """A sentence that says what a friend must add to the join command; empty if nothing."""
    formats = set() if run.share_text else {source.format for source in file_sources(run).values()}
    kinds = sorted({_KINDS_OF_TEXT.get(name, "tasks") for name in formats})
    needed = [f"--data FOLDER ({' and '.join(kinds)} of their own; this run shares none)"] if kinds else []
    if run.model.lora is not None and run.model.source is None and not run.shares_base:
        needed.append("--base FOLDER (a copy of the model)")
    for phase in run.phases:
        if phase.reward_digest:
            needed.append(f"--reward {phase.reward} (their own copy of that file; code is never sent)")
    return f"They add {' and '.join(needed)}" if needed else ""


def trusted_peers(store: RunStore, config: PeerConfig, *, me: str, told: Sequence[str] = ()) -> list[str]:
    """The peers that this one trusts before it has a history: itself if it has started the run, else the peers in
    its join command and those that they trusted (`told`). So all who join a young run trust the peer that
    began it. It is saved in the run's `store` for the next start."""
    told = told or _saved_trusted(store)  # the peers in the join command may be offline this time
    joined = sorted({peer_id_of(maddr) for maddr in config.initial_peers} - {me})[:MAX_TRUSTED]
    named = [me] if config.new_swarm else list(dict.fromkeys([*told[: MAX_TRUSTED - len(joined)], *joined]))
    if named:
        store.joined_through.write_words(named)
    return _saved_trusted(store)


def _saved_trusted(store: RunStore) -> list[str]:
    return store.joined_through.read_words()


def choose_files(run: RunConfig, store: RunStore, config: PeerConfig, *, is_resumed: bool = False) -> LocalFiles:
    """The files of this machine that the run may read: all that it names, if it was started here, or those below the
    folder of `config.data`. Which of the two is saved in the run's `store` for the next start.
    `is_resumed`: the run is from the home folder, and not from the swarm."""
    parts = dict(named.split("=", 1) for named in config.column)
    named = {
        "text_field": config.text_field,
        "prompt_field": config.prompt_field,
        "columns": parts,
        "encoding": config.encoding,
    }
    if columns := {key: value for key, value in named.items() if value}:
        store.data_columns.write(json.dumps(columns))
    elif config.data is not None and config.initial_peers:
        store.data_columns.delete()
    if config.data is not None:
        store.data.write(os.fsencode(os.path.abspath(os.path.expanduser(config.data))))
    elif config.new_swarm:
        store.data.write(STARTED_HERE)
    elif run.text_digest and config.initial_peers and not is_text_origin(store):
        store.data.delete()  # a join command without --data takes back this peer's own text
    return noted_files(run, store) or FilesBelow(run, None, origin=NOT_KNOWN if is_resumed else FROM_NETWORK)


def noted_files(run: RunConfig, store: RunStore) -> LocalFiles | None:
    """The files that a run may read, as its `store` records them. None if nothing is written there, and the run shares
    no text."""
    local = None
    if noted := store.data.read_path():
        columns = store.data_columns.read_dict() or {}
        local = LocalFiles() if noted == STARTED_HERE else MemberFiles(run, Path(noted), columns)
    if not run.text_digest:
        return local
    return SharedFiles(run, text_folder(store, run), local=local, own_folder=store.own_text)


def noted_folder(store: RunStore) -> str | None:
    """The `--data` with which another peer of this user reads the same files as the one with this run's `store`."""
    noted = store.data.read_path()
    return "/" if noted == STARTED_HERE else noted


def is_text_origin(store: RunStore) -> bool:
    """Whether the shared text of the run with this folder was made on this machine."""
    return store.shared_files.exists()
