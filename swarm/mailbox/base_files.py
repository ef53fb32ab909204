"""The files of a model from a folder in a run's mailbox: its frozen base, its tokenizer and its extras.

The owner commits one large file at a time, so that checkpoints are not held up and an interrupted upload resumes.
"""

from pathlib import Path

from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.mailbox.snapshot import RunSnapshot
from swarm.peer.join.run_folder import kept_base
from swarm.store import inputs

BASE_GROUP = "model/"
RESERVED_CHECKPOINTS = 3
"""Room that a base leaves: for the best checkpoint, and for replacing it together with the newest one"""


def snapshot_name(name: str) -> str:
    return BASE_GROUP + name.replace("_", "-")


def has_model_files(snapshot: RunSnapshot, run: RunConfig) -> bool:
    """Whether a newcomer finds all of them there."""
    fragments = range(run.fragments if _has_folder_base(run) else 0)
    has_base = all(snapshot_name(inputs.base_name(index)) in snapshot.files for index in fragments)
    return has_base and any(name.startswith(BASE_GROUP) for name in snapshot.files)


def missing_uploads(snapshot: RunSnapshot, run: RunConfig, store: RunStore) -> list[dict[str, Path]]:
    """The files in the run's `store` that the snapshot lacks, grouped by commit."""
    if _has_folder_base(run) and not kept_base(run, store):
        return []
    small = {path.name: path for path in inputs.tokenizer_object(store.objects, run).glob("[a-z]*")}
    if (extras := inputs.extras_file(store.objects, run)).is_file():
        small[inputs.EXTRAS_NAME] = extras
    fragments = range(run.fragments if _has_folder_base(run) else 0)
    groups = [small, *({inputs.base_name(i): inputs.base_file(store.objects, run, i)} for i in fragments)]
    named = ({snapshot_name(name): path for name, path in group.items()} for group in groups)
    return [group for group in named if not group.keys() <= snapshot.files.keys()]


def needed_bytes(snapshot: RunSnapshot, uploads: list[dict[str, Path]]) -> int:
    reserve = RESERVED_CHECKPOINTS * sum(file.size for file in snapshot.group("checkpoint").values())
    return reserve + sum(path.stat().st_size for group in uploads for path in group.values())


def _has_folder_base(run: RunConfig) -> bool:
    return run.shares_base and run.model.source is None
