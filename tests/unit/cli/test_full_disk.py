"""With the disk full at any write, a command leaves the state before it or the one after it, and its exit code says
which. Once there is room, the same command succeeds."""

import dataclasses
import fnmatch
import functools
import shutil
import time

import pytest
import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.cli import export, group, identity, invite, remove, run, runs
from swarm.config import AccessConfig, PeerConfig
from swarm.errors import DiskFull
from swarm.export import model_card
from swarm.groups.owned_group import OwnedGroup
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.host.program import guarded
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import Ticket
from swarm.network.wire.keys import Keypair
from swarm.peer.invitations.access_file import load_access, save_changes, save_ticket
from swarm.peer.steering import Steering
from tests.full_disk import FullDisk, at_each_write
from tests.unit.cli.test_add_text import ROWS, Owner
from tests.unit.cli.test_run_command import ADA, RUN, make_home, make_home_with_texts
from tests.unit.data.shared.support import numbered
from tests.unit.data.task_sets import write_jsonl
from tests.unit.inference import support as models
from tests.unit.store.support import write_into

WITHOUT_EFFECT = ("*lock", "*/objects/text-*", "*/left-histories/*")
"""Locks, chunks that no amendment lists, and a further copy of a checkpoint"""


def stored(folder, *ignored):
    files = {path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()}
    kept = [name for name in files if not any(fnmatch.fnmatch(name, one) for one in (*WITHOUT_EFFECT, *ignored))]
    return {name: files[name].read_bytes() for name in kept}


def check_at_each_write(home, command, state=stored):
    """Returns the number of the command's writes."""
    original = shutil.copytree(home, home.with_name("original"))
    before = state(home)
    assert command() == 0
    after = state(home)
    assert after != before

    def attempt(full_disk):
        shutil.rmtree(home)
        shutil.copytree(original, home)
        with full_disk(home) as disk:
            code = command()
        assert state(home) == (before if code else after), disk.failed
        if code:
            assert command() == 0 and state(home) == after, disk.failed
        return disk

    return at_each_write(attempt)


def typed(module, home, words):
    return lambda: module.main([*words.split(), "--home", str(home)])


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda now=time.time(): now)  # noqa: B008  # tickets have dates
    return tmp_path / "home"


@pytest.mark.parametrize(
    "words", ["set --learning-rate 1e-4", "set --total-tokens 1M", "stop", "without ada", "texts ada --limit 50"]
)
def test_change_of_a_run(home, words):
    make_home_with_texts(home)
    assert check_at_each_write(home, typed(run, home, words))


def test_second_stop_keeps_what_the_first_has_recorded(home):
    make_home_with_texts(home)
    assert typed(run, home, "stop")() == 0
    assert check_at_each_write(home, typed(run, home, "stop"))


def test_rollback(home):
    _, folder = make_home(home)
    for version in 3, 7:
        state = GlobalState(0, version, 1000 * version, torch.ones(256), ())
        write_into(folder / "checkpoints", Checkpoint([state]), num_fragments=1)
    assert check_at_each_write(home, typed(run, home, "rollback --to 3"))


@pytest.mark.slow
def test_added_text(home):
    Owner(home.parent).reach(1000)
    more = write_jsonl(home.parent / "more.jsonl", numbered(ROWS + 20)[ROWS:])
    assert check_at_each_write(home, typed(run, home, f"add-text {more}"))


def test_removal(home, capsys):
    make_home_with_texts(home)
    assert check_at_each_write(home, typed(remove, home, ADA))
    capsys.readouterr()
    with FullDisk(home):
        assert typed(remove, home, Keypair(b"b" * 32).peer_id)() == 1
    output = capsys.readouterr()
    assert "is removed" not in output.out and "nobody was removed" in output.err


def test_running_peer_does_not_overwrite_a_removal_that_has_not_reached_it(home):
    config, folder = make_home_with_texts(home)
    members = Membership()
    members.enter(config)
    assert typed(remove, home, ADA)() == 0
    members.has_news = True
    save_changes(RunStore(folder), members)
    members.enter(config, load_access(RunStore(folder)))
    assert members.is_removed(ADA)


def test_removal_from_the_group(home, capsys):
    """Each of the owner's runs applies it at its start."""
    make_home_with_texts(home)
    OwnedGroup(home).folder.mkdir()
    assert check_at_each_write(home, typed(group, home, f"remove {ADA}"), lambda home: stored(home, "runs/*"))
    assert "hear of it only when your peer runs" in capsys.readouterr().err


@pytest.mark.parametrize("is_open", [True, False])
def test_invitation(home, is_open):
    if is_open:
        make_home(home)
    else:
        make_home_with_texts(home)
    with Home.open(home) as opened:
        opened.remember_join_maddrs([f"/ip4/127.0.0.1/tcp/31337/p2p/{Keypair(opened.key_bytes()).peer_id}"])
    assert check_at_each_write(home, typed(invite, home, "ada"), lambda home: stored(home).keys())


@pytest.mark.parametrize("has_identity", [True, False])
def test_imported_identity(home, has_identity):
    owner, other, file = Keypair(b"o" * 32), home.with_name("other"), home.with_name("me.json")
    for folder in other, home:
        with Home.open(folder) as opened:
            for name in ("first", "second") if folder == other or has_identity else ():
                config = dataclasses.replace(RUN, name=name, access=AccessConfig(owner.peer_id, join="invite"))
                save_run(config, opened)
                me = Keypair(opened.key_bytes()).peer_id
                root = Ticket(run_id=config.run_id, owner=owner.peer_id)
                invitation = root.grant(owner, "member", ADA, date=time.time() + 60, uses=2)
                save_ticket(opened, invitation.grant(Keypair(bytes(32)), "peer", me, date=time.time()))
    assert typed(identity, other, f"export {file}")() == 0
    assert check_at_each_write(home, typed(identity, home, f"import {file} --force"))


def test_exported_identity(home):
    make_home(home)
    (home / "me.json").write_text("an earlier one")
    assert check_at_each_write(home, typed(identity, home, f"export {home / 'me.json'} --force"))


@pytest.mark.nightly
def test_export_in_place_of_an_earlier_one(home):
    models.make_home(home / "earlier", models.make_weights(home.with_name("text"), tokens=10))
    models.make_home(home / "later", models.make_weights(home.with_name("text"), tokens=20))
    assert typed(export, home / "earlier", str(home / "out"))() == 0
    command = typed(export, home / "later", str(home / "out"))
    assert check_at_each_write(home, command, lambda home: stored(home / "out"))


def test_evaluation_in_a_model_card(home):
    home.mkdir()
    (home / model_card.FILE).write_text(f"# A model\n{model_card.BEGIN}\n{model_card.END}\n")
    assert check_at_each_write(home, lambda: guarded(lambda: model_card.add_evaluation(home, "a table") or 0))


def test_deletion_of_a_run(home):
    make_home(home, name="other")
    make_home(home)
    command = typed(runs, home, "delete mine --yes")
    assert check_at_each_write(home, command, lambda home: stored(home, "state.json"))


@pytest.mark.parametrize("request_", ["pause", "resume", "limits"])
def test_request_to_a_running_peer(home, request_):
    home.mkdir()
    start = functools.partial(Steering, PeerConfig(), home, clock=time.time)
    start().pause(60)

    def command():
        steering = start()
        try:
            steering.execute({"command": request_, "seconds": 7200, "changes": {"threads": "1"}})
        except DiskFull:
            return 1
        finally:
            restarted = start()
            assert (steering.pause_reason(), steering.limits()) == (restarted.pause_reason(), restarted.limits())
        return 0

    assert check_at_each_write(home, command)
