"""A checkpoint from another peer is taken whole or not at all."""

import asyncio
import hashlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
from unittest.mock import AsyncMock, Mock

import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.host.store.adoption import DamagedCheckpoint, Parcel, adopt, pack
from swarm.host.store.run_store import RunStore
from swarm.participant.mailbox.run_mailbox import RunMailbox
from swarm.participant.mailbox.snapshot import RunSnapshot, SnapshotFile, StateProgress
from swarm.participant.result import delivery
from tests.systems import posix_only
from tests.unit.host.store_support import flip_bit, write_weights

RUN = RunConfig("a", ModelConfig(source="a/b"), DataConfig(files=["a"]), train=TrainConfig(total_tokens=1000))
FIRST = "fragment-000.safetensors"
FILE_OPERATIONS = {"open", "os.rename", "os.mkdir", "os.remove", "os.rmdir", "os.link"}


def make_store(folder, tokens, trainer):
    store = RunStore(folder)
    write_weights(store.checkpoints, RUN, tokens, trainer=trainer * 30)
    write_weights(store.best, RUN, tokens // 2)
    for file in (store.validation, store.scorecard, store.result, store.names):
        file.write(json.dumps({trainer: str(tokens)}))
    return store


def content_of(store):
    folders = [store.checkpoints, store.best, store.left_histories]
    files = [*store.folder.glob("*.json"), *(file for folder in folders for file in folder.glob("*/*"))]
    return {file.relative_to(store.folder): file.read_bytes() for file in files}


@pytest.fixture
def store(tmp_path):
    return make_store(tmp_path / "own", 400, "A")


@pytest.fixture
def parcel(tmp_path):
    friend = make_store(tmp_path / "friend", 1000, "B")
    pack(friend, RUN, friend.newest_checkpoint(RUN), Parcel(tmp_path / "parcel"), with_scores=True)
    return tmp_path / "parcel"


def files_in(parcel):
    return {file.relative_to(parcel).as_posix(): file.read_bytes() for file in parcel.glob("*/*")}


def test_the_store_imports_neither_torch_nor_pydantic():
    program = "import sys, swarm.host.store.run_store; print({'torch', 'pydantic'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"


@pytest.mark.parametrize("with_scores", [True, False])
def test_weights_and_scores_are_replaced_and_the_old_model_is_kept(store, parcel, with_scores):
    old = (store.newest_checkpoint(RUN).path / FIRST).read_bytes()
    adopted = adopt(store, parcel, RUN, with_scores=with_scores)
    assert store.progress(RUN).is_final and not store.result.exists()
    assert adopted.lost_tokens == 400 and (adopted.kept / FIRST).read_bytes() == old
    assert store.names.read_dict() == {"A": "400", "B": "1000"}
    assert list(store.validation.read_dict()) == list(store.scorecard.read_dict()) == ["B" if with_scores else "A"]
    assert [path.name for path in store.best.iterdir()] == ["000002" if with_scores else "000001"]


def is_killed(operation, store, parcel, result):
    """Adopts in a child process, which is killed just before its file operation with this number."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert code in (0, -signal.SIGKILL)
        return code != 0
    count = itertools.count()

    def kill(event, arguments):
        if event in FILE_OPERATIONS and next(count) == operation:
            os.kill(os.getpid(), signal.SIGKILL)

    try:
        sys.addaudithook(kill)
        adopt(store, parcel, RUN, result=result)
        os._exit(0)
    finally:
        os._exit(1)


@posix_only("fork")
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("result", [None, b"{}"])
def test_a_kill_at_any_file_operation_leaves_the_old_or_the_new_state(store, parcel, tmp_path, result):
    outcomes = []
    for operation in itertools.count():
        copy = RunStore(shutil.copytree(store.folder, tmp_path / str(operation)))
        killed = is_killed(operation, copy, shutil.copytree(parcel, copy.delivery), result)
        outcomes.append(content_of(copy))
        if not killed:
            break
    assert copy.progress(RUN).is_final
    assert [state for state, _ in itertools.groupby(outcomes)] == [content_of(store), outcomes[-1]]
    assert outcomes.count(outcomes[0]) > 20 and outcomes.count(outcomes[-1]) > 20


def flip_before_hashing(path):
    flip_bit(path / FIRST)
    manifest = json.loads((path / "manifest.json").read_text())
    manifest["files"][FIRST] = hashlib.sha256((path / FIRST).read_bytes()).hexdigest()
    (path / "manifest.json").write_text(json.dumps(manifest))


def replace_with_another_model(path):
    shutil.rmtree(path)
    write_weights(path.parent, RUN, 1000, numel=5).rename(path)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("group", ["checkpoint", "best"])
@pytest.mark.parametrize(
    "damage",
    [
        lambda path: flip_bit(path / FIRST),
        lambda path: os.truncate(path / FIRST, 20),
        lambda path: (path / FIRST).unlink(),
        lambda path: (path / "manifest.json").write_text("[]"),
        flip_before_hashing,
        replace_with_another_model,
    ],
)
def test_a_damaged_checkpoint_changes_nothing(store, parcel, group, damage):
    before = content_of(store)
    damage(parcel / group)
    with pytest.raises(DamagedCheckpoint):
        adopt(store, parcel, RUN)
    assert content_of(store) == before


def test_a_damaged_delivery_is_fetched_again(store, parcel, monkeypatch):
    flip_bit(write_weights(store.checkpoints, RUN, 1000) / FIRST)
    copies = [files_in(parcel)]
    flip_bit(parcel / "checkpoint" / FIRST)
    copies.append(files_in(parcel))
    files = {}

    async def call(member, method, header, **_):
        if method == "stored_piece":
            return {}, files[header["name"]]
        files.update(copies.pop())
        sizes = {name: len(content) for name, content in files.items()}
        return {}, json.dumps({"ticket": "", "progress": {"tokens": 1000}, "sizes": sizes}).encode()

    monkeypatch.setattr(delivery.Membership, "admit", lambda *_: "")
    assert store.progress(RUN).tokens == 400
    asyncio.run(delivery.fetch_further_state(Mock(call=call), "ada", RUN, store, ticket=""))
    assert not copies and store.progress(RUN).is_final


def test_a_damaged_model_in_the_mailbox_is_replaced_and_a_good_one_collected(store, parcel, tmp_path):
    async def download(files, chunks):
        for path in files:
            path.parent.mkdir(exist_ok=True)
            shutil.copyfile(parcel / path.parent.name / path.name, path)

    def collect():
        return asyncio.run(mailbox.collect(RUN, with_files=True, text_bytes=0))

    files = dict.fromkeys(files_in(parcel), SnapshotFile(size=1, sha256="0" * 64, pieces=[]))
    snapshot = RunSnapshot(ticket="", config="", progress=StateProgress(tokens=1000), files=files)
    store.mailbox_found.write("")
    mailbox = RunMailbox(Mock(membership=Mock(ticket="")), store, print)
    mailbox._box = Mock(snapshot=snapshot, download=download, upload=AsyncMock(return_value={}))
    flip_bit(parcel / "checkpoint" / FIRST)
    assert not collect() and "damaged" in mailbox.problem
    assert asyncio.run(mailbox._upload(RUN, tmp_path / "deposit", is_last=False)).progress.tokens == 400
    flip_bit(parcel / "checkpoint" / FIRST)
    assert collect() and store.progress(RUN).is_final
