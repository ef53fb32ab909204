"""Which checkpoint is the newest, and which are deleted, depends on neither the names nor the dates of folders."""

import itertools
import json
import shutil
from unittest import mock

import pytest
import torch

from swarm.averaging.state.control import NO_CONTROL, Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.amendment_file import kept_states
from swarm.checkpoint.checkpoint import Checkpoint, write_checkpoint
from swarm.checkpoint.state_io import write_state
from swarm.errors import DiskFull
from swarm.home.run_store import RunStore
from swarm.home.transaction import next_numbered, numbered_folders
from swarm.store import checkpoints, garbage
from swarm.store.models import Wanted, newest_model
from swarm.store.references import MANIFEST, add_reference, describe, fragment_name
from tests.unit.store.support import file_of

DAY_S = 86_400.0
NUMEL = 10_000


@pytest.fixture
def store(tmp_path):
    return RunStore.of(tmp_path / "home", "run-0123456789ab")


def state_at(tokens, fragment=0, control=NO_CONTROL):
    return GlobalState(fragment, 1, tokens, torch.full([NUMEL], float(tokens)), (), control=control)


def save(store, *states, day=0.0):
    with mock.patch("time.time", return_value=day * DAY_S):
        return write_checkpoint(store, Checkpoint(list(states)), num_fragments=len(states))


def train(store, *tokens):
    return [save(store, state_at(count)) for count in tokens]


def old_manifest(state):
    manifest = json.loads(describe([state], 1)[MANIFEST])
    del manifest["written_at"]
    return {MANIFEST: json.dumps(manifest).encode()}


def train_with_0_10(store, *tokens):
    store.objects.mkdir(parents=True, exist_ok=True)
    for state in map(state_at, tokens):
        write_state(garbage.RunObjects(store).path(state.digest), state)
        add_reference(store.checkpoints, old_manifest(state))


def train_with_0_9(store, *tokens):
    for state in map(state_at, tokens):
        write_state(add_reference(store.checkpoints, old_manifest(state)) / fragment_name(0), state)


def newest_tokens(store):
    return newest_model(store, Wanted(1)).states[0].tokens


def kept_tokens(store):
    return sorted({reference.entries[0].tokens for reference in checkpoints.references(store, store.checkpoints)})


def assert_stays_newest(store, tokens):
    """Before the upgrade, after it, and after all that may give way has been deleted."""
    for step in (lambda store: None, garbage.open_objects, garbage.thin_out, lambda one: garbage.free_up(one, 10**9)):
        step(store)
        assert newest_tokens(store) == tokens


def sign_result(store, tokens, *, signature="0" * 128):
    final = [{"digest": state_at(tokens).digest}]
    store.result.write(json.dumps({"amendment": 0, "final": final, "signature": signature}))


CHANGES = {
    "the last is named": lambda paths: paths[-1].rename(paths[-1].with_name("finished")),
    "the first is named": lambda paths: paths[0].rename(paths[0].with_name("zzz")),
    "all are named": lambda paths: [path.rename(path.with_name(f"v{9 - int(path.name)}")) for path in paths],
    "the first is copied to the end": lambda paths: shutil.copytree(paths[0], paths[0].with_name("000099")),
    "the first is named by a date": lambda paths: paths[0].rename(paths[0].with_name("20270109")),
    "the last gets the lowest number": lambda paths: paths[-1].rename(paths[-1].with_name("0")),
}


@pytest.mark.parametrize("tokens", [(100, 200, 300), (500, 600, 300)], ids=["one history", "a shorter one adopted"])
@pytest.mark.parametrize("change", CHANGES)
def test_folders_can_be_named_and_copied(store, change, tokens):
    CHANGES[change](train(store, *tokens))
    assert store.has_checkpoints()
    assert_stays_newest(store, 300)
    train(store, 310)
    assert newest_tokens(store) == 310


@pytest.mark.parametrize("earlier_release", [train_with_0_9, train_with_0_10])
@pytest.mark.parametrize("change", ["the last is named", "the first is named", "the first is copied to the end"])
def test_folders_of_earlier_releases_can_be_named_and_copied(store, earlier_release, change):
    earlier_release(store, 100, 200, 300)
    CHANGES[change](numbered_folders(store.checkpoints))
    assert_stays_newest(store, 300)


@pytest.mark.parametrize("earlier_release", [train_with_0_9, train_with_0_10])
@pytest.mark.parametrize("writes", range(5))
def test_upgrade_keeps_the_adopted_history_wherever_the_disk_fills_up(store, earlier_release, writes):
    earlier_release(store, 500, 600, 200, 300)
    count, atomic_write = itertools.count(), checkpoints.atomic_write

    def write(path, content):
        if next(count) >= writes:
            raise DiskFull("the disk is full")
        atomic_write(path, content)

    with mock.patch.object(checkpoints, "atomic_write", write):
        garbage.open_objects(store)
    assert_stays_newest(store, 300)


@pytest.mark.parametrize("tokens", [50, 900])
@pytest.mark.parametrize("release", [train, train_with_0_10, train_with_0_9])
def test_0_9_does_not_displace_an_upgraded_model(store, release, tokens):
    release(store, 100, 300)
    if release is train_with_0_9:
        garbage.open_objects(store)
    train_with_0_9(store, 10, tokens)
    assert_stays_newest(store, 300)


@pytest.mark.parametrize("signature", ["0" * 128, ""], ids=["signed", "proposed"])
@pytest.mark.parametrize("tokens", [50, 900])
def test_result_of_0_9_does_not_displace_an_upgraded_model_or_end_its_run(store, tokens, signature):
    train(store, 100, 300)
    train_with_0_9(store, 10, tokens)
    sign_result(store, tokens, signature=signature)
    assert_stays_newest(store, 300)
    assert store.result_signature() is None


def test_result_of_0_9_from_before_the_upgrade_stays(store):
    train_with_0_9(store, 100, 300, 400)
    sign_result(store, 300)
    assert_stays_newest(store, 300)
    train_with_0_9(store, 300)
    assert_stays_newest(store, 300)
    assert store.result_signature()


def test_model_outlives_the_deletion_of_its_checkpoints_by_0_9(store):
    ours = train(store, 100, 300)
    train_with_0_9(store, 10, 20, 30)
    garbage.delete(*ours)
    assert_stays_newest(store, 300)
    train(store, 310)
    assert_stays_newest(store, 310)


def test_no_rollback_returns_to_what_0_9_has_trained_after_the_upgrade(store):
    train(store, 100, 300)
    train_with_0_9(store, 200)
    garbage.open_objects(store)
    assert [one.tip.tokens for one in kept_states(store)] == [100, 300]


def test_user_can_delete_the_newest_checkpoint(store):
    garbage.delete(train(store, 100, 300)[-1])
    assert_stays_newest(store, 100)


@pytest.mark.parametrize(("tokens", "newest"), [(400, 400), (200, 300)])
def test_checkpoint_of_0_10_after_the_upgrade_must_lead_in_tokens(store, tokens, newest):
    train(store, 500, 300)
    train_with_0_10(store, tokens)
    assert_stays_newest(store, newest)


def test_signed_result_comes_before_later_checkpoints_until_the_owner_goes_on(store):
    train(store, 100, 300, 400)
    sign_result(store, 300, signature="")
    assert newest_tokens(store) == 400
    sign_result(store, 300)
    assert_stays_newest(store, 300)
    extended = NO_CONTROL.with_changes(Changes(number=1, total_tokens=2000), version=1, tokens=300)
    save(store, state_at(500, control=extended))
    assert newest_tokens(store) == 500


@pytest.mark.parametrize("change", [None, "copy", "the last is named", "the first is copied to the end"])
def test_copied_home_and_named_folders_keep_the_same_states(store, tmp_path, change):
    paths = [save(store, state_at(100 * number), day=day) for number, day in enumerate([1, 1.001, 2, 2.001, 3, 4, 5])]
    if change == "copy":
        store = RunStore(shutil.copytree(store.folder, tmp_path / "b/runs/run", copy_function=shutil.copy))
    elif change:
        CHANGES[change](paths)
    garbage.thin_out(store)
    assert kept_tokens(store) == [0, 200, 400, 500, 600]


def test_starts_without_a_round_delete_no_state(store, monkeypatch):
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 0)
    train(store, 100, 200, 300)
    for day in range(1, 6):
        last = save(store, state_at(300), day=day)
        garbage.thin_out(store)
    assert kept_tokens(store) == [100, 200, 300] and len(numbered_folders(store.checkpoints)) == 4
    assert newest_model(store, Wanted(1)).checkpoint.path == last != next_numbered(store.checkpoints)


def test_state_that_several_checkpoints_list_takes_its_room_once(store, monkeypatch):
    paths = [save(store, state_at(100 * day), state_at(7, fragment=1), day=day) for day in range(1, 7)]
    used = 7 * file_of(paths[0]).stat().st_size
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: int(1.2 * used / garbage.DISK_SHARE) - used)
    garbage.thin_out(store)
    assert numbered_folders(store.checkpoints) == paths
