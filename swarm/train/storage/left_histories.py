"""Keeps the model of a history that this peer has left for another one, so that a split of the swarm loses nothing.

    runs/RUN_ID/left-histories/000003/      a checkpoint, which `swarm export --home` reads

Three are kept: the newest, and the two older ones with the most tokens that the other history lacked.
"""

import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path

from swarm.averaging.state.global_state import GlobalState
from swarm.host.store.run_store import RunStore
from swarm.train.storage import checkpoint
from swarm.train.storage.checkpoint import Checkpoint

KEPT_HISTORIES = 3


def keep_left_history(store: RunStore, num_fragments: int, states: Sequence[GlobalState], tokens: int) -> Path:
    """Write `states` as a checkpoint and return its path. `tokens`: how many of theirs the other history lacks. Raises
    HomeError."""
    folder = store.left_histories
    path = checkpoint.add_checkpoint(
        folder, Checkpoint(list(states), notes={"abandoned_tokens": tokens}), num_fragments=num_fragments
    )
    older = sorted((one for one in checkpoint.all_checkpoints(folder) if one != path), key=_abandoned_tokens)
    for old in older[: 1 - KEPT_HISTORIES]:
        shutil.rmtree(old, ignore_errors=True)
    return path


def export_command(path: Path) -> str:
    """The command that recovers the model in the checkpoint at `path`."""
    return f"swarm export FOLDER --home {shlex.quote(str(path))}"


def _abandoned_tokens(path: Path) -> int:
    tokens = checkpoint.read_notes(path).get("abandoned_tokens")
    return tokens if isinstance(tokens, int) else 0
