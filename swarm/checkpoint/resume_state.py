"""What a peer needs beside its checkpoint to continue after a stop as if it had not stopped: its drift, its inner
optimizers and its position in the text.

    runs/RUN_ID/paused/drift-000-4096.safetensors   the drift of a fragment with that many pending tokens
    runs/RUN_ID/paused/fragment-000.safetensors     the tensors of its optimizer
    runs/RUN_ID/paused/manifest.json                tokens, open contributions and hashes

The drift of a large fragment is stored in bfloat16, which is more precise than any round but an exact one.

A peer saves these before its last round, and may be killed at any moment afterwards. Three rules keep each token either
committed or pending (I2):

- The manifest lists a contribution before it is sent, so the next process recognizes the commit that has it.
- The manifest says what is pending at a state before a checkpoint has that state, so it fits whichever is the newest.
- The manifest is deleted before the next process takes part in a round, so it is used at most once.
"""

import contextlib
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import BaseModel, NonNegativeInt, ValidationError
from safetensors import SafetensorError

from swarm.averaging.state import vectors
from swarm.averaging.state.contribution import OpenContribution, UnfinishedWork
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger
from swarm.checkpoint import tensor_file
from swarm.codec.quantise import QuantizedVector
from swarm.errors import HomeError
from swarm.events import Bus
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.host.files import atomic_write, remove_file, remove_folder, sync_folder, when_not_in_use
from swarm.store.references import MANIFEST
from swarm.train.optim.fragment_optimizer import FragmentOptimizer


class Snapshot(NamedTuple):
    """The states of a peer's fragments, and the work that none of them includes."""

    states: list[GlobalState]
    works: dict[int, UnfinishedWork]


class _PendingWork(BaseModel):
    tokens: NonNegativeInt
    open_contributions: tuple[OpenContribution, ...]


class _Fragment(_PendingWork):
    base: str
    """The digest of the state at which the drift was saved"""
    later: dict[str, _PendingWork] = {}
    """What is pending at newer states, by their digests"""
    drift_sha256: str = ""
    """The digest of the drift's file. It is empty up to format 9, which has the drift in the optimizer's file"""
    sha256: str = ""
    """The digest of the optimizer's file"""
    steps: NonNegativeInt = 0
    """Steps that the inner optimizer has taken; 0 until it is saved"""


class _Manifest(BaseModel):
    fragments: dict[int, _Fragment] = {}
    stream: dict[str, Any] = {}


class PausedState:
    """The paused state of one run. Read errors are only warnings, since a peer can continue from its checkpoint."""

    def __init__(self, store: RunStore, *, bus: Bus) -> None:
        self._folder = store.paused
        self._bus = bus
        self._manifest = _Manifest()
        self._lock = threading.Lock()
        """For the manifest, which rounds change while tensors are being written"""
        self._sent: dict[int, list[OpenContribution]] = {}
        """The contributions of each fragment since the last snapshot"""
        self.is_stored = False
        """Whether the next process would resume from the manifest"""

    # -- at a start, in this order ------------------------------------------------------------------------------------

    def resume_ledgers(self, ledgers: Mapping[int, Ledger]) -> dict[str, Any] | None:
        """Give each ledger its drift, if it is at a state at which the peer stopped. Returns the position in the text;
        None: nothing was resumed."""
        try:
            self._manifest = _Manifest.model_validate_json((self._folder / MANIFEST).read_bytes())
        except FileNotFoundError:
            return None
        except OSError, ValidationError:
            self._bus.warn(
                f"{self._folder / MANIFEST} is damaged and was ignored; this peer continues without its drift"
            )
            return None
        saved = self._manifest.fragments
        self._manifest.fragments = {}
        for index, entry in operations.each("reading the last stop's drift", saved.items(), "fragments"):
            ledger = ledgers.get(index)
            if ledger is None or ledger.state.digest not in (entry.base, *entry.later):
                if entry.tokens:
                    self._bus.warn(
                        f"{entry.tokens} tokens of fragment {index} from before the last stop are discarded: this peer"
                        " does not continue with the same version of it"
                    )
            elif (work := self._read_work(index, entry, ledger.state.digest)) is not None:
                ledger.resume(work)
                self._manifest.fragments[index] = entry
        self.is_stored = bool(self._manifest.fragments)
        return self._manifest.stream if self.is_stored else None

    def mark_used(self) -> None:
        """Mark the saved state as used, so that no later start repeats it. Call it before the peer takes part in
        rounds. Raises HomeError."""
        try:
            with self._lock, contextlib.suppress(FileNotFoundError):
                self.is_stored = False
                when_not_in_use((self._folder / MANIFEST).unlink)
                sync_folder(self._folder)
        except OSError as error:
            raise HomeError(f"cannot change {self._folder}", why=str(error), do="check its permissions") from None

    def resume_optimizers(self, optimizers: Mapping[int, FragmentOptimizer]) -> None:
        """Restore the optimizers of the fragments that were resumed, and delete the files."""
        changed = []
        for index, entry in operations.each(
            "reading the optimizer's state", self._manifest.fragments.items(), "fragments"
        ):
            if index in optimizers and entry.steps:
                path = self._optimizer_path(index)
                with self._reading(path):
                    if _copy_state(_verified_tensors(path, entry.sha256), optimizers[index].state()):
                        optimizers[index].steps = entry.steps
                    else:
                        changed.append(index)
        if changed:
            self._bus.warn("the inner optimizer was reset: its precision has changed since the last stop")
        self.delete()

    # -- at a stop: `take_snapshot`, a checkpoint of its states, `save` -----------------------------------------------

    def take_snapshot(self, ledgers: Mapping[int, Ledger]) -> Snapshot:
        """Record what is pending now. Rounds may go on, but must not write to the working weights until `save` has
        returned. Raises HomeError."""
        snapshot = Snapshot([], {})
        with self._lock:
            self._sent.clear()
        for index, ledger in ledgers.items():
            state, snapshot.works[index] = ledger.snapshot()
            snapshot.states.append(state)
        with self._lock:
            has_changed = False
            for index, entry in self._manifest.fragments.items():
                work = snapshot.works.get(index)
                if work is not None and (entry.base, entry.tokens) != (work.base, work.tokens):
                    entry.later[work.base] = self._pending(index, work)
                    has_changed = True
            if has_changed and self.is_stored:
                self._write_manifest()
        return snapshot

    def save(self, snapshot: Snapshot, optimizers: Mapping[int, FragmentOptimizer], stream: dict[str, Any]) -> None:
        """Write what is not saved yet. The drift comes first, in case the time or the disk runs out. Raises HomeError;
        what was saved until then stays valid."""
        try:
            self._folder.mkdir(exist_ok=True)
            sync_folder(self._folder.parent)
            self._manifest.stream = stream
            for index, work in operations.each("saving the latest training", snapshot.works.items(), "fragments"):
                self._save_drift(index, work)
            if not self.is_stored:
                with self._lock:
                    self._write_manifest()
            for index in operations.each("saving the optimizer's state", snapshot.works, "fragments"):
                if index in optimizers and optimizers[index].steps != self._manifest.fragments[index].steps:
                    self._save_optimizer(index, optimizers[index])
        except OSError as error:
            raise HomeError(f"cannot write to {self._folder}", why=str(error)) from None
        finally:
            if not self.is_stored:
                self.delete()

    def note_contribution(self, index: int, contribution: OpenContribution) -> None:
        """List a contribution in the saved state. Call it before any of the contribution is sent. Raises HomeError."""
        with self._lock:
            self._sent.setdefault(index, []).append(contribution)
            if (entry := self._manifest.fragments.get(index)) is not None:
                for pending in entry, *entry.later.values():
                    pending.open_contributions += (contribution,)
            if self.is_stored:
                self._write_manifest()

    def delete(self) -> None:
        with self._lock:
            self.is_stored = False
            self._manifest = _Manifest()
            with contextlib.suppress(OSError):
                remove_file(self._folder / MANIFEST)
            remove_folder(self._folder)

    def _pending(self, index: int, work: UnfinishedWork) -> _PendingWork:
        contributions = dict.fromkeys([*work.open_contributions, *self._sent.get(index, ())])
        return _PendingWork(tokens=work.tokens, open_contributions=tuple(contributions))

    def _save_drift(self, index: int, work: UnfinishedWork) -> None:
        """The commits of other peers' work do not change a drift, so it is written only if its tokens have changed."""
        earlier = self._manifest.fragments.get(index)
        if earlier is not None and earlier.tokens == work.tokens:
            return
        dtype = torch.bfloat16 if work.drift.numel() > vectors.SMALL_VALUES else torch.float32
        path = self._drift_path(index, work.tokens)
        sha256 = tensor_file.write_hashed(path, {"drift": work.drift}, lazy_dtype=dtype)
        with self._lock:
            entry = _Fragment(base=work.base, drift_sha256=sha256, **dict(self._pending(index, work)))
            if earlier is not None:
                entry.sha256 = earlier.sha256
                entry.steps = earlier.steps
            self._manifest.fragments[index] = entry
            if self.is_stored:
                self._write_manifest()
        if earlier is not None:
            remove_file(self._drift_path(index, earlier.tokens))

    def _save_optimizer(self, index: int, optimizer: FragmentOptimizer) -> None:
        tensors = {f"optimizer-{number}": tensor for number, tensor in enumerate(optimizer.state())}
        sha256 = tensor_file.write_hashed(self._optimizer_path(index), tensors)
        with self._lock:
            entry = self._manifest.fragments[index]
            entry.sha256 = sha256
            entry.steps = optimizer.steps
            self._write_manifest()

    def _write_manifest(self) -> None:
        atomic_write(self._folder / MANIFEST, self._manifest.model_dump_json(indent=1).encode())
        self.is_stored = True

    def _read_work(self, index: int, entry: _Fragment, digest: str) -> UnfinishedWork | None:
        """The work that is pending at the state with this digest."""
        path = self._drift_path(index, entry.tokens) if entry.drift_sha256 else self._optimizer_path(index)
        with self._reading(path):
            saved = _verified_tensors(path, entry.drift_sha256 or entry.sha256)
            data, dtype, (numel,) = saved["drift"]
            drift = vectors.stored(data, 0, numel, dtype)
            if "feedback" in saved:  # a stored quantization error belongs to the drift
                error = vectors.dequantized(QuantizedVector(numel, saved["feedback"].data))
                drift = vectors.difference(drift, vectors.scaled(error, -1.0))
            pending = entry.later.get(digest, entry)
            tokens = min(pending.tokens, entry.tokens)
            if tokens < entry.tokens:  # the peer was killed before it could save what its last round has left
                drift = vectors.scaled(drift, tokens / entry.tokens)
            still_open = tuple(one for one in pending.open_contributions if 0 < one.tokens <= tokens)
            return UnfinishedWork(digest, tokens, drift, still_open)
        return None

    @contextlib.contextmanager
    def _reading(self, path: Path) -> Iterator[None]:
        try:
            yield
        except (OSError, SafetensorError) as error:
            self._bus.warn(f"{path} is damaged and was ignored: {error}")

    def _drift_path(self, index: int, tokens: int) -> Path:
        return self._folder / f"drift-{index:03d}-{tokens}.safetensors"

    def _optimizer_path(self, index: int) -> Path:
        return self._folder / f"fragment-{index:03d}.safetensors"


def _verified_tensors(path: Path, sha256: str) -> dict[str, tensor_file.TensorInFile]:
    if tensor_file.sha256(path) != sha256:
        raise SafetensorError("it does not match its hash")
    return tensor_file.stored_tensors(path)


def _copy_state(file: Mapping[str, tensor_file.TensorInFile], state: list[torch.Tensor]) -> bool:
    """Copy an optimizer's tensors from an open file. False: they have other shapes or types, and nothing was copied."""
    names = [f"optimizer-{number}" for number in range(len(state))]
    found = file.keys()
    if set(names) != {name for name in found if name.startswith("optimizer-")}:
        return False
    saved = [file[name] for name in names]
    if any((old.shape, old.dtype) != (new.shape, new.dtype) for old, new in zip(saved, state, strict=True)):
        return False
    for old, new in zip(saved, state, strict=True):
        old.copy_to(new)
    return True
