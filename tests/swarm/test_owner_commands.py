"""The owner's commands start from what friends and the mailbox have, and not from the owner's stale copy."""

import contextlib
from unittest import mock

import pytest

from swarm.cli import remove, runs
from swarm.cli import run as run_command
from swarm.errors import NobodyAnswers, PeerRefused
from swarm.groups.owned_group import OwnedGroup
from swarm.home.control_socket import ControlSocket
from swarm.inference.global_weights import from_home
from swarm.network.access.tickets import Ticket, encode
from swarm.peer.result.delivery import DELIVERY, DeliveryObjectSource
from tests.features import deposit_work
from tests.swarm.test_mailbox_runs import friends, train, warnings, write_private_run  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def group(friends):  # noqa: F811
    """The owner has deposited the start of the run, made `line`, and left."""
    group = friends()
    group.line, group.home = group.invitation(), ["--home", str(group.owner.home.path)]
    assert deposit_work(group.owner.participant)
    group.owner.close()
    return group


def night_of_ada(group):
    ada = group.join("ada", **group.line)
    ada.participant.start_averaging()
    return ada, train(ada)


def owners_tips(group):
    return [(state.version, state.digest) for state in from_home(group.owner.home.path, say=print).states]


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["stop", "remove"])
def test_the_model_in_the_mailbox_is_collected_first(group, command):
    ada, tips = night_of_ada(group)
    assert deposit_work(ada.participant)
    ada.close()
    main, word = (run_command.main, "stop") if command == "stop" else (remove.main, ada.participant.network.peer_id)
    assert main([word, *group.home, "--join-timeout-s", "1"]) == 0 and owners_tips(group) == tips


def test_a_friend_delivers_her_model_before_she_is_removed_and_only_to_the_owner(group, monkeypatch):
    bob = group.join("bob", **group.invitation())
    monkeypatch.setattr("swarm.mailbox.run_mailbox.RunMailbox._deposit", mock.AsyncMock())
    bob.close()
    ada, tips = night_of_ada(group)
    peer = ada.participant
    peer.entry.server.share(DELIVERY, DeliveryObjectSource(ada.home, peer))
    network = (bob := group.join("bob")).participant.network
    claims = [encode(Ticket(run_id=peer.run.run_id, owner=one)) for one in (network.peer_id, peer.run.access.owner)]
    for ticket in (network.membership.ticket, *claims, "x"):
        with pytest.raises(PeerRefused, match="no such run of yours"):
            network.run(
                network.endpoint.call(peer.network.peer_id, "refs", {"kind": DELIVERY, "ticket": ticket}, deadline_s=60)
            )
    bob.close()
    assert remove.main(["ada", *group.home]) == 0 and owners_tips(group) == tips


def test_a_run_leaves_a_full_mailbox_while_the_owner_runs_another_one(group, tmp_path):
    ada, _ = night_of_ada(group)
    home, bobs_line = group.owner.home, group.invitation()
    assert deposit_work(ada.participant)
    group.store.quota_bytes = group.store.used_bytes
    with home.open(home.path), contextlib.closing(ControlSocket(home.path, lambda _: {"run_id": "next-000000000000"})):
        assert runs.main(["delete", "tiny", "--yes", *group.home]) == 0
    assert not deposit_work(ada.participant) and "the owner has deleted this run" in warnings(ada)
    ada.close()
    with pytest.raises(NobodyAnswers):
        group.join("bob", **bobs_line, join_timeout_s=1.0)
    assert not [*tmp_path.glob("mailbox/*/pieces/*"), *tmp_path.glob("bob/runs/*/objects/text-*/*")]


@pytest.mark.nightly
def test_a_new_run_starts_while_the_rendezvous_peer_of_its_group_is_off(group, tmp_path):
    owned, maddrs = OwnedGroup(group.owner.home.path), group.rendezvous.maddrs
    owned.folder.mkdir()
    owned.remember_rendezvous(maddrs)
    group.rendezvous.stop()
    owner = group.join("owner", new_swarm=True, run=write_private_run(tmp_path / "next"), rendezvous=maddrs)
    assert "members join when it is back" in warnings(owner)
