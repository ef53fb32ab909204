"""What a peer needs beside its checkpoint to continue after a pause or a clean exit as if it had not stopped: its
drift, its inner optimizers and its position in the text.

    runs/RUN_ID/paused/fragment-000.safetensors     drift, tensors of the optimizer
    runs/RUN_ID/paused/manifest.json                tokens, open contributions and hashes; written last

The drift of a large fragment is stored in bfloat16, which is more precise than any round but an exact one.

It is used at most once. The manifest is deleted before the peer takes part in a round, so a later crash cannot bring
back a drift that a commit has absorbed meanwhile (I2).
"""

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from pydantic import BaseModel, NonNegativeInt, ValidationError
from safetensors import SafetensorError

from swarm.averaging.state import vectors
from swarm.averaging.state.contribution import OpenContribution, UnfinishedWork
from swarm.averaging.state.ledger import Ledger
from swarm.codec.quantise import QuantisedVector
from swarm.errors import HomeError
from swarm.host import operations
from swarm.host.files import atomic_write, sync_folder, when_not_in_use
from swarm.host.store.checkpoints import MANIFEST
from swarm.host.store.run_store import RunStore
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.storage import state_file


class _Fragment(BaseModel):
    sha256: str
    base: str
    tokens: NonNegativeInt
    open_contributions: tuple[OpenContribution, ...]
    steps: NonNegativeInt
    """Steps that the inner optimizer has taken"""


class _Manifest(BaseModel):
    fragments: dict[int, _Fragment] = {}
    stream: dict[str, Any] = {}


class PausedState:
    """The paused state of one run. Call the methods in the order in which they are defined. Read errors are only
    warnings, since a peer can always continue from its checkpoint."""

    def __init__(self, store: RunStore, *, warn: Callable[[str], None]) -> None:
        self._folder = store.paused
        self._warn = warn
        self._manifest = _Manifest()

    def resume_ledgers(self, ledgers: Mapping[int, Ledger]) -> dict[str, Any] | None:
        """Give each ledger its drift, if it is at the state at which the peer stopped. Returns the position in the
        text; None: nothing was resumed."""
        try:
            self._manifest = _Manifest.model_validate_json((self._folder / MANIFEST).read_bytes())
        except FileNotFoundError:
            return None
        except OSError, ValidationError:
            self._warn(f"{self._folder / MANIFEST} is damaged and was ignored; this peer continues without its drift")
            return None
        saved, self._manifest.fragments = self._manifest.fragments, {}
        for index, entry in operations.each("reading the last stop's drift", saved.items(), "fragments"):
            ledger = ledgers.get(index)
            if ledger is None or ledger.state.digest != entry.base:
                if entry.tokens:
                    self._warn(
                        f"{entry.tokens} tokens of fragment {index} from before the last stop are discarded: this peer"
                        " does not continue with the same version of it"
                    )
            elif (work := self._read_work(index, entry)) is not None:
                ledger.resume(work)
                self._manifest.fragments[index] = entry
        return self._manifest.stream if self._manifest.fragments else None

    def mark_used(self) -> None:
        """Call it before the peer takes part in rounds. Raises HomeError."""
        try:
            with contextlib.suppress(FileNotFoundError):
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
                with self._reading(index):
                    if _copy_state(state_file.stored_tensors(self._path(index)), optimizers[index].state()):
                        optimizers[index].steps = entry.steps
                    else:
                        changed.append(index)
        if changed:
            self._warn("the inner optimizer was reset: its precision has changed since the last stop")
        shutil.rmtree(self._folder, ignore_errors=True)

    def save(
        self, ledgers: Mapping[int, Ledger], optimizers: Mapping[int, FragmentOptimizer], stream: dict[str, Any]
    ) -> None:
        """Call it once training and rounds have stopped. A full disk is a warning."""
        manifest = _Manifest(stream=stream)
        try:
            self._folder.mkdir(exist_ok=True)
            for index in operations.each("saving the optimizer's state", ledgers, "fragments"):
                manifest.fragments[index] = self._write(index, ledgers[index].unfinished(), optimizers.get(index))
            atomic_write(self._folder / MANIFEST, json.dumps(manifest.model_dump(), indent=1).encode())
        except (HomeError, OSError) as error:
            shutil.rmtree(self._folder, ignore_errors=True)
            why = error.summary if isinstance(error, HomeError) else error
            self._warn(f"the optimizer state and uncommitted training were not saved for the next start: {why}")

    def _write(self, index: int, work: UnfinishedWork, optimizer: FragmentOptimizer | None) -> _Fragment:
        tensors = {"drift": work.drift}
        if optimizer is not None and optimizer.steps:
            tensors |= {f"optimizer-{number}": tensor for number, tensor in enumerate(optimizer.state())}
        return _Fragment(
            sha256=state_file.write_tensors(self._path(index), tensors, {}, lazy_dtype=torch.bfloat16),
            base=work.base,
            tokens=work.tokens,
            open_contributions=work.open_contributions,
            steps=optimizer.steps if optimizer is not None else 0,
        )

    def _read_work(self, index: int, entry: _Fragment) -> UnfinishedWork | None:
        with self._reading(index):
            if state_file.sha256(self._path(index)) != entry.sha256:
                raise SafetensorError("it does not match its hash")
            saved = state_file.stored_tensors(self._path(index))
            data, dtype, (numel,) = saved["drift"]
            drift = vectors.stored(data, 0, numel, dtype)
            if "feedback" in saved:  # a stored quantization error belongs to the drift
                error = vectors.dequantised(QuantisedVector(numel, saved["feedback"].data))
                drift = vectors.difference(drift, vectors.scaled(error, -1.0))
            return UnfinishedWork(entry.base, entry.tokens, drift, entry.open_contributions)
        return None

    @contextlib.contextmanager
    def _reading(self, index: int) -> Iterator[None]:
        try:
            yield
        except (OSError, SafetensorError) as error:
            self._warn(f"{self._path(index)} is damaged and was ignored: {error}")

    def _path(self, index: int) -> Path:
        return self._folder / f"fragment-{index:03d}.safetensors"


def _copy_state(file: Mapping[str, state_file.StoredTensor], state: list[torch.Tensor]) -> bool:
    """Copy an optimizer's tensors from an open file. False: they have other shapes or types, and nothing was copied."""
    names, found = [f"optimizer-{number}" for number in range(len(state))], file.keys()
    if set(names) != {name for name in found if name.startswith("optimizer-")}:
        return False
    saved = [file[name] for name in names]
    if any((old.shape, old.dtype) != (new.shape, new.dtype) for old, new in zip(saved, state, strict=True)):
        return False
    for old, new in zip(saved, state, strict=True):
        old.copy_to(new)
    return True
