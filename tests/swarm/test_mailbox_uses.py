"""A mailbox admits no more people for an invitation than the peers do."""

import os
import time

import pytest

from swarm.errors import PeerRefused
from swarm.home.run_store import RunStore
from swarm.mailbox import invitation_uses
from swarm.mailbox.client import MailboxClient
from swarm.mailbox.invitation_uses import AWAITS_OWNER, InvitationUses
from swarm.mailbox.owner_mailbox import _invite_deputy
from swarm.mailbox.store import MailboxStore
from swarm.network.access.tickets import Ticket, encode
from tests.features import start_rendezvous
from tests.swarm.network_support import LOOPBACK, key, key_of
from tests.unit.cli.test_add_text import Owner

NOW = int(time.time())
OWNER = Ticket(run_id="diary-0123456789ab", owner=key_of("owner"))
USED_UP = "others have used it"


def ticket(name, invitation="first", *, uses=1, date=NOW):
    invited = OWNER.grant(key("owner"), "member", key_of(invitation), date=NOW + 3600, uses=uses)
    return invited.grant(key(invitation), "peer", key_of(name), date=date)


def admitted(uses, *tickets):
    return [not uses.admit(one, NOW + number) for number, one in enumerate(tickets)]


def told_by_owner(*names):
    uses = InvitationUses()
    uses.add({key_of(name): key_of("first") for name in names}, OWNER, NOW)
    return uses


def test_the_first_holders_keep_their_places_whatever_date_a_later_one_signs():
    ada, bo, cy = (ticket(name, uses=2, date=date) for name, date in (("ada", NOW), ("bo", NOW), ("cy", 0)))
    assert admitted(told_by_owner(), ada, bo, cy, ada, bo) == [True, True, False, True, True]


def test_the_owners_record_wins():
    uses = InvitationUses()
    uses.add({key_of("eve"): key_of("first")}, ticket("bo", "second"), NOW)
    assert admitted(uses, ticket("eve")) == [True]
    uses.add({key_of("ada"): key_of("first")}, OWNER, NOW)
    uses.add({key_of("eve"): key_of("first")}, ticket("bo", "second"), NOW)
    assert admitted(uses, ticket("eve"), ticket("ada")) == [False, True]


@pytest.mark.parametrize("record", [b"", b'{"places'], ids=["missing", "damaged"])
def test_a_box_without_a_record_admits_only_earlier_friends_and_those_whom_a_member_names(record):
    uses, ada, bo = InvitationUses.load(record, NOW - 60), ticket("ada", date=NOW - 600), ticket("bo", "second")
    assert uses.admit(ticket("eve"), NOW) == AWAITS_OWNER
    assert admitted(uses, bo, ada, OWNER) == [False, True, True]
    uses.add({key_of("bo"): key_of("second")}, ada, NOW)
    assert admitted(uses, bo, ticket("cy", "third")) == [True, False]
    uses.add({}, OWNER, NOW)
    assert admitted(uses, ticket("cy", "third"), ticket("eve"), ada) == [True, False, True]


def test_an_earlier_friend_whom_the_owner_has_never_met_keeps_her_access():
    uses = InvitationUses.load(b"", NOW - 60)
    uses.add({}, OWNER, NOW)
    ada, eve, backdated = ticket("ada", date=NOW - 600), ticket("eve"), ticket("mallory", date=NOW - 900)
    assert admitted(uses, eve, ada, eve, backdated) == [True, True, False, False]


def test_of_two_earlier_holders_the_first_keeps_her_access():
    uses, ada, eve = InvitationUses.load(b"", NOW), ticket("ada", date=NOW - 600), ticket("eve")
    assert admitted(uses, eve) == [True]
    uses.add({key_of("eve"): key_of("first")}, eve, NOW)
    assert admitted(uses, ada, eve) == [True, False]


def test_a_command_of_the_owner_is_admitted_to_a_box_that_awaits_the_owner(tmp_path):
    owner = Owner(tmp_path)
    deputy = _invite_deputy(owner.run, RunStore(owner.folder), owner.key)
    assert admitted(InvitationUses.load(b"", NOW - 60), deputy) == [True]


def test_a_member_tells_of_a_use():
    uses = told_by_owner()
    uses.add({key_of("ada"): key_of("first")}, ticket("bo", "second"), NOW - 1)
    assert admitted(uses, ticket("eve"), ticket("ada")) == [False, True]


def test_the_guests_of_a_second_holder_are_refused_with_him():
    def guest_of(name):
        delegate = OWNER.grant(key("owner"), "delegate", key_of("first"), date=NOW + 3600, uses=1)
        friend = delegate.grant(key("first"), "peer", key_of(name), date=NOW)
        invited = friend.grant(key(name), "member", key_of(f"of {name}"), date=NOW + 3600, uses=1)
        return invited.grant(key(f"of {name}"), "peer", key_of(f"friend of {name}"), date=NOW)

    assert admitted(told_by_owner("ada"), guest_of("eve"), guest_of("ada")) == [False, True]


def test_the_record_is_bounded(monkeypatch):
    monkeypatch.setattr(invitation_uses, "MAX_MET", 3)
    uses = told_by_owner()
    assert all(admitted(uses, *(ticket(number, f"for {number}") for number in range(5)))) and len(uses.places) == 3


@pytest.fixture
def mailbox(nets, folder, tmp_path):
    """Its store, and a function that connects a person with a ticket."""
    store, meeting = MailboxStore(tmp_path / "mailbox", 10**7), nets.make("rendezvous")
    meeting.run(start_rendezvous(meeting, folder=folder, listen=LOOPBACK, announce=[], mailbox=store))

    def connect(person, own):
        network = nets.make(person)
        network.membership.ticket = encode(own)
        network.membership.expect(own)
        options = {"listen": [], "announce": [], "initial_peers": [], "observe": True}
        network.run(network.start(folder=folder, rendezvous=meeting.maddrs, **options))
        client = MailboxClient(network.rendezvous, network.membership)
        assert network.run(client.find())
        return network, client

    return store, connect


@pytest.mark.slow
def test_a_mailbox_keeps_the_record_and_shuts_out_whom_the_owner_has_not_admitted(mailbox, tmp_path):
    name, (store, connect) = f"{OWNER.owner}.{OWNER.run_id}", mailbox
    store.begin(name, "owner", 0)
    store.commit(name, "owner", after=0, pieces=[], index=b"sealed")  # as 0.10 has left it
    os.utime(tmp_path / "mailbox" / name, (NOW - 60, NOW - 60))
    (eve, eves), (owner, owners) = connect("eve", ticket("eve", date=NOW - 90)), connect("owner", OWNER)
    cy, cys = connect("cy", ticket("cy", "second"))
    assert eve.run(eves.open(0)).index == b"sealed"
    with pytest.raises(PeerRefused, match=AWAITS_OWNER):
        cy.run(cys.open(0))
    assert not owner.membership.admit(key_of("ada"), encode(ticket("ada")))
    owner.run(owners.open(0))
    owner.run(owners.tell_uses())
    assert owners.awaits_owner and cy.run(cys.open(0)).index == b"sealed" and not cys.awaits_owner
    with pytest.raises(PeerRefused, match="no box is open"):
        eve.run(eves.read("0" * 32))
    with pytest.raises(PeerRefused, match=USED_UP):
        eve.run(eves.open(0))
    restarted = InvitationUses.load(MailboxStore(tmp_path / "mailbox", 10**7).uses(name), 0)
    assert USED_UP in eves.refusal and admitted(restarted, ticket("eve"), ticket("ada")) == [False, True]


@pytest.mark.nightly
def test_a_new_box_that_a_friend_has_filled_does_not_await_the_owner(mailbox):
    _, connect = mailbox
    (ada, adas), (bo, bos) = connect("ada", ticket("ada")), connect("bo", ticket("bo", "second"))
    ada.run(adas.open(0))
    ada.run(adas.begin(0))
    assert ada.run(adas.commit(after=0, pieces=[], index=b"sealed"))
    assert bo.run(bos.open(0)).index == b"sealed" and not bos.awaits_owner
