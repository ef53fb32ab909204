"""The weights of each release move into the folder of objects, and those in its mailbox can be collected."""

import asyncio
import tarfile
from unittest.mock import AsyncMock, Mock

import pytest

from swarm.checkpoint.state_io import read_state
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_runs
from swarm.home.transaction import numbered_folders
from swarm.mailbox.remote_store import RemoteFiles, RunCipher
from swarm.mailbox.run_box import DepositedObjects
from swarm.mailbox.snapshot import RunSnapshot
from swarm.mailbox.store import MailboxStore
from swarm.network.wire.keys import Keypair
from swarm.peer.invitations.run_key import load_run_key
from swarm.store import garbage
from swarm.store.models import Wanted, model_at, stored_progress
from swarm.store.pull import pull_bundle
from swarm.store.references import spare_states
from tests.compat.stored_homes import HOMES, NAMES


def unpack(name, folder):
    """Nothing here needs the paths under which a home was written."""
    with tarfile.open(HOMES / f"{name}.tar.xz") as archive:
        archive.extractall(folder)


def loaded(stored):
    state = read_state(stored, numel=stored.sizes[0] // 4, num_buffers=len(stored.sizes) - 1)
    return state.digest, state.credit


def content_of(store, run):
    found = {"spares": list(map(loaded, spare_states(store)))}
    for path in [*numbered_folders(store.checkpoints), *numbered_folders(store.best)]:
        model = model_at(store, path, Wanted(run.fragments))
        commits = [model.checkpoint.commits(state.fragment) for state in model.states]
        found[path] = list(map(loaded, model.states)), commits, model.checkpoint.written_at
    return found


def files_of(store):
    return {path.stat().st_ino: path.name for path in store.folder.rglob("fragment-*") if path.parent != store.paused}


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", NAMES)
def test_the_migration_keeps_every_state_and_copies_none(name, tmp_path):
    unpack(name, tmp_path)
    runs = [(RunStore.of(home, run.run_id), run) for home in tmp_path.iterdir() for run in saved_runs(home)]
    assert any(files_of(store) for store, _ in runs)
    for store, run in runs:
        before, files = content_of(store, run), files_of(store)
        assert len(before["spares"]) == len(list(store.spares.glob("[!.]*")))
        garbage.clear_unfinished(store)
        assert content_of(store, run) == before
        assert files_of(store).keys() <= files.keys()
        assert all((store.objects / file).exists() for file in files_of(store).values())


@pytest.mark.parametrize("name", ["0.7-half", "0.8-finished", "0.9-half", "0.9-stages"])
def test_bases_tokenizers_and_texts_become_objects_by_renames(name, tmp_path):
    def inodes(folders):
        return {path.stat().st_ino for folder in folders for path in folder.rglob("*") if path.is_file()}

    unpack(name, tmp_path)
    stores = [store for home in tmp_path.iterdir() for store in RunStore.all_in(home)]
    before = inodes(folder for store in stores for folder in (store.received, store.shared_text))
    for store in stores:
        garbage.clear_unfinished(store)
        assert not store.received.exists() and not store.shared_text.exists()
    assert before and before <= inodes(store.objects for store in stores)


@pytest.mark.parametrize("name", ["0.7-half", "0.10-half"])
def test_a_model_in_a_stored_mailbox_is_collected(name, tmp_path):
    unpack(name, tmp_path)
    [run] = saved_runs(tmp_path / "ada")
    owner = Keypair(Home.open(tmp_path / "ada", exclusive=False).key_bytes())
    cipher = RunCipher(load_run_key(RunStore.of(tmp_path / "ada", run.run_id), owner, owner=owner.peer_id), run.run_id)
    [box] = (tmp_path / "box" / "mailbox").iterdir()
    mailbox = MailboxStore(box.parent, 10**9, clock=lambda: 0.0)
    snapshot = RunSnapshot.unseal(mailbox.head(box.name).index, cipher, Mock(admit=lambda *_: ""))
    client = AsyncMock(read=AsyncMock(side_effect=lambda piece: mailbox.read(box.name, piece)))
    source = DepositedObjects(RemoteFiles(client, cipher), snapshot.files)
    store = RunStore(tmp_path / "newcomer")

    async def collect():
        await pull_bundle(store, run, await source.read_bundle(), source, with_scores=True)

    asyncio.run(collect())
    assert 0 < stored_progress(store, run).tokens <= snapshot.progress.tokens
