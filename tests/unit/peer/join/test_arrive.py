"""Meeting the others: who has met them begins, and tells the DHT of the run meanwhile."""

import asyncio
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from simulators.simulated_swarm import play
from swarm.errors import PeerGone
from swarm.events import Bus
from swarm.network.nat import reachability
from swarm.network.nat.rendezvous import RendezvousLinks
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Spare, Status, Tip, Vacancy
from swarm.peer.join import arrive
from swarm.peer.join.arrive import SwarmConnection, covers

PUBLISHING_S = 9.0
RUN = SimpleNamespace(run_id="r", fragments=2)
RTT_S = 0.1
DIALED_S = 10.0
"""until a machine that has lost its power is given up"""
REACHED_S = 0.25
"""seconds in which a peer that was called has found out whether others can dial it"""
NO_RENDEZVOUS = RendezvousLinks(None, [])  # type: ignore[arg-type]


class Directory:
    """Of peers that tell their status when they are asked, which takes as long as finding them in the DHT."""

    def __init__(self, others: dict[str, Status], *, in_dht: bool = True, dead: tuple[str, ...] = ()) -> None:
        self._others, self._in_dht, self._dead = others, in_dht, dead
        self.reach = ""
        self.told, self.met = list[str](), list[str]()

    def alive(self) -> dict[str, Status]:
        return {p: self._others[p] for p in self.told if p in self._others and p not in self._dead}

    def known(self) -> list[str]:
        return self.met

    def add_contact(self, peer_id: str, maddrs: list[str]) -> None:
        if peer_id not in self.met:
            self.met.append(peer_id)

    def add_record(self, peer_id: str, maddrs: list[str]) -> None:
        pass

    async def exchange_status(self, peer_id: str) -> None:
        await asyncio.sleep(DIALED_S if peer_id in self._dead else RTT_S)
        self.told.append(peer_id)

    def subscribe(self, **listeners: object) -> None:
        pass

    async def refresh(self) -> None:
        await asyncio.sleep(RTT_S)
        for peer_id in self._others if self._in_dht else ():
            self.add_contact(peer_id, [])


class Endpoint:
    def __init__(self, dead: tuple[str, ...]) -> None:
        self._dead, self._linked = dead, set[str]()
        self.skews_s: dict[str, float] = {}
        self.seen: dict[str, str] = {}
        """where each peer's connection comes from"""

    def register_handler(self, method: str, handler: Any, *, rate: Any) -> None:
        pass

    async def link_to(self, peer_id: str) -> None:
        await asyncio.sleep(DIALED_S if peer_id in self._dead else RTT_S)
        if peer_id in self._dead:
            raise PeerGone("no answer in time")
        self._linked.add(peer_id)

    def is_linked(self, peer_id: str) -> bool:
        return peer_id in self._linked

    def linked_forwarders(self) -> list[str]:
        return []

    def observed_maddr(self, peer_id: str) -> str | None:
        return self.seen.get(peer_id)


def holder(serving: list[int], maddrs: list[str] | None = None) -> Status:
    tip = Tip(version=1, digest="0" * 64, tokens=0)
    tips = [tip if serving[0] <= fragment < serving[1] else None for fragment in range(2)]
    return Status(run_id="toy-0123456789ab", name="n", role="trainer", tips=tips, serving=serving, maddrs=maddrs or [])


class Dht:
    def __init__(self, others: dict[str, Status]) -> None:
        self._others = others

    async def statuses(self, run_id: str) -> dict[str, Status]:
        await asyncio.sleep(RTT_S)
        return self._others


def arriving(
    monkeypatch: pytest.MonkeyPatch,
    others: dict[str, Status],
    publish: Any,
    *,
    answered: tuple[str, ...] = (),
    in_dht: bool = True,
    dead: tuple[str, ...] = (),
) -> tuple[SwarmConnection, Directory]:
    """`answered`: those of the initial peers that did; `dead`: still in the DHT."""

    async def ask(endpoint: Any, peers: list[str], *, port: int | None) -> reachability.Reachability:
        await asyncio.sleep(REACHED_S)
        return reachability.Reachability(reachability.PUBLIC, f"as {len(peers)} see it")

    monkeypatch.setattr(arrive.join, "publish_run", publish)
    monkeypatch.setattr(arrive.reachability, "ask", ask)
    directory = Directory(others, in_dht=in_dht, dead=dead)
    network = SimpleNamespace(
        peer_id="me",
        dht=Dht(others),
        directory=directory,
        start_directory=lambda **options: None,
        maddrs=[],
        endpoint=Endpoint(dead),
        rendezvous=NO_RENDEZVOUS,
        relayed_links=SimpleNamespace(relay=""),
    )
    made = SwarmConnection(SimpleNamespace(), SimpleNamespace(), network, Bus())
    made._answered = list(answered)
    return made, directory


async def met(monkeypatch: pytest.MonkeyPatch, others: dict[str, Status], publish: Any) -> tuple[int, float]:
    """(others, seconds until we knew)."""
    made, directory = arriving(monkeypatch, others, publish)
    began = asyncio.get_running_loop().time()
    meeting = await made.meet_peers(RUN, lambda: holder([0, 1]), [])  # type: ignore[arg-type]
    assert sorted(directory.told) == sorted(others)
    return meeting.num_others, asyncio.get_running_loop().time() - began


async def nothing(*_: Any) -> None:
    """Publishing."""


def test_the_others_are_met_while_they_find_out_whether_this_peer_can_be_dialed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        others = {"a": holder([0, 1]), "b": holder([1, 2])}
        made, directory = arriving(monkeypatch, others, nothing, answered=("a",))
        began = asyncio.get_running_loop().time()
        meeting = await made.meet_peers(RUN, lambda: holder([0, 1]), [])  # type: ignore[arg-type]
        assert meeting.num_others == 2
        assert asyncio.get_running_loop().time() - began == pytest.approx(RTT_S + REACHED_S)
        assert directory.reach == made.reachability.reach == reachability.PUBLIC
        assert "as 1 see it" in made.reachability.text
        assert meeting.reachability_s >= 0 and directory.told == ["a", "b"]  # each once: "a" while the DHT was read

    play(scenario())


def test_dead_peers_in_the_dht_delay_joining_only_briefly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        others = {name: holder([0, 2], [f"/ip4/10.0.0.{number}/tcp/1"]) for number, name in enumerate("abc")}
        made, directory = arriving(monkeypatch, others, nothing, answered=("a",), dead=("b", "c"))
        began = asyncio.get_running_loop().time()
        assert (await made.meet_peers(RUN, lambda: holder([0, 1]), [])).num_others == 1  # type: ignore[arg-type]
        assert asyncio.get_running_loop().time() - began < arrive.LATE_S + 2 * RTT_S + REACHED_S + 0.01
        assert directory.told == ["a"] and "as 1 see it" in made.reachability.text, "the dead are not asked"

    play(scenario())


def test_pending_request_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        others = {"a": holder([0, 1]), "b": holder([1, 2])}
        made, directory = arriving(monkeypatch, others, nothing, answered=("a",), dead=("b",))
        await made.meet_peers(RUN, lambda: holder([0, 1]), [])  # type: ignore[arg-type]
        await asyncio.sleep(2 * DIALED_S)
        assert directory.told.count("b") == 1 and directory.told.count("a") > 2

    play(scenario())


def test_joiner_asks_again_until_it_knows_every_fragment(monkeypatch: pytest.MonkeyPatch) -> None:
    """As where a swarm starts at once: those who are there have no state yet."""

    async def scenario() -> None:
        others = {"a": holder([0, 1])}
        made, directory = arriving(monkeypatch, others, nothing, answered=("a",))
        asyncio.get_running_loop().call_later(1.0, lambda: others.update(a=holder([0, 2])))
        began = asyncio.get_running_loop().time()
        assert (await made.meet_peers(RUN, lambda: holder([0, 1]), [])).num_others == 1  # type: ignore[arg-type]
        assert 1.0 < asyncio.get_running_loop().time() - began < 2.0 and len(directory.told) > 2

    play(scenario())


def test_joiner_continues_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        made, _ = arriving(monkeypatch, {"a": holder([0, 1])}, nothing, answered=("a",), in_dht=False)
        began = asyncio.get_running_loop().time()
        assert (await made.meet_peers(RUN, lambda: holder([0, 1]), [])).num_others == 1  # type: ignore[arg-type]
        assert arrive.MEET_S <= asyncio.get_running_loop().time() - began < arrive.MEET_S + 1.0

    play(scenario())


@pytest.mark.parametrize(
    ("changes", "dead", "waits"),
    [
        ({}, (), False),
        ({}, ("b",), True),
        ({"tips": []}, (), True),
        ({"tips": holder([0, 1]).tips}, (), True),
        ({"pending": [64, 0]}, (), True),
        ({"is_returning": True}, (), True),
        ({"spares": [Spare(fragment=1, tip=holder([0, 1]).tips[0])]}, (), True),
        ({"vacancies": [Vacancy(peer_id="", name="", fragments=[1])]}, (), True),
    ],
)
def test_stages_that_join_an_untrained_run_do_not_wait_for_each_other(monkeypatch, changes, dead, waits) -> None:
    async def scenario() -> None:
        untrained = {"tips": [Tip(version=0, digest="0" * 64, tokens=0), None]}
        others = {"a": holder([0, 1]).model_copy(update=untrained | changes)}
        others["b"] = holder([0, 1]).model_copy(update={"tips": []})
        made, _ = arriving(monkeypatch, others, nothing, answered=("a",), dead=dead)
        began = asyncio.get_running_loop().time()
        await made.meet_peers(RUN, lambda: holder([0, 1]), [])  # type: ignore[arg-type]
        assert (asyncio.get_running_loop().time() - began >= arrive.MEET_S) == waits

    play(scenario())


@pytest.mark.parametrize("fails", [False, True])
def test_joiner_does_not_wait_for_republishing(monkeypatch: pytest.MonkeyPatch, fails: bool) -> None:
    done: list[list[str]] = []

    async def publish(dht: Any, run: Any, others: list[str], me: str) -> None:
        await asyncio.sleep(PUBLISHING_S)
        done.append(others)
        if fails:
            raise OSError("out of reach")

    async def scenario() -> None:
        count, took_s = await met(monkeypatch, {"a": holder([0, 1]), "b": holder([1, 2])}, publish)
        assert count == 2 and took_s < 1.0 and not done
        await asyncio.sleep(PUBLISHING_S + 1)
        assert done == [["a", "b"]]

    play(scenario())


def test_lone_peer_publishes_the_run_before_it_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[list[str]] = []

    async def publish(dht: Any, run: Any, others: list[str], me: str) -> None:
        await asyncio.sleep(PUBLISHING_S)
        done.append(others)

    async def scenario() -> None:
        count, took_s = await met(monkeypatch, {}, publish)
        assert count == 0 and took_s > PUBLISHING_S and done == [[]]

    play(scenario())


def test_lone_peer_keeps_dialing_its_address_book() -> None:
    ids = [Keypair(bytes([number]) * 32).peer_id for number in (1, 2)]
    book = [f"/ip4/{host}/tcp/1/p2p/{peer_id}" for peer_id in ids for host in ("8.8.8.8", "192.168.1.5")]
    met: list[tuple[str, list[str]]] = []
    directory = SimpleNamespace(alive=dict, add_contact=lambda peer_id, maddrs: met.append((peer_id, maddrs)))
    network = SimpleNamespace(
        peer_id="me",
        directory=directory,
        refresh_addresses=lambda: asyncio.sleep(0),
        rendezvous=NO_RENDEZVOUS,
        relayed_links=SimpleNamespace(relay=""),
        maddrs=["/ip4/192.168.1.5/tcp/7"],
        endpoint=Endpoint(()),
    )
    made = SwarmConnection(SimpleNamespace(), SimpleNamespace(address_book=book), network, Bus())
    for _ in range(2):
        assert not asyncio.run(made.refresh_reachability())
    assert met == [(ids[0], book[:2]), (ids[1], book[2:])] * 2, "with all addresses of each"


def test_reachability_is_probed_again_after_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A neighbor in the same home came first; then somebody from outside; then the laptop is carried elsewhere."""
    asked: Counter[str] = Counter()
    answers = {"neighbour": reachability.PUBLIC, "outside": reachability.PUNCHED}

    async def ask(endpoint: Any, peers: list[str], *, port: int | None) -> reachability.Reachability:
        asked.update(peers[-1:])
        return reachability.Reachability(answers[peers[-1]], "")

    monkeypatch.setattr(arrive.reachability, "ask", ask)
    others: dict[str, Status] = {}
    endpoint = Endpoint(())
    endpoint.seen = {"neighbour": "/ip4/192.168.1.7/tcp/1", "outside": "/ip4/8.8.8.8/tcp/1"}
    addresses = [["/ip4/192.168.1.5/tcp/7"]]

    async def refresh_addresses() -> None:
        network.maddrs = addresses[-1]

    network = SimpleNamespace(
        peer_id="me",
        directory=SimpleNamespace(alive=lambda: others, reach=""),
        endpoint=endpoint,
        maddrs=addresses[0],
        refresh_addresses=refresh_addresses,
        rendezvous=NO_RENDEZVOUS,
        relayed_links=SimpleNamespace(relay=""),
    )
    made = SwarmConnection(SimpleNamespace(), SimpleNamespace(), network, Bus())

    def look() -> tuple[bool, str]:
        return asyncio.run(made.refresh_reachability()), network.directory.reach

    others["neighbour"] = holder([0, 1])
    assert look() == (True, reachability.PUBLIC) and look() == (False, reachability.PUBLIC)
    others["outside"] = holder([0, 1])
    assert look() == (True, reachability.PUNCHED) and look() == (False, reachability.PUNCHED)
    del others["outside"]
    assert look() == (False, reachability.PUNCHED), "the neighbour knows no better now"
    assert asked == {"neighbour": 1, "outside": 1}
    addresses.append(["/ip4/10.1.1.1/tcp/7"])
    assert look() == (True, reachability.PUBLIC) and made.dialable_maddrs() == addresses[-1]
    answers["neighbour"] = reachability.UNKNOWN
    addresses.append(["/ip4/10.1.1.2/tcp/7"])
    assert look() == (False, reachability.PUBLIC), "nobody said anything: that is no news"


def test_a_fragment_that_nobody_holds_is_not_covered() -> None:
    assert covers([holder([0, 1]), holder([1, 2])], 2)
    assert not covers([holder([0, 1]), holder([0, 1])], 2) and not covers([], 1)
