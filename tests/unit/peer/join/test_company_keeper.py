"""A peer's stored company, its mailbox and its own faults decide whether it waits, now and at its next start."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from swarm.averaging.company import THE_OWNER, UNKNOWN_FRIENDS, CompanyRecord
from swarm.config import PeerConfig
from swarm.errors import DiskFull
from swarm.home.run_store import RunStore
from swarm.mailbox.peer_mailbox import PeerMailbox
from swarm.peer.join import company_keeper
from swarm.peer.join.company_file import load_company, save_company
from swarm.peer.join.company_keeper import DEAF_S, CompanyKeeper
from swarm.peer.join.remote import NO_REMOTE
from swarm.store.model_offer import StateProgress
from tests.full_disk import FullDisk
from tests.unit.averaging.test_company import IDS, ROUND_TOKENS, Room, awaited_names

VERSION = 5
BOB = {IDS["bob"]: "bob"}
STORED = object()


def mailbox_with(signer, version):
    snapshot = SimpleNamespace(signer=IDS[signer], progress=StateProgress(tokens=version * ROUND_TOKENS))
    return SimpleNamespace(snapshot=snapshot, is_reachable=True, is_working=True)


def unreachable_mailbox():
    return SimpleNamespace(snapshot=None, is_reachable=False, is_working=False)


class Resumed:
    """Ada's peer, started from a checkpoint with this company."""

    def __init__(self, folder, peers, mailbox=None, *, alone=False, fragments=1, name="ada"):
        self.room = Room()
        self.person = self.room.people[name]
        self.person.saved_version = VERSION
        self.person.start()
        self.store = RunStore(folder)
        if peers is not STORED:
            save_company(self.store, CompanyRecord(peers), {})
        if mailbox is not None:
            self.store.mailbox_found.write("")
        self.context, self.events = self.person.context, []
        self.context.emit = self.events.append
        self.context.spawn = lambda coroutine: coroutine.close()
        self.context.retention = SimpleNamespace(in_files=False)
        self.context.directory.maddrs = lambda peer_id: []
        self.person.averager.last_holders = SimpleNamespace(known={})
        self.checkpoints = SimpleNamespace(versions={0: VERSION})
        self.network = SimpleNamespace(
            peer_id=IDS[name],
            directory=self.context.directory,
            membership=SimpleNamespace(is_removed=lambda peer_id: False),
            daemon_alive=lambda: True,
            daemon_silent_s=0.0,
        )
        self.context.run = SimpleNamespace(**{**vars(self.context.run), "fragments": fragments})
        remote = NO_REMOTE if mailbox is None else PeerMailbox(mailbox, self.network, self.store, PeerConfig())
        entry = SimpleNamespace(store=self.store, remote=remote)
        self.keeper = CompanyKeeper(self.person.averager, entry, self.network, self.checkpoints)
        asyncio.run(self.keeper.start(alone=alone))

    def hear(self, bob=None):
        """Poll and save once, while Bob has this status, or is silent."""
        self.person.hear({IDS["bob"]: bob} if bob else {})
        self.keeper._poll()
        self.keeper.save()

    def bob(self, version=VERSION, *, is_leaving=False):
        bob = self.room.people["bob"]
        bob.record, bob.saved_version = CompanyRecord({}), version
        bob.start()
        return bob.status().model_copy(update={"leaving": is_leaving, "company": {self.person.id: self.person.name}})


@pytest.mark.parametrize(
    ("peers", "mailbox", "awaited"),
    [
        ({}, mailbox_with("ada", VERSION), ""),
        ({}, mailbox_with("bob", VERSION - 1), ""),
        ({}, mailbox_with("bob", VERSION + 1), "the peer that has used the mailbox last"),
        ({}, unreachable_mailbox(), THE_OWNER),
        (None, mailbox_with("ada", VERSION), ""),
        (BOB, mailbox_with("bob", VERSION), ""),
        (BOB, mailbox_with("bob", VERSION + 1), "bob"),
        (BOB, mailbox_with("bob", VERSION - 1), "bob"),
        (BOB, mailbox_with("ada", VERSION), "bob"),
    ],
    ids=[
        "nobody has trained",
        "its own work was not uploaded",
        "a friend's work is not collected yet",
        "the mailbox is off",
        "a home without a record",
        "the friend's work is collected",
        "the friend's work is not collected",
        "the friend has not uploaded their work",
        "the friend has uploaded nothing",
    ],
)
def test_mailbox_ends_the_wait_only_if_this_peer_has_the_newest_work(tmp_path, peers, mailbox, awaited):
    assert awaited_names(Resumed(tmp_path, peers, mailbox).context) == awaited


def test_mailbox_that_comes_back_ends_the_wait_and_the_work_is_not_lost_meanwhile(tmp_path):
    mailbox = unreachable_mailbox()
    ada = Resumed(tmp_path, {}, mailbox)
    assert ada.keeper.company.is_returning and load_company(ada.store).peers == {}
    mailbox.is_reachable = True
    ada.hear()
    assert not ada.keeper.company.is_returning


def test_script_is_overdue_only_after_its_timeout_without_anybody_to_catch_up_with(tmp_path, monkeypatch):
    ada = Resumed(tmp_path, BOB)
    assert ada.keeper.overdue(3600) is None and "for bob" in ada.keeper.overdue(0).what
    later = time.monotonic() + 7200
    monkeypatch.setattr(company_keeper, "time", SimpleNamespace(time=time.time, monotonic=lambda: later))
    ada.hear(ada.bob(VERSION + 50))
    assert ada.keeper.company.is_returning and ada.keeper.overdue(0) is None
    ada.hear()
    assert ada.keeper.overdue(3600) is None and ada.keeper.overdue(0)


def test_peer_that_may_train_alone_says_so_and_remembers_whom_it_has_missed(tmp_path):
    ada = Resumed(tmp_path, BOB, alone=True)
    assert "trains without bob" in ada.events[0].text and load_company(ada.store) == CompanyRecord({}, BOB)


@pytest.mark.parametrize("fault", [None, "no network", "daemon ended", "daemon silent"])
def test_friend_who_falls_silent_is_missed_if_this_peer_is_the_cause(tmp_path, monkeypatch, fault):
    ada = Resumed(tmp_path, {})
    ada.hear(ada.bob())
    monkeypatch.setattr(company_keeper, "lacks_network", lambda maddrs: fault == "no network")
    ada.network.daemon_alive = lambda: fault != "daemon ended"
    ada.network.daemon_silent_s = DEAF_S if fault == "daemon silent" else 0.0
    ada.hear()
    assert load_company(ada.store).missed == (BOB if fault else {})


def test_last_peer_asks_once_for_the_checkpoint_that_lets_it_resume_alone(tmp_path):
    ada = Resumed(tmp_path, {})
    ada.person.version = VERSION + 1
    ada.hear(ada.bob(VERSION + 1))
    assert not ada.keeper.asks_for_checkpoint()
    ada.hear(ada.bob(VERSION + 1, is_leaving=True))
    assert load_company(ada.store).peers == BOB
    assert ada.keeper.asks_for_checkpoint() and not ada.keeper.asks_for_checkpoint()
    ada.checkpoints.versions = {0: VERSION + 1}
    ada.hear()
    assert load_company(ada.store).peers == {}


def test_no_checkpoint_is_needed_while_others_train_or_if_every_round_is_on_disk(tmp_path):
    ada = Resumed(tmp_path, {})
    ada.person.version = VERSION + 1
    ada.hear(ada.bob(VERSION + 1))
    ada.hear(ada.bob(VERSION + 1, is_leaving=True))
    ada.keeper.company.peers = {IDS["cy"]: "cy"}
    assert not ada.keeper.asks_for_checkpoint()
    ada.keeper.company.peers, ada.context.retention.in_files = {}, True
    assert not ada.keeper.asks_for_checkpoint()


def test_stage_that_left_last_does_not_wait_for_the_mailbox(tmp_path):
    assert not Resumed(tmp_path, {}, unreachable_mailbox(), fragments=2).keeper.company.is_returning


@pytest.mark.parametrize("name", ["owner", "ada"])
@pytest.mark.parametrize(("has_empty_files", "awaited"), [(True, BOB), (False, UNKNOWN_FRIENDS)])
def test_friend_who_came_while_the_disk_was_full_is_awaited(tmp_path, name, has_empty_files, awaited):
    first = Resumed(tmp_path, {}, name=name)
    with FullDisk(tmp_path, has_empty_files=has_empty_files):
        first.hear(first.bob())
    assert Resumed(tmp_path, STORED, name=name).keeper.company.absent == awaited


@pytest.mark.parametrize("has_empty_files", [True, False])
def test_record_is_written_once_there_is_room_and_the_last_peer_then_trains_alone(tmp_path, has_empty_files):
    owner = Resumed(tmp_path, {}, name="owner")
    with FullDisk(tmp_path, has_empty_files=has_empty_files):
        owner.hear(owner.bob())
    owner.hear(owner.bob())
    assert load_company(owner.store) == CompanyRecord(BOB)
    owner.hear(owner.bob(is_leaving=True))
    assert not Resumed(tmp_path, STORED, name="owner").keeper.company.is_returning


@pytest.mark.parametrize("has_empty_files", [True, False])
@pytest.mark.parametrize("has_record", [True, False])
def test_owner_who_never_had_friends_waits_for_nobody_after_a_full_disk(tmp_path, has_record, has_empty_files):
    if has_record:
        save_company(RunStore(tmp_path), CompanyRecord({}), {})
    with FullDisk(tmp_path, has_empty_files=has_empty_files):
        owner = Resumed(tmp_path, STORED, name="owner")
        owner.person.averager.swarm_tokens = owner.person.averager.total_tokens  # that changes the record
        owner.hear()
    assert not Resumed(tmp_path, STORED, name="owner").keeper.company.is_returning


def test_peer_leaves_if_its_disk_takes_no_sign_of_its_company(tmp_path):
    with FullDisk(tmp_path, has_empty_files=False):
        owner = Resumed(tmp_path, STORED, name="owner")
        assert owner.keeper.error is None
        owner.hear(owner.bob())
    assert isinstance(owner.keeper.error, DiskFull)
