"""Real links between peers whose protocol numbers differ: both are refused, and this peer's user learns who it is."""

import pytest

from swarm.errors import NobodyAnswers, PeerRefused
from swarm.events import Bus
from swarm.network.network import Network
from swarm.network.transport.greeting import Mismatches
from swarm.network.wire.maddr import through
from tests.features import start_rendezvous
from tests.swarm.network_support import LOOPBACK, PATIENCE_S, key_of


def speak_protocol_1(endpoint):
    async def refuse(link, header, body):
        raise PeerRefused("we speak version 1 of the protocol", do="use the same version of this program")

    hello = endpoint._hello
    endpoint._hello = lambda now: hello(now) | {"v": 1}
    endpoint._methods["hello"].handler = refuse


@pytest.fixture
def warnings():
    return []


@pytest.fixture
def ada(nets, warnings) -> Network:
    network = nets.make("ada")
    network.mismatches = Mismatches(Bus(lambda warning: warnings.append(warning.text)))
    network.mismatches.names = {key_of("bo"): "Bo", key_of("rendezvous"): "the rendezvous peer"}
    return network


def start(network, folder, *initial_peers):
    options = {"listen": LOOPBACK, "announce": [], "join_timeout_s": PATIENCE_S}
    network.run(network.start(folder=folder, initial_peers=list(initial_peers), **options))


def rendezvous(nets, folder):
    network = nets.make("rendezvous")
    network.run(start_rendezvous(network, folder=folder, listen=LOOPBACK, announce=[]))
    return network


@pytest.mark.slow
def test_older_peer_dials(nets, folder, ada, warnings):
    bo = nets.start("bo")
    speak_protocol_1(bo.endpoint)
    start(ada, folder)
    with pytest.raises(PeerRefused, match=r"^not admitted: .* Update swarm; your runs are kept"):
        bo.run(bo.endpoint.link_to(ada.peer_id, maddrs=ada.maddrs))
    (warning,) = warnings
    assert warning.startswith("Bo (") and "must update swarm" in warning and not ada.endpoint.linked_peers()


@pytest.mark.slow
def test_older_peer_is_dialed(nets, folder, ada, warnings):
    bo = nets.start("bo")
    speak_protocol_1(bo.endpoint)
    with pytest.raises(NobodyAnswers, match=r"Bo \(.* must update swarm"):
        start(ada, folder, *bo.maddrs)
    assert len(warnings) == 1


@pytest.mark.slow
def test_older_peer_is_behind_a_rendezvous_peer(nets, folder, ada):
    meeting, bo = rendezvous(nets, folder), nets.start("bo")
    speak_protocol_1(bo.rendezvous.endpoint)
    with pytest.raises(PeerRefused, match="Update swarm"):
        bo.run(bo.rendezvous.endpoint.link_to(meeting.peer_id, maddrs=meeting.maddrs))
    with pytest.raises(NobodyAnswers, match=r"Bo \(.* must update swarm"):
        start(ada, folder, through(meeting.maddrs[0], bo.peer_id))


@pytest.mark.slow
def test_rendezvous_peer_is_older(nets, folder, ada):
    meeting = rendezvous(nets, folder)
    speak_protocol_1(meeting.endpoint)
    with pytest.raises(NobodyAnswers, match=r"the rendezvous peer \(.* must update swarm"):
        start(ada, folder, through(meeting.maddrs[0], key_of("bo")))
