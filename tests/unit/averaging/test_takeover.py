"""The right to train alone moves between peers that do not train, and never exists twice."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from swarm.averaging import takeover
from swarm.averaging.takeover import Takeover, next_to_train
from swarm.errors import DiskFull, PeerGone, SwarmError
from swarm.network.wire.records import MAX_COMPANY, Rest, Status, Tip

RUN_ID = "tiny-0123456789ab"
TIP = Tip(version=1, digest="0" * 64, tokens=100)


class Member:
    """A peer's disk, directory and endpoint in one. Each call lets the other peers act first."""

    def __init__(self, club, name, *, tokens, company=(), starts_at=1.0, **status):
        club[name] = self
        self.club = club
        self.name = name
        self.company = {one: one for one in company}
        self.model = Rest(tokens=tokens, is_whole=True, starts_at=starts_at)
        self.fields = status
        self.is_resting = not status
        self.strangers = set()
        self.writes_left = 1000
        self.stale = {}
        """Statuses that it has heard last, although they have changed."""
        self.takeover = Takeover(name, 1, self, self, self)
        self.takeover.serve()

    def status(self):
        rest = {"rest": self.model, "is_returning": True} if self.is_resting else {}
        status = Status(run_id=RUN_ID, name=self.name, role="trainer")
        return status.model_copy(update={"company": dict(self.company), **rest, **self.fields})

    def online(self):
        return {name: one.status() for name, one in self.club.items() if one is not self} | self.stale

    async def exchange_status(self, name):
        await asyncio.sleep(0)
        return self.club[name].status() if name in self.club else None

    def register_handler(self, method, handler, *, rate):
        self.handler = handler

    async def call(self, name, method, header, *, deadline_s):
        await asyncio.sleep(0)
        return await self.club[name].handler(SimpleNamespace(peer_id=self.name), header, b"")

    def is_removed(self, name):
        return False

    def knows(self, name):
        return name not in self.strangers

    async def fetch_model(self, name):
        await asyncio.sleep(0)
        self.model = self.model.model_copy(update={"tokens": self.club[name].model.tokens})

    async def store_company(self, peers):
        await asyncio.sleep(0)
        self.writes_left -= 1
        if self.writes_left < 0:
            raise DiskFull("the disk is full")
        self.company = dict(peers)

    wait_for = store_company

    async def wake(self):
        await self.takeover.await_friends(lambda names: None, waits_for_absent=False)
        await self.takeover.fetch(0.0)
        await self.takeover.relieve()

    async def prepare(self):
        await self.takeover.prepare(self.status(), may_fetch=True)


@pytest.fixture
def club(monkeypatch):
    monkeypatch.setattr(takeover, "POLL_S", 0.0)
    return {}


def free(club):
    """The peers that would train alone, with their tokens."""
    return {name: one.model.tokens for name, one in club.items() if not one.company}


def test_a_peer_takes_over_from_the_last_one_although_the_peer_between_them_is_off(club):
    ada = Member(club, "ada", tokens=1, company=["bob"])
    eve = Member(club, "eve", tokens=3)
    asyncio.run(ada.wake())
    assert free(club) == {"ada": 3} and list(eve.company) == ["ada"]


def test_a_peer_does_not_take_over_while_a_third_may_be_further(club):
    ada = Member(club, "ada", tokens=1, company=["bob"])
    bob = Member(club, "bob", tokens=2, company=["eve"])
    asyncio.run(ada.wake())
    assert not free(club) and list(bob.company) == ["eve"]


@pytest.mark.parametrize("tokens", list(itertools.permutations([1, 2, 3])))
def test_of_peers_that_lost_their_power_together_the_first_to_wake_gets_the_furthest_model(club, tokens):
    names = "ada", "bob", "eve"
    for name, count in zip(names, tokens, strict=True):
        Member(club, name, tokens=count, company=set(names) - {name})
    asyncio.run(club["ada"].wake())
    assert free(club) == {"ada": 3}


@pytest.mark.parametrize("delay", range(16))
@pytest.mark.parametrize("companies", [(["eve"], ["eve"], []), (["bob"], ["ada"], ["ada"]), ([], [], ["bob"])])
def test_peers_that_take_over_at_once_never_both_train(club, delay, companies):
    for name, company in zip(("ada", "bob", "eve"), companies, strict=True):
        Member(club, name, tokens=1, company=company)

    async def wake(member, steps):
        for _ in range(steps):
            await asyncio.sleep(0)
        await member.wake()

    async def together():
        await asyncio.gather(wake(club["ada"], 0), wake(club["bob"], delay), return_exceptions=True)

    asyncio.run(together())
    assert len(free(club)) <= 1
    asyncio.run(club["eve"].wake())
    assert list(free(club)) == ["eve"]


@pytest.mark.parametrize(("failing", "writes"), [("ada", 0), ("ada", 1), ("bob", 0)])
@pytest.mark.parametrize("later", ["ada", "bob"])
def test_a_handover_that_is_cut_short_can_be_completed_by_either_side(club, failing, writes, later):
    ada = Member(club, "ada", tokens=1, company=["gone"])
    Member(club, "bob", tokens=2)
    club[failing].writes_left = writes
    with pytest.raises(SwarmError):
        asyncio.run(ada.wake())
    assert "ada" not in free(club)
    club[failing].writes_left = 1000
    asyncio.run(club[later].wake())
    assert free(club) == {later: 2}


def test_an_outdated_status_is_not_followed(club):
    ada = Member(club, "ada", tokens=2, company=["eve"])
    bob = Member(club, "bob", tokens=2)
    ada.stale = {"bob": bob.status()}
    bob.company = {"ada": "ada"}  # It has handed over to ada, and she to eve.
    asyncio.run(ada.wake())
    assert list(ada.company) == ["eve"]


def test_a_peer_without_the_model_does_not_take_over(club):
    ada = Member(club, "ada", tokens=1, company=["bob"])
    Member(club, "bob", tokens=2)
    asyncio.run(ada.takeover.relieve())
    assert free(club) == {"bob": 2}


def test_a_full_company_is_not_taken_on_since_it_may_lack_the_last_peer(club):
    names = [f"p{number}" for number in range(MAX_COMPANY)]
    Member(club, "bob", tokens=1, company=names)
    for name in names:
        Member(club, name, tokens=1, company=["bob"])
    asyncio.run(club["p0"].wake())
    assert not free(club)


@pytest.mark.parametrize(("doubter", "stranger"), [("ada", "bob"), ("bob", "ada")])
def test_strangers_do_not_take_over_from_each_other(club, doubter, stranger):
    ada = Member(club, "ada", tokens=1, company=["bob"])
    Member(club, "bob", tokens=2)
    club[doubter].strangers = {stranger}

    async def attempt():
        await asyncio.gather(ada.wake(), return_exceptions=True)

    asyncio.run(attempt())
    assert free(club) == {"bob": 2} and ada.model.tokens == (1 if doubter == "ada" else 2)


def test_a_resting_peer_follows_a_trainer_but_not_a_peer_that_is_still_joining(club):
    ada = Member(club, "ada", tokens=1)
    bob = Member(club, "bob", tokens=1, tips=[TIP])
    asyncio.run(ada.prepare())
    assert not ada.company
    bob.fields["tokens"] = 100
    asyncio.run(ada.prepare())
    assert list(ada.company) == ["bob"]


def test_only_the_next_peer_fetches_and_only_from_a_last_one_that_is_online(club):
    ada = Member(club, "ada", tokens=1, company=["gone"], starts_at=10.0)
    bob = Member(club, "bob", tokens=2, company=["gone"], starts_at=20.0)
    asyncio.run(ada.prepare())
    assert ada.model.tokens == 1
    eve = Member(club, "eve", tokens=3, starts_at=30.0)
    assert eve.takeover.successor().name == "ada"
    asyncio.run(bob.prepare())
    asyncio.run(ada.prepare())
    assert free(club) == {"ada": 3} and bob.model.tokens == 2 and eve.takeover.successor() is None


def test_a_peer_that_exits_stays_until_the_taker_has_stored_the_handover(club):
    ada = Member(club, "ada", tokens=1, company=["bob"])
    bob = Member(club, "bob", tokens=1, starts_at=None)
    ada.writes_left = 0
    with pytest.raises(DiskFull):
        asyncio.run(ada.prepare())
    assert bob.takeover.successor().name == "ada"
    ada.writes_left = 2
    asyncio.run(ada.prepare())
    assert bob.takeover.successor() is None and free(club) == {"ada": 1}


def test_a_friend_who_wakes_keeps_her_place_while_she_is_offline_for_a_moment(club):
    Member(club, "ada", tokens=1, company=["eve"], starts_at=0.0)
    bob = Member(club, "bob", tokens=1, company=["eve"], starts_at=20.0)
    eve = Member(club, "eve", tokens=3, starts_at=None)

    async def live():
        await asyncio.gather(bob.prepare(), eve.prepare())
        del club["ada"]
        await asyncio.gather(bob.prepare(), eve.prepare())

    asyncio.run(live())
    assert bob.model.tokens == 1 and eve.takeover.successor().name == "ada"


def test_a_peer_that_wakes_waits_for_the_last_round_of_the_one_before(club):
    ada = Member(club, "ada", tokens=1, company=["gone"])
    bob = Member(club, "bob", tokens=2, tips=[TIP], will_rest=True)
    bob.fields["tokens"] = 100
    shown = []

    def on_wait(names):
        shown.append(names)
        bob.fields = {}
        bob.is_resting = True

    asyncio.run(ada.takeover.await_friends(on_wait))
    assert shown == [["bob"]] and list(ada.company) == ["bob"]


def test_a_waiting_peer_tries_the_same_takeover_again_only_after_a_long_time(club):
    ada = Member(club, "ada", tokens=1, company=["bob"])
    assert ada.takeover.new_givers(0.0) == []
    Member(club, "bob", tokens=2)
    assert ada.takeover.new_givers(0.0) == ["bob"]

    async def fail(name):
        raise PeerGone("the link has broken")

    ada.fetch_model = fail
    with pytest.raises(PeerGone):
        asyncio.run(ada.takeover.fetch(0.0))
    assert ada.takeover.new_givers(1.0) == [] and ada.takeover.new_givers(takeover.RETRY_S + 1) == ["bob"]


def test_neither_a_stage_nor_a_peer_that_exits_trains_next(club):
    Member(club, "ada", tokens=1, starts_at=None)
    Member(club, "bob", tokens=1, starts_at=1.0).model = Rest(is_whole=False, starts_at=1.0)
    Member(club, "eve", tokens=1, starts_at=2.0)
    assert next_to_train({name: one.status() for name, one in club.items()}) == "eve"


def test_of_two_peers_that_would_both_train_alone_the_one_that_is_behind_gives_way(club):
    ada = Member(club, "ada", tokens=2, starts_at=None)
    bob = Member(club, "bob", tokens=1, starts_at=None)
    asyncio.run(ada.prepare())
    asyncio.run(bob.prepare())
    assert free(club) == {"ada": 2}
