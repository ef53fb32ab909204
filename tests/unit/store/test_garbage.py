"""What keeps an object, and what the migration makes of the files of earlier releases."""

import dataclasses
import itertools
import os
import random
import shutil

import pytest
import torch
from filelock import FileLock

from swarm.averaging.state.saved_states import SavedStates
from swarm.checkpoint.state_io import SavedFiles, write_state
from swarm.config.lora import LoraConfig
from swarm.config.run import canonical_json
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.host.spool import DiskSpool
from swarm.store import garbage, inputs
from swarm.store.garbage import ABANDONED_S, open_objects
from swarm.store.migration import migrate_downloads
from swarm.store.model_bundle import keep_checkpoint
from swarm.store.models import Wanted, model_at
from swarm.store.objects import Objects, partial_name, state_name
from swarm.train import base_cache
from tests.unit.store.support import file_of, flip_bit, newest_of, object_names
from tests.unit.store.test_faults import (
    RUN,
    digests,
    everything_in,
    happens,
    model_after,
    save,
    save_spare,
    write_old_layout,
)


@pytest.fixture
def store(tmp_path):
    save(store := RunStore(tmp_path), model_after(3))
    return store


def test_a_lease_keeps_an_object_and_its_download_until_it_ends(store):
    objects = open_objects(store)
    [first, _] = newest_of(store, RUN).checkpoint.digests
    objects.lease("reader", [first, "0" * 64])
    (store.objects / partial_name("0" * 64)).write_bytes(b"half")
    (store.objects / "notes.txt").write_bytes(b"somebody's")
    save(store, model_after(6))
    garbage.make_room(store, 10**18)
    assert {state_name(first), partial_name("0" * 64)} < set(object_names(store.folder))
    objects.release("reader")
    assert object_names(store.folder) == [*sorted(map(state_name, digests(model_after(6)))), "notes.txt"]


@pytest.mark.parametrize(("age_s", "stays"), [(ABANDONED_S - 3600, True), (ABANDONED_S + 3600, False)])
def test_an_abandoned_download_is_collected_with_a_later_checkpoint(store, age_s, stays):
    open_objects(store).lease("mailbox", ["0" * 64])
    (file := store.objects / partial_name("0" * 64)).write_bytes(b"half")
    [lease] = store.objects.glob("lease-*")
    os.utime(lease, (0, lease.stat().st_mtime - age_s))
    save(store, model_after(4))
    assert file.exists() == stays


@pytest.mark.parametrize("content", [b"", b"{}", None])
def test_the_newest_model_outlives_its_manifest(store, content):
    manifest = newest_of(store, RUN).checkpoint.path / "manifest.json"
    manifest.unlink() if content is None else manifest.write_bytes(content)
    garbage.clear_unfinished(store)
    assert object_names(store.folder) == sorted(map(state_name, digests(model_after(3))))


def test_nothing_is_collected_while_a_reference_cannot_be_read(store):
    save(store, model_after(6))
    manifest = store.checkpoints / "000001" / "manifest.json"
    manifest.unlink()
    manifest.mkdir()  # as an error of the disk, this says nothing about the content
    garbage.clear_unfinished(store)
    assert len(object_names(store.folder)) == 4


def test_a_checkpoint_that_a_user_has_renamed_keeps_its_objects(store):
    kept = (store.checkpoints / "000001").rename(store.checkpoints / "my-favorite")
    save(store, model_after(6))
    assert digests(model_at(store, kept, Wanted(2)).states) == digests(model_after(3))


def test_room_is_made_only_of_objects_that_nothing_else_lists(store, monkeypatch):
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 0)
    save(store, model_after(6))
    size = 2 * file_of(store.checkpoints / "000001").stat().st_size
    assert garbage.has_room(store, size)
    keep_checkpoint(store, store.checkpoints / "000001")
    assert not garbage.has_room(store, size)


def test_a_download_that_is_taken_up_again_is_not_abandoned(store):
    open_objects(store).lease("mailbox", ["0" * 64])
    [lease] = store.objects.glob("lease-*")
    os.utime(lease, (0, 0))
    open_objects(store).lease("mailbox", ["0" * 64])
    save(store, model_after(4))
    assert lease.exists()


def test_a_left_history_is_kept_but_not_served(store):
    [state, _] = model_after(3)
    saved = SavedFiles(open_objects(store))
    keep_checkpoint(store, store.checkpoints / "000001")
    assert saved.open(state, state.digest) is not None
    save(store, model_after(6))
    garbage.free_up(store, 1)
    assert saved.objects.has_intact(state.digest) and saved.open(state, state.digest) is None


def test_the_migration_renames_files_and_keeps_the_intact_one_of_two(store):
    save(store, model_after(4))
    save_spare(store, model_after(5))
    before = everything_in(store)
    write_old_layout(store)
    assert everything_in(store) == before and not store.objects.exists(), "a reader changes nothing"
    flip_bit(store.checkpoints / "000002" / "fragment-001.safetensors")
    files = {path.stat().st_ino for path in store.folder.rglob("*.safetensors")}
    open_objects(store)
    assert everything_in(store) == before
    assert {path.stat().st_ino for path in store.folder.rglob("*.safetensors")} < files


def test_downloads_and_snapshots_of_an_earlier_release_are_kept(store):
    finished, snapshot, result = (model_after(tokens)[0] for tokens in (7, 8, 9))
    store.catch_up.mkdir()
    (store.folder / "downloads" / "checkpoints").mkdir(parents=True)
    write_state(store.catch_up / f"partial-0-7-7-{finished.digest}", finished)
    (store.catch_up / f"partial-1-5-5-{'1' * 64}").write_bytes(bytes(100))
    write_state(store.catch_up / f"snapshot-0-{snapshot.digest}", snapshot)
    write_state(store.folder / "downloads" / "checkpoints" / "fragment-000.safetensors", result)
    shutil.copytree(store.checkpoints / "000001", store.folder / "delivery")
    garbage.clear_unfinished(store)
    saved = SavedStates(objects := open_objects(store))
    assert all(objects.has_intact(state.digest) for state in (finished, snapshot, result))
    assert [saved.downloaded_tip(index).digest for index in (0, 1)] == [finished.digest, "1" * 64]
    assert (store.objects / partial_name("1" * 64)).stat().st_size == 100
    assert not any(store.catch_up.iterdir())
    assert {path.name for path in store.folder.iterdir()} <= {entry.name for entry in RunStore.entries()}


BASE_BYTES = 10**6
OWN_BASE = "a" * 32


@pytest.fixture
def crowded(tmp_path, monkeypatch):
    """A full disk with two checkpoints and four cached bases: the run's own, another run's link, and two unused."""
    store = RunStore.of(tmp_path, "run")
    for tokens in 3, 4:
        save(store, model_after(tokens))
    model = dataclasses.replace(RUN.model, lora=LoraConfig(rank=2))
    store.config.write(canonical_json(dataclasses.replace(RUN, model=model, base_digests=[OWN_BASE] * 2)))
    (tmp_path / garbage.CACHED_BASES).mkdir(parents=True)
    for used_at, digest in enumerate([OWN_BASE, "linked", "old", "new"]):
        (file := tmp_path / garbage.CACHED_BASES / f"{digest}-source.safetensors").write_bytes(bytes(BASE_BYTES))
        os.utime(file, (0, used_at))
    os.link(tmp_path / garbage.CACHED_BASES / "linked-source.safetensors", tmp_path / "base of another run")
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 0)
    return store


def cached(store):
    return {file.name.partition("-")[0] for file in (store.home / garbage.CACHED_BASES).iterdir()}


@pytest.mark.parametrize(
    ("num_bytes", "bases", "checkpoints"), [(0, {"old", "new"}, 2), (1, {"new"}, 2), (2 * BASE_BYTES + 1, set(), 1)]
)
def test_unused_bases_give_way_before_checkpoints(crowded, num_bytes, bases, checkpoints):
    assert garbage.has_room(crowded, num_bytes) and not garbage.has_room(crowded, 3 * BASE_BYTES)
    garbage.make_room(crowded, num_bytes)
    assert cached(crowded) == {OWN_BASE, "linked", *bases}
    assert len(numbered_folders(crowded.checkpoints)) == checkpoints


def test_unused_bases_give_way_first_under_a_quota(crowded):
    left = []
    while garbage.free_up(crowded, 1):
        left.append((len(cached(crowded)), len(numbered_folders(crowded.checkpoints))))
    assert left == [(3, 2), (2, 2), (2, 1)]


def test_no_base_is_deleted_for_one_that_does_not_fit_anyway(crowded):
    said = []
    base_cache.BaseCache(crowded.home, say=said.append).store({"a": torch.ones(1)}, digest="b", source="c", keep=[])
    assert cached(crowded) == {OWN_BASE, "linked", "old", "new"} and "is not cached" in said[0]


ADAPTED = dataclasses.replace(
    RUN,
    model=dataclasses.replace(RUN.model, lora=LoraConfig(rank=2)),
    base_digests=["a" * 32, "b" * 32],
    tokenizer_digest="c" * 32,
    extras_digest="d" * 64,
    text_digest="e" * 64,
    share_text=True,
)


def input_files(store):
    return [
        *(inputs.base_file(store.objects, ADAPTED, index) for index in (0, 1)),
        inputs.extras_file(store.objects, ADAPTED),
        inputs.tokenizer_object(store.objects, ADAPTED) / "tokenizer.json",
        inputs.text_folder(store, ADAPTED) / "manifest.json",
    ]


@pytest.fixture
def with_old_inputs(store):
    store.config.write(canonical_json(ADAPTED))
    names = "base-000.safetensors", "base-001.safetensors", "extras.safetensors", "tokenizer.json"
    for number, file in enumerate([*(store.received / name for name in names), store.shared_text / "manifest.json"]):
        file.parent.mkdir(exist_ok=True)
        file.write_text(str(number))
    return store


@pytest.mark.parametrize("fault", ["kill", "full"])
def test_a_fault_at_any_step_of_the_migration_loses_no_base_tokenizer_or_text(with_old_inputs, tmp_path_factory, fault):
    for number in itertools.count():
        copy = RunStore(shutil.copytree(with_old_inputs.folder, tmp_path_factory.mktemp("copy") / "run"))
        inodes = [file.stat().st_ino for file in input_files(copy)]
        is_reached, _ = happens(fault, number, copy, lambda store, _: open_objects(store), [], random.Random(0))
        assert [file.read_text() for file in input_files(copy)] == list("01234")
        garbage.clear_unfinished(copy)
        assert [file.stat().st_ino for file in input_files(copy)] == inodes
        assert not copy.received.exists() and not copy.shared_text.exists() and copy.base_from_peers.exists()
        if not is_reached:
            break
    assert number > len(inodes)


def test_a_text_on_another_drive_stays_there(with_old_inputs, tmp_path_factory):
    store, drive = with_old_inputs, tmp_path_factory.mktemp("drive") / "text"
    store.shared_text.rename(drive)
    store.shared_text.symlink_to(os.path.relpath(drive, store.folder))
    open_objects(store)
    assert [file.read_text() for file in input_files(store)] == list("01234")


def test_a_base_outlasts_every_collection_and_its_unfinished_files_do_not(with_old_inputs):
    objects = open_objects(store := with_old_inputs)
    base, other, _, tokenizer, _ = input_files(store)
    killed = [file.with_name(f".{file.name}.abc.tmp") for file in (base, tokenizer)]
    under_way, ended = (file.with_name(partial_name(file.name)) for file in (base, other))
    objects.lease("model", ADAPTED.base_digests[:1])
    for file in [*killed, under_way, ended]:
        file.touch()
    garbage.clear_unfinished(store)
    garbage.make_room(store, 10**18)
    assert [file for file in [*killed, under_way, ended] if file.exists()] == [under_way]
    assert [file.read_text() for file in input_files(store)] == list("01234")


def test_a_base_is_no_room_for_spare_copies(with_old_inputs, monkeypatch):
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 10**6)
    open_objects(with_old_inputs)
    before = garbage.copies_budget_bytes(None, with_old_inputs, checkpoint_bytes=0)
    input_files(with_old_inputs)[0].write_bytes(bytes(BASE_BYTES))
    assert garbage.copies_budget_bytes(None, with_old_inputs, checkpoint_bytes=0) == before


def test_the_download_of_an_earlier_releases_command_is_kept(tmp_path):
    (tmp_path / f"partial-1-5-9-{'1' * 64}").write_bytes(b"half")
    (tmp_path / "offer-1").write_bytes(b"hashes")
    migrate_downloads(tmp_path, tmp_path)
    saved = SavedStates(Objects(DiskSpool(tmp_path)))
    name = saved.file_for(saved.downloaded_tip(1).digest).name
    assert [(tmp_path / one).read_bytes() for one in (name, f"{name}.offer")] == [b"half", b"hashes"]


def test_the_abandoned_download_of_a_run_that_has_ended_is_collected(tmp_path):
    save(ended := RunStore.of(tmp_path, "ended"), model_after(3))
    ended.config.write(canonical_json(RUN))
    before = object_names(ended.folder)
    open_objects(ended).lease("result", ["0" * 64])
    (ended.objects / partial_name("0" * 64)).write_bytes(b"half")
    os.utime(*ended.objects.glob("lease-*"), (0, 0))
    save(RunStore.of(tmp_path, "next"), model_after(1))
    assert object_names(ended.folder) == before


def test_a_peer_collects_the_abandoned_downloads_of_commands(tmp_path):
    parent = tmp_path / garbage.DOWNLOADS
    for name in "abandoned", "locked", "written":
        (parent / name).mkdir(parents=True)
        (parent / name / "partial").touch()
        for path in [parent / name] if name == "written" else [parent / name, parent / name / "partial"]:
            os.utime(path, (0, 0))
    with FileLock(parent / "locked.lock"):
        save(RunStore.of(tmp_path, "run"), model_after(1))
    assert {folder.name for folder in parent.glob("*/")} == {"locked", "written"}
