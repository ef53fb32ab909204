"""Which files of a run's folder go into a mailbox, and how those from a mailbox become part of the folder.

    checkpoint/*    the newest checkpoint
    best/*          the best checkpoint, and notes/validation.json with its score, if all peers validate on one text
    notes/*         also the contributors' names, and the scorecard if the text is shared
    model/*         a model from a folder (base_files.py)
    text/*          the shared text

The functions use the disk, so they should not run on an event loop. They raise OSError and HomeError.
"""

import re
from pathlib import Path

from swarm.config import RunConfig
from swarm.host import operations
from swarm.host.files import remove_folder
from swarm.host.store.adoption import Adopted, DamagedCheckpoint, Parcel, adopt, pack
from swarm.host.store.checkpoints import StoredCheckpoint
from swarm.host.store.run_store import RunStore
from swarm.participant.mailbox.snapshot import SNAPSHOT_FILE_NAME, StateProgress
from swarm.participant.text.own_text import has_private_scores


def progress_of(checkpoint: StoredCheckpoint) -> StateProgress:
    """The rank of a checkpoint among those of other peers. It does not say whether the run is complete."""
    tokens = [state.tokens for state in checkpoint.states]
    return StateProgress(rollback=checkpoint.states[0].schedule.rollback_number, tokens=sum(tokens) // len(tokens))


def wants_state(store: RunStore, run: RunConfig, offered: StateProgress) -> bool:
    """Whether another peer's checkpoint should replace the stored one."""
    own = store.newest_checkpoint(run)
    return own is None or (offered.is_ahead_of(progress_of(own)) and not store.progress(run).is_final)


def text_files(store: RunStore) -> dict[str, Path]:
    found = {f"text/{path.name}": path for path in store.shared_text.glob("*")}
    return {name: path for name, path in found.items() if re.fullmatch(SNAPSHOT_FILE_NAME, name)}


def has_rows(name: str) -> bool:
    """Whether a file of a snapshot goes when the text is withheld. Scores quote held-out rows, and the best checkpoint
    is of no use without its score."""
    parcel, path = Parcel(Path()), Path(name)
    return path.parent in (Path("text"), parcel.best, parcel.notes) and path != parcel.note(RunStore.names).path


def stage_state(store: RunStore, run: RunConfig, newest: StoredCheckpoint, stage: Path) -> dict[str, Path]:
    """Link the files to upload into the empty folder `stage`, and return them by their names in a snapshot."""
    shares_scores = bool(run.text_digest) and not has_private_scores(run, store)
    return pack(store, run, newest, Parcel(stage), with_scores=shares_scores)


def install_download(store: RunStore, run: RunConfig, stage: Path, chunks: Path) -> Adopted:
    """Adopt the downloaded files in `stage`. The folder with their `chunks` is deleted, unless another attempt may
    succeed with them. Raises DamagedCheckpoint."""
    try:
        with operations.track("verifying the model", unit=operations.READ):
            adopted = adopt(store, stage, run, with_scores=not has_private_scores(run, store))
    except DamagedCheckpoint:
        remove_folder(chunks)
        raise
    remove_folder(chunks)
    return adopted
