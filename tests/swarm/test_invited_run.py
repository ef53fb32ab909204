"""A run for invited people from its start to the removal of one, with real peers and the commands that people type."""

import asyncio
import contextlib
import time

import pytest
from hivemind.p2p import PeerID

from swarm.cli import invite, monitor, remove
from swarm.errors import NetworkError, NotAdmitted
from swarm.network.transport import endpoint as endpoints
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRates
from swarm.network.wire.maddr import without_peer_id
from tests.join_support import join_config
from tests.swarm.network_support import Nets, key, until
from tests.swarm.support import peers_in_process, wait_until, write_run

OUT_S = 60.0


@pytest.fixture(scope="module")
def make():
    with peers_in_process() as make:
        yield make


@pytest.fixture(scope="module")
def owner(make, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    file = write_run(folder, access={"join": "invite"})
    peer = make(folder / "owner", new_swarm=True, run=str(file), name="owner")
    peer.join()
    peer.participant.start()
    return peer


def printed(capsys, command, *arguments):
    assert command.main([str(argument) for argument in arguments]) == 0
    return capsys.readouterr().out


@pytest.mark.slow
def test_invite_join_remove(make, owner, tmp_path, capsys, monkeypatch):
    line = printed(capsys, invite, "--home", owner.home.path)
    config = join_config([line.strip()])
    friend = make(tmp_path / "friend", initial_peers=config.initial_peers, ticket=config.ticket, name="friend")
    friend.join()
    friend.participant.start()
    assert friend.participant.run == owner.participant.run and friend.participant.leave_reason() is None
    wait_until(lambda: "friend" in names(owner), timeout_s=OUT_S, what="the friend")

    monkeypatch.setenv("SWARM_HOME", str(friend.home.path))
    shown = printed(capsys, monitor, "--initial-peers", *owner.maddrs, "--once", "--min-peers", "2")
    assert friend.participant.network.peer_id in shown
    monkeypatch.setenv("SWARM_HOME", str(tmp_path))
    assert monitor.main(["--initial-peers", *owner.maddrs, "--once"]) == NotAdmitted.exit_code
    assert "only for people who were invited" in capsys.readouterr().err

    assert remove.main(["nobody", "--home", str(owner.home.path)]) == 2
    assert "no peers here have the name 'nobody'" in capsys.readouterr().err
    began = time.monotonic()
    assert "is removed" in printed(capsys, remove, "friend", "--home", owner.home.path)
    wait_until(lambda: "friend" not in names(owner), timeout_s=OUT_S, what="the end of it")
    with pytest.raises(NotAdmitted, match="may not take part") as caught:
        wait_until(lambda: friend.participant.leave_reason() is not None, timeout_s=OUT_S, what="its own end")
    assert "removed from this run by its owner" in caught.value.why and time.monotonic() - began < OUT_S
    friend.close()
    again = make(friend.home.path)  # without a flag: the home folder knows the run, the ticket, and the removal
    with pytest.raises(NotAdmitted, match="may not take part"):
        again.join()


def names(peer):
    return [status.name for status in peer.participant.network.directory.alive().values()]


@pytest.mark.slow
@pytest.mark.parametrize("calls", [3, pytest.param(500, marks=pytest.mark.slow)])
def test_no_handler_runs_for_a_stranger(owner, folder, calls, monkeypatch):
    """Every method that the peer has, on links that the stranger opens and on one that the peer itself opens."""
    monkeypatch.setattr(CallRates, "allow", lambda *call, now: True)  # it would refuse most of them before the gate
    endpoint, ran = owner.participant.network.endpoint, []

    def count(method, name):
        async def handler(link, header, body):
            ran.append((name, link.peer_id))
            return await real(link, header, body)

        real, method.handler = method.handler, handler

    for name, method in endpoint._methods.items():
        if name != "hello":
            count(method, name)
    methods = [*endpoint._methods.keys() - {"hello"}]
    assert len(methods) > 15
    with Nets(folder) as nets:
        stranger = nets.start("stranger")
        assert stranger.run(ask_everything(stranger, owner, methods, calls)) == calls * len(methods)
        stranger.endpoint._methods["hello"].handler = asking(stranger.endpoint, methods)
        with pytest.raises(NetworkError, match="only for people who were invited"):
            owner.participant.network.run(endpoint.link_to(stranger.peer_id, maddrs=stranger.maddrs))
        until(lambda: not stranger.endpoint.linked_peers())
    assert [name for name, peer_id in ran if peer_id == key("stranger").peer_id] == []


async def ask_everything(stranger, peer, methods, rounds):
    """Call all methods, again and again; in every other round after a hello that is refused. Returns how many calls
    have failed."""
    target, failed, link = PeerID.from_base58(peer.participant.network.peer_id), 0, None
    places = [without_peer_id(peer.maddrs[0], target.to_base58())]
    await stranger._daemon.p2p._client.connect(target, places)
    for number in range(rounds):
        if link is None or link.closed.is_set():  # without a ticket it is closed after some seconds
            info, reader, writer = await stranger._daemon.p2p.call_binary_stream_handler(target, endpoints.PROTOCOL)
            link = Link(target.to_base58(), reader, writer, {}, str(info.addr))
        if number % 2:
            with contextlib.suppress(NetworkError):
                await link.call("hello", stranger.endpoint._hello(time.time()), deadline_s=OUT_S)
        answers = await asyncio.gather(
            *(link.call(method, {}, deadline_s=OUT_S) for method in methods), return_exceptions=True
        )
        failed += sum(isinstance(answer, NetworkError) for answer in answers)
    link.close()
    return failed


def asking(endpoint, methods):
    """In place of a hello: it answers, and calls every method right behind that."""

    async def hello(link, header, body):
        for method in methods:
            task = asyncio.ensure_future(link.call(method, {}, deadline_s=OUT_S))
            task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return endpoint._hello(time.time()), b""

    return hello
