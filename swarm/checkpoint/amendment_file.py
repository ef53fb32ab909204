"""The newest amendment of a run on disk, and the checkpoints to which its owner can roll back.

`swarm run` writes the file and the owner's peer reads it. Every peer keeps there what it hears from others.
"""

import contextlib
import itertools
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock

from swarm.averaging.state.control import NO_CHANGES, AddedText, Amendment, Changes, RunText, sign_amendment
from swarm.config import RunConfig
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.host.files import write_together
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Tip
from swarm.store.checkpoints import RESTARTED, listed_states
from swarm.store.references import NOT_HELD


@dataclass(frozen=True)
class KeptVersion:
    """A checkpoint of the whole model."""

    path: Path
    tips: list[Tip]
    written_at: float
    """The time of writing, in seconds since the epoch"""

    @property
    def version(self) -> int:
        return self.tips[0].version

    @property
    def tokens(self) -> int:
        return min(tip.tokens for tip in self.tips)


@dataclass(frozen=True)
class KeptState:
    """A fragment in the checkpoint at `path`."""

    path: Path
    fragment: int
    tip: Tip
    rollback_number: int
    written_at: float
    is_held: bool = True


def kept_states(store: RunStore) -> list[KeptState]:
    """The fragments in all checkpoints of a run's `store`, the best one included, that a rollback may return to."""
    found = []
    listed = [one for one in listed_states(store, store.checkpoints, store.best) if one[0].history != RESTARTED]
    for checkpoint, states in reversed(listed):
        with contextlib.suppress(*UNREADABLE):
            at = checkpoint.written_at
            is_held = checkpoint.notes != NOT_HELD
            found += [
                KeptState(checkpoint.path, one.fragment, one.tip, one.schedule.rollback_number, at, is_held)
                for one in states
            ]
    return found


def kept_versions(store: RunStore, run: RunConfig) -> list[KeptVersion]:
    """The checkpoints in a run's `store` that have all fragments, which this peer trains, by their tokens."""
    found = []
    for path, group in itertools.groupby(kept_states(store), lambda one: one.path):
        states = list(group)
        if len(states) == run.fragments and states[0].is_held:
            found.append(KeptVersion(path, [one.tip for one in states], states[0].written_at))
    return sorted(found, key=lambda kept: kept.tokens)


def load_amendment(store: RunStore) -> Amendment | None:
    """Read the stored amendment. Its signature is not checked. Raises HomeError if the file is damaged."""
    return store.amendment.read(Amendment.model_validate_json)


def save_amendment(store: RunStore, amendment: Amendment, others: Mapping[Path, bytes] | None = None) -> None:
    """Store an amendment, together with the `others`, which record what it changes. Raises HomeError."""
    write_together({**(others or {}), store.amendment.path: amendment.model_dump_json().encode()})


def amendment_lock(store: RunStore) -> FileLock:
    """The lock of the amendment's file. It is held from reading the file to replacing it, since both `swarm run` and
    the owner's peer sign amendments."""
    return FileLock(store.amendment_lock.path, mode=0o600)


def save_if_newer(store: RunStore, amendment: Amendment) -> None:
    """Store an amendment, unless a newer one is stored. Raises HomeError."""
    with amendment_lock(store):
        if (stored := load_amendment(store)) is None or stored.changes.number < amendment.changes.number:
            save_amendment(store, amendment)


def next_amendment(
    keypair: Keypair,
    run: RunConfig,
    before: Amendment | None,
    *,
    learning_rate: float | None = None,
    rate_cuts: int = 0,
    total_tokens: int | None = None,
    is_stopped: bool | None = None,
    rollback: KeptVersion | list[Tip] | None = None,
    added_text: AddedText | None = None,
    withholds_text: bool | None = None,
    texts: list[RunText] | None = None,
) -> Amendment:
    """The amendment that follows `before`; what is None stays as it is. Its number is the time, so that it is the
    highest even if the owner has lost the earlier ones."""
    old = NO_CHANGES if before is None else before.changes
    number = max(old.number + 1, int(time.time()))
    tips = rollback.tips if isinstance(rollback, KeptVersion) else rollback
    changes = Changes(
        number=number,
        learning_rate=learning_rate or old.learning_rate,
        rate_cuts=rate_cuts if learning_rate else old.rate_cuts,
        total_tokens=total_tokens or old.total_tokens,
        is_stopped=old.is_stopped if is_stopped is None else is_stopped,
        rollback_number=old.rollback_number if rollback is None else number,
        rollback_version=old.rollback_version if tips is None else tips[0].version,
        added_text=added_text or old.added_text,
        withholds_text=old.withholds_text if withholds_text is None else withholds_text,
    )
    digests = before.rollback_digests if before else []
    if tips is not None:
        digests = [tip.digest for tip in tips]
    return sign_amendment(keypair, run, changes, digests, texts or (before.texts if before else []))


def is_text_withheld(store: RunStore) -> bool:
    """Whether the shared text is withheld, by the newest amendment that this peer has stored. Raises HomeError."""
    amendment = load_amendment(store)
    return amendment is not None and amendment.changes.withholds_text
