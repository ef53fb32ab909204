"""Writes, pulls, collections and migrations, with a kill, a full disk or a flipped bit at a file operation."""

import asyncio
import contextlib
import errno
import itertools
import os
import random
import shutil

import pytest
import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import Checkpoint, keep_best, keep_left_history, write_checkpoint
from swarm.checkpoint.spare_disk import SpareDisk
from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import StateError, SwarmError
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.store import garbage
from swarm.store.checkpoints import references
from swarm.store.model_bundle import object_blobs, pack
from swarm.store.models import Wanted, model_at
from swarm.store.objects import state_name
from swarm.store.pull import InFile, pull_bundle
from swarm.store.references import fragment_name, reference_folders, spare_states
from swarm.store.state_file import is_intact
from tests.unit.store.support import newest_of, object_names

RUN = RunConfig(
    "a", ModelConfig(source="a/b"), DataConfig(files=["a"]), train=TrainConfig(total_tokens=10**6), fragments=2
)
NUMEL = 64
OPERATIONS = "open", "mkdir", "fsync", "replace", "unlink", "rmdir", "truncate"
NEED_SPACE = OPERATIONS[:3]


class Killed(BaseException):
    """No later operation of the process takes effect either, so that it cleans nothing up."""


def model_after(tokens):
    """Its second fragment changes less often, so that checkpoints share objects."""
    counts = tokens, tokens - tokens % 3
    return [
        GlobalState(index, count, count, torch.full([NUMEL], 1.0 * count), ()) for index, count in enumerate(counts)
    ]


def digests(states):
    return [state.digest for state in states]


def save(store, states):
    write_checkpoint(store, Checkpoint(states), num_fragments=2)
    garbage.thin_out(store)


def save_spare(store, states):
    SpareDisk(store, room_bytes=10**6, numels={0: NUMEL, 1: NUMEL}, num_buffers=0).write(states[0])


def save_history(store, states):
    keep_left_history(store, 2, states, states[0].tokens)


def collect(store, states):
    garbage.make_room(store, 10**18)


def restart(store, states):
    garbage.clear_unfinished(store)


class Friend:
    """A `ModelBundleSource`, and the action of pulling from it."""

    holder = activity = "friend"

    def __init__(self, folder, states):
        store = RunStore(folder)
        save(store, states)
        self._bundle = pack(store, RUN, newest_of(store, RUN).checkpoint, with_scores=True)
        self._files = {name: blob[:] for name, blob in object_blobs(store, self._bundle).items()}
        self.sizes = {name: len(content) for name, content in self._files.items()}

    async def pull(self, file, patience):
        await InFile.at(file.partial).write(range(file.size), self._files[file.name])

    def __call__(self, store, states):
        asyncio.run(pull_bundle(store, RUN, self._bundle, self, with_scores=True))


def write_old_layout(store):
    """Each use of a state has a file of its own, as in format 9."""
    for reference in references(store, store.checkpoints, store.best, store.left_histories):
        for entry in reference.entries:
            shutil.copy(reference.file_of(entry), reference.path / fragment_name(entry.fragment))
    for spare in list(spare_states(store)):
        shutil.copy(spare.path, store.spares / fragment_name(spare.fragment))
    for path in [*numbered_folders(store.spares), store.objects]:
        shutil.rmtree(path)


def everything_in(store):
    """The states of each reference, verified."""
    folders = store.checkpoints, store.best, store.left_histories
    paths = [path for folder in folders for path in numbered_folders(folder)]
    assert all(is_intact(spare.path, spare.digest) for spare in spare_states(store))
    found = {path.relative_to(store.folder): digests(model_at(store, path, Wanted(2)).states) for path in paths}
    return found | {"spares": digests(spare_states(store))}


def happens(fault, number, store, action, states, rng):
    """Perform the action with this fault at its file operation with this number. Returns whether there is one, and
    whether the action has returned."""
    count = itertools.count()
    is_reached = False

    def guarded(name, real):
        def operation(target, *more, **options):
            nonlocal is_reached
            is_read = name == "open" and not more[0] & os.O_CREAT
            if not is_read and not str(target).endswith(".lock"):
                if next(count) == number:
                    is_reached = True
                    if fault == "flip":
                        flip_any_bit(store, rng)
                if is_reached and fault == "kill":
                    raise Killed
                if is_reached and fault == "full" and name in NEED_SPACE and not os.path.isdir(target):
                    raise OSError(errno.ENOSPC, "No space left on device")
            return real(target, *more, **options)

        return operation

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed, SwarmError, OSError):
        for name in OPERATIONS:
            patch.setattr(os, name, guarded(name, getattr(os, name)))
        action(store, states)
        return is_reached, True
    return is_reached, False


def flip_any_bit(store, rng):
    """A transaction is left alone, since it only carries references, whose damage is drawn where they end up."""
    files = [path for path in sorted(store.folder.glob("[a-z]*/**/[a-z]*")) if path.is_file() and path.stat().st_size]
    with rng.choice(files).open("r+b") as file:
        position = rng.randrange(file.seek(0, os.SEEK_END))
        file.seek(position)
        flipped = file.read(1)[0] ^ 1 << rng.randrange(8)
        file.seek(position)
        file.write(bytes([flipped]))


def check_no_garbage(store):
    garbage.open_objects(store).release("")
    listed = {digest for one in references(store, *reference_folders(store)) for digest in one.digests}
    assert object_names(store.folder) == sorted(map(state_name, listed))
    assert not [path for path in store.folder.rglob("*") if path.name.endswith(".tmp") or path.name == ".pending"]
    assert not list(store.folder.glob("*/**/fragment-???.safetensors"))


def check_damage_is_reported(store, committed):
    for path in numbered_folders(store.checkpoints):
        with contextlib.suppress(StateError):
            for state in model_at(store, path, Wanted(2)).states:
                assert state.digest == model_after(state.tokens)[0 if state.fragment == 0 else 1].digest
    places = {path.name for path in store.folder.rglob("fragment-*")}
    is_unmigrated = any(len(name) == len(fragment_name(0)) for name in places)
    assert is_unmigrated or any(places >= set(map(state_name, model)) for model in committed)


def play(folder, seed, fault):
    """A drawn history, whose last action meets the fault at each of its operations. Returns their number."""
    rng = random.Random(seed)
    store = RunStore(folder / "before")
    save(store, model_after(1))
    for tokens in range(2, rng.randrange(3, 8)):
        rng.choice([save, save, keep_best, save_spare, save_history])(store, model_after(tokens))
    states = model_after(10)
    actions = [save, Friend(folder / "friend", states), restart, keep_best, save_spare, save_history, collect]
    action = actions[seed % len(actions)]
    if action is restart or (action is not collect and rng.random() < 0.3):
        write_old_layout(store)
    before = everything_in(store)
    old = digests(newest_of(store, RUN).states)
    new = digests(states) if action in actions[:2] else old

    for number in itertools.count():
        copy = RunStore(shutil.copytree(store.folder, folder / "copy"))
        is_reached, has_returned = happens(fault, number, copy, action, states, rng)
        for is_restarted in False, True:
            if is_restarted:
                garbage.clear_unfinished(copy)
            if fault == "flip":
                check_damage_is_reported(copy, [new] if has_returned else [old, new])
                continue
            assert digests(newest_of(copy, RUN).states) in ([new] if has_returned else [old, new])
            after = everything_in(copy) if is_restarted or action is restart else before
            assert action is not restart or after == before, "a migration loses nothing"
        if fault != "flip":
            check_no_garbage(copy)
        shutil.rmtree(copy.folder)
        if not is_reached:
            assert has_returned
            return number


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "full", "flip"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("STORE_SEEDS", "7"))))
def test_a_fault_at_any_operation_loses_no_model_and_leaves_no_garbage(tmp_path, monkeypatch, seed, fault):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # a kill loses no page, and the disk is slow
    play(tmp_path, seed, fault)
