"""Every request that a peer answers, listed from the code, and what a program gets that only knows its port and id."""

import ast
import asyncio
import contextlib
from pathlib import Path

import pytest
from hivemind.dht.protocol import DHTProtocol
from hivemind.p2p import P2PHandlerError, PeerID
from hivemind.proto import dht_pb2

import swarm
from swarm.errors import PeerRefused
from swarm.groups.board import GROUP_PROTOCOL, Board
from swarm.groups.letters import GROUP_ID, write_card
from swarm.mailbox.store import MailboxStore
from swarm.network.access.membership import NOT_ADMITTED
from swarm.network.access.tickets import Ticket, encode
from swarm.network.nat.forwarder import FORWARD_PROTOCOL
from swarm.network.nat.rendezvous import RENDEZVOUS_PROTOCOL
from swarm.network.transport.direct_streams import open_stream
from swarm.network.transport.endpoint import PROTOCOL
from swarm.network.transport.greeting import write_greeting
from swarm.network.transport.link import Link
from tests.features import start_rendezvous
from tests.swarm.network_support import LOOPBACK, PATIENCE_S, key
from tests.swarm.support import peers_in_process, write_run

CONNECTING = {"ping", "probe", "introduce", "knock", "forward", "offer"}
"""Outside a run, these need no admission. They carry only ids and addresses. Inside a run, they need it too."""
MAILBOX = {f"mailbox_{verb}" for verb in ("open", "uses", "read", "claim", "begin", "write", "commit")}
GROUP = {"group_wait", "group_post"}
MEMBERS = {
    *("run", "status", "notice", "keys", "advances", "layers", "overview", "provenance"),
    *("open", "coming", "push", "resend", "reduce", "reduced", "work", "abort", "commit", "commits", "result"),
    *("refs", "manifest", "chunk", "knows", "credit", "catching_up", "downloaded", "roster_notice", "amendment"),
    *("microbatch", "working", "withdrawn", "verdicts"),
    *("pauses", "relieve", "frozen_sample", "unshared_parameter", "loop_notes"),
    *("validation", "scores", "scorecard", "good_checkpoint", "run_result"),
}
DHT = {"rpc_ping": dht_pb2.PingRequest, "rpc_store": dht_pb2.StoreRequest, "rpc_find": dht_pb2.FindRequest}
STREAMS = {"self.protocol", "FORWARD_PROTOCOL"}
"""those of links, and of forwarded links"""
STRANGER = key("stranger")


def first_arguments(*functions):
    """Of all calls of these methods in the package, as source text."""
    return {
        ast.unparse(node.args[0]).strip("'")
        for file in Path(swarm.__file__).parent.rglob("*.py")
        if any(function in (text := file.read_text(encoding="utf-8")) for function in functions)
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in functions
    }


def test_every_request_has_a_rule():
    assert first_arguments("register_handler") == CONNECTING | MAILBOX | GROUP | MEMBERS
    assert first_arguments("add_binary_stream_handler", "add_protobuf_handler", "add_p2p_handlers") == STREAMS
    assert {name for name in vars(DHTProtocol) if name.startswith("rpc_")} == DHT.keys()


def refusals(stranger, target, protocol, requests):
    """Method -> why it is refused, or None. Unlike a peer, this caller goes on after its hello is refused."""

    async def ask():
        reader, writer, _ = await open_stream(stranger.endpoint.p2p, target.peer_id, target.maddrs, protocol)
        link, found = Link(target.peer_id, reader, writer, {}), {}
        hello = write_greeting(session="s", now=stranger.clock(), ticket="", hints={})
        for method, header in {"hello": hello, **requests}.items():
            try:
                await link.call(method, header, deadline_s=PATIENCE_S, max_answer=10**6)
                found[method] = None
            except PeerRefused as error:
                found[method] = str(error)
        link.close()
        return found

    return stranger.run(ask())


@pytest.mark.slow
@pytest.mark.parametrize("access", [None, {"join": "invite"}], ids=["open", "private"])
def test_peer_of_a_run_answers_nothing_without_the_key_or_a_ticket(nets, tmp_path, access):
    with peers_in_process() as make:
        peer = make(tmp_path / "home", new_swarm=True, run=str(write_run(tmp_path, access=access)), name="Jo Doe")
        peer.join()
        network, stranger = peer.participant.network, nets.start("stranger")
        assert network.endpoint._methods.keys() <= {"hello"} | MEMBERS | CONNECTING
        assert network.rendezvous.endpoint._methods.keys() <= {"hello"} | CONNECTING

        found = refusals(stranger, network, PROTOCOL, {method: {} for method in MEMBERS | CONNECTING | MAILBOX})
        hello = found.pop("hello")
        assert hello.startswith(NOT_ADMITTED) and "tiny" not in hello and "Jo Doe" not in hello
        assert set(found.values()) == {"say hello first"}
        assert not network.endpoint.linked_peers()

        stub = stranger.dht._node.protocol.get_stub(PeerID.from_base58(network.peer_id))
        for name, request in DHT.items():
            with pytest.raises(P2PHandlerError, match=NOT_ADMITTED):
                stranger.run(getattr(stub, name)(request(), timeout=PATIENCE_S))

        async def attach():
            reader, writer, _ = await open_stream(stranger.endpoint.p2p, network.peer_id, [], FORWARD_PROTOCOL)
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                return await asyncio.wait_for(reader.read(), PATIENCE_S)

        assert not stranger.run(attach())

        board = network.run(Board(only_owner=network.peer_id).start(network))
        assert board._methods.keys() == {"hello"} | GROUP
        own_group = Ticket(run_id=GROUP_ID, owner=STRANGER.peer_id)
        invitation = own_group.grant(STRANGER, "member", STRANGER.peer_id, date=2**31, uses=1)
        card = write_card(STRANGER, encode(invitation.grant(STRANGER, "peer", STRANGER.peer_id, date=0)), "Eve")
        requests = {"group_wait": card.model_dump(), "group_post": {"ticket": encode(own_group)}}
        found = refusals(stranger, network, GROUP_PROTOCOL, requests)
        assert {found[method] for method in GROUP} == {"this peer does not serve that group"}


@pytest.mark.slow
def test_rendezvous_peer_only_connects_without_a_ticket(nets, folder, tmp_path):
    meeting, mailbox = nets.make("rendezvous"), MailboxStore(tmp_path / "mailbox", 10**7)
    meeting.run(start_rendezvous(meeting, folder=folder, listen=LOOPBACK, announce=[], mailbox=mailbox))
    assert meeting.endpoint._methods.keys() <= {"hello"} | CONNECTING | MAILBOX
    others_ticket = encode(Ticket(run_id="diary-0123456789ab", owner=key("owner").peer_id))
    requests = {method: {"piece": "0" * 32, "size": 1} for method in MAILBOX}
    requests["mailbox_open"] = {"ticket": others_ticket, "generation": 0}
    stranger = nets.start("stranger")
    found = refusals(stranger, meeting, RENDEZVOUS_PROTOCOL, requests)
    assert found["mailbox_open"] == "that is not the ticket of this peer"
    assert all(found[method] for method in MAILBOX) and not len(mailbox)
    others_group = {"ticket": encode(Ticket(run_id=GROUP_ID, owner=key("owner").peer_id))}
    found = refusals(stranger, meeting, GROUP_PROTOCOL, dict.fromkeys(GROUP, others_group))
    assert all(found[method] for method in GROUP)
