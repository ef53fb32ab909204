"""Real peers and commands with and without the key of an open run."""

import dataclasses
import json

import pytest
from hivemind.p2p import P2PHandlerError, PeerID
from hivemind.proto import dht_pb2

from swarm.errors import ConfigError, NotAdmitted
from swarm.events import Ready, Warning
from swarm.home.address_key import key_in, with_key, without_key
from swarm.network.access.address_keys import AddressKeys
from swarm.network.access.invitation_word import invitation_in
from swarm.network.transport.direct_streams import open_stream
from swarm.network.transport.endpoint import PROTOCOL
from swarm.network.wire.maddr import through
from swarm.observer import Observer
from swarm.peer.invitations.invitation import invite_line
from swarm.peer.join.arrive import KEY_REFUSED
from tests.features import start_rendezvous
from tests.swarm.network_support import LOOPBACK, OTHER_RUN, PATIENCE_S, RUN, call, key_of, until
from tests.swarm.support import peers_in_process, write_run

KEY = "a" * 32


def start(nets, folder, name, *known, run=RUN, contributors=(), through_peer=None):
    network = nets.make(name)
    ids = frozenset(map(key_of, contributors))
    network.membership.keys = AddressKeys(run.run_id, list(known), is_required=True, contributors=ids)
    initial = through_peer.maddrs if through_peer else []
    network.run(network.start(folder=folder, listen=LOOPBACK, announce=[], initial_peers=initial))
    network.run(network.share_keys())
    return network


@pytest.mark.slow
def test_peer_that_is_dialed_must_have_the_key_too(nets, folder):
    with pytest.raises(NotAdmitted, match="has no key"):
        start(nets, folder, "ada", KEY, through_peer=nets.start("neighbor"))


@pytest.mark.slow
def test_call_to_the_dht_cannot_be_repeated_by_another_peer(nets, folder, monkeypatch):
    ada = start(nets, folder, "ada", KEY)
    bo, eve = start(nets, folder, "bo", KEY, through_peer=ada), nets.start("eve")
    monkeypatch.setattr(eve.membership, "credential", lambda me: bo.membership.credential(bo.peer_id))
    eve.run(open_stream(eve.endpoint.p2p, ada.peer_id, ada.maddrs, PROTOCOL))

    def ping(caller):
        stub = caller.dht._node.protocol.get_stub(PeerID.from_base58(ada.peer_id))
        return caller.run(stub.rpc_ping(dht_pb2.PingRequest(), timeout=PATIENCE_S))

    assert ping(bo).peer.node_id
    with pytest.raises(P2PHandlerError, match="has no key"):
        ping(eve)


@pytest.mark.slow
def test_keys_that_contributors_made_alone_all_become_valid(nets, folder):
    ada, bo = start(nets, folder, "ada", contributors=["bo"]), start(nets, folder, "bo", contributors=["ada"])
    printed = [one.membership.keys.printed for one in (ada, bo)]
    newcomer = start(nets, folder, "newcomer", printed[0], through_peer=ada)
    ada.run(ada.endpoint.link_to(bo.peer_id, maddrs=bo.maddrs))
    until(lambda: all(set(one.membership.keys.known) == set(printed) for one in (ada, bo, newcomer)), "both keys")
    assert len(set(printed)) == 2 and printed == [one.membership.keys.printed for one in (ada, bo)]
    assert "reached" in call(newcomer, bo, "probe", {"port": int(newcomer.maddrs[0].split("/")[4])})[0]


@pytest.mark.slow
def test_contributors_in_different_runs_keep_their_keys_apart(nets, folder):
    ada = start(nets, folder, "ada", KEY, contributors=["bo"])
    bo = start(nets, folder, "bo", run=OTHER_RUN, contributors=["ada"], through_peer=ada)
    assert ada.membership.keys.known == [KEY] and KEY not in bo.membership.keys.known


@pytest.fixture
def join(tmp_path):
    with peers_in_process() as make:

        def joined(name, **config):
            peer = make(tmp_path / name, **config)
            try:
                peer.join()
            except BaseException:
                peer.close()
                raise
            peer.participant._join_command.announce()
            return peer

        yield joined


def printed(peer):
    ready = next(event for event in peer.events if isinstance(event, Ready))
    assert set(invitation_in(ready.join).maddrs) <= set(ready.maddrs)
    return ready.maddrs


def plain(peer):
    return list(map(without_key, printed(peer)))


@pytest.mark.slow
def test_key_admits_is_remembered_and_opens_no_later_run(join, tmp_path):
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path)))
    run, key = owner.participant.run, key_in(printed(owner))
    assert key_in(invitation_in(invite_line(owner.home, run, until=0).command).maddrs) == key
    with pytest.raises(NotAdmitted, match="has no key"):
        join("neighbor", initial_peers=plain(owner))
    assert not list((tmp_path / "neighbor").glob("runs/*/run.json"))
    friend = join("friend", initial_peers=printed(owner))
    assert key_in(printed(friend)) == key and not run.trusts(friend.participant.network.peer_id)
    for addresses, home in ((printed(friend), "nowhere"), (plain(owner), "friend")):
        with Observer(addresses, home=tmp_path / home) as observer:
            assert observer.size().peers == 2
            records = observer.network.run(observer.network.dht.entries(f"{run.run_id}/peers"))
    assert key not in f"{records} {friend.participant.status()} {friend.home.join_maddrs} {friend.home.address_book}"
    friend.close()
    owner.close()

    owner = join("owner")
    assert key_in(printed(owner)) == key
    owner.close()
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path, name="diary")))
    assert key_in(printed(owner)) not in ("", key)
    with pytest.raises(NotAdmitted, match="that of another run"):
        Observer([with_key(maddr, key) for maddr in plain(owner)], home=tmp_path / "owner")

    # A line of the next run, given by mistake to a peer that resumes the first one
    friend = join("friend", initial_peers=printed(owner), run_id=run.run_id)
    assert friend.participant.network.membership.keys.known == [key]
    assert key not in owner.participant.network.membership.keys.known


@pytest.mark.nightly
def test_contributors_of_a_run_without_a_key_meet_while_its_owner_is_away(join, tmp_path):
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path)))
    run, friends = owner.participant.run, [join(name, initial_peers=printed(owner)) for name in ("ada", "bo")]
    credit = {friend.participant.network.peer_id: 1 for friend in friends}
    for friend in friends:
        averager = friend.participant.averager
        states = [dataclasses.replace(state, credit=credit) for state in averager.states()]
        averager.states = lambda states=states: states
        friend.participant.write_checkpoint()
    for peer in (*friends, owner):
        peer.close()
        peer.home.run_store(run.run_id).address_keys.delete()
        (peer.home.path / "state.json").write_text(json.dumps({"last_run_id": run.run_id}))  # no acquaintances

    ada = join("ada")
    with Observer(plain(ada), run_id=run.run_id, home=tmp_path / "bo") as observer:
        assert observer.run.run_id == run.run_id
    with pytest.raises(NotAdmitted):
        join("neighbor", initial_peers=plain(ada))
    bo = join("bo", initial_peers=plain(ada))
    assert key_in(printed(bo)) == key_in(printed(ada)) != ""
    newcomer = join("newcomer", initial_peers=printed(bo))
    until(lambda: len(newcomer.participant.network.directory.alive()) == 2, "both contributors")


@pytest.mark.nightly
def test_peer_that_has_lost_its_key_before_it_contributed_is_told_to_ask_for_the_line(join, tmp_path):
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path)))
    friend = join("friend", initial_peers=printed(owner))
    until(lambda: friend.home.address_book, "the owner's address")
    friend.close()
    friend.home.run_store(owner.participant.run.run_id).address_keys.write("damaged")
    friend = join("friend")
    assert Warning(KEY_REFUSED) in friend.events
    friend.close()
    assert join("friend", initial_peers=printed(owner)).participant.network.directory.alive()


@pytest.mark.nightly
def test_peers_that_have_stored_only_each_others_addresses_meet_again_but_not_in_the_next_run(join, tmp_path):
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path)))
    run_id, friend = owner.participant.run.run_id, join("friend", initial_peers=printed(owner))
    until(lambda: owner.home.address_book and friend.home.address_book, "their addresses")
    for peer in (friend, owner):
        peer.close()
        peer.home.run_store(run_id).address_keys.delete()
    join("owner").close()
    owner = join("owner")
    assert key_in(printed(join("friend", initial_peers=plain(owner)))) == key_in(printed(owner))
    owner.close()
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path, name="diary")))
    assert not owner.participant.network.membership.keys.acquaintances


@pytest.mark.nightly
def test_no_key_is_inherited_and_remembered(join, tmp_path):
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path)), no_key=True)
    friend = join("friend", initial_peers=plain(owner))
    owner.close()
    friend.close()
    friend = join("friend")
    third = join("third", initial_peers=plain(friend))
    assert not key_in([*printed(owner), *printed(friend), *printed(third)])
    assert any(isinstance(event, Ready) and "--no-key" in event.note for event in friend.events)
    with pytest.raises(ConfigError, match="--no-key does not apply"):
        join("private", new_swarm=True, run=str(write_run(tmp_path, access={"join": "invite"})), no_key=True)


@pytest.mark.nightly
def test_key_works_through_a_rendezvous_peer_that_never_has_it(join, nets, folder, tmp_path):
    meeting = nets.make("rendezvous")
    meeting.run(start_rendezvous(meeting, folder=folder, listen=LOOPBACK, announce=[]))
    owner = join("owner", new_swarm=True, run=str(write_run(tmp_path)), rendezvous=meeting.maddrs)
    ready = next(event for event in owner.events if isinstance(event, Ready))
    forwarded = through(meeting.maddrs[0], ready.peer_id)
    keyed = with_key(forwarded, key_in(ready.maddrs))
    assert keyed in ready.join
    with pytest.raises(NotAdmitted):
        Observer([forwarded], home=tmp_path / "nowhere")
    assert join("friend", initial_peers=[keyed]).participant.run.run_id == ready.run_id
    assert {link.ticket for link in meeting.endpoint._all_links()} == {""}
