"""Who is admitted to a run, and who is not any more."""

import dataclasses
import json

import pytest

from swarm.config import AccessConfig
from swarm.errors import BadMessage, ConfigError
from swarm.network.access import membership
from swarm.network.access.membership import NOT_INVITED, REMOVED, AccessMemory, Membership
from swarm.network.access.tickets import GUEST_S, Ticket, encode
from swarm.network.wire.keys import Keypair
from tests.swarm.network_support import RUN

NOW, DAY = 1_800_000_000, 86_400
OWNER, A, B, C, DELEGATE, OTHER = (Keypair(bytes([number]) * 32) for number in range(1, 7))
INVITED_RUN = dataclasses.replace(RUN, access=AccessConfig(owner=OWNER.peer_id, join="invite"))
OPEN_RUN = dataclasses.replace(RUN, access=AccessConfig(owner=OWNER.peer_id))
OWNERS = Ticket(run_id=INVITED_RUN.run_id, owner=OWNER.peer_id)


def member_of(run=INVITED_RUN, memory=None):
    members = Membership(clock=lambda: NOW)
    members.enter(run, memory)
    return members


def came_with(number, keypair, *, uses=1, by=OWNERS, signer=OWNER, kind="member"):
    """The ticket of a peer that has used invitation `number`."""
    secret = Keypair(bytes([number]) * 32)
    invitation = by.grant(signer, kind, secret.peer_id, date=NOW + DAY, uses=uses)
    return invitation.grant(secret, "peer", keypair.peer_id, date=NOW)


def test_open_or_unknown_run_admits_everybody():
    for members in (member_of(RUN), Membership(), member_of(OPEN_RUN)):
        assert members.admit(A.peer_id, "") == members.admit(A.peer_id, ["nonsense"]) == ""


def test_only_tickets_of_the_run_and_of_the_peer_itself_admit_to_an_invited_run():
    members, ticket = member_of(), came_with(100, A)
    assert members.admit(OWNER.peer_id, encode(OWNERS)) == members.admit(A.peer_id, encode(ticket)) == ""
    for nothing in ("", None, 7, []):
        assert members.admit(A.peer_id, nothing) == NOT_INVITED
    assert "damaged" in members.admit(A.peer_id, "nonsense")
    assert "another peer" in members.admit(B.peer_id, encode(ticket))
    assert "another peer" in members.admit(B.peer_id, encode(OWNERS))
    invitation = OWNERS.grant(OWNER, "member", A.peer_id, date=NOW + DAY, uses=1)
    assert "another peer" in members.admit(A.peer_id, encode(invitation, b"\2" * 32))
    own_run = Ticket(run_id=INVITED_RUN.run_id, owner=A.peer_id)
    assert "another run" in members.admit(A.peer_id, encode(own_run))
    late = Membership(clock=lambda: NOW + DAY + GUEST_S)
    late.enter(INVITED_RUN)
    guest = ticket.grant(A, "guest", B.peer_id, date=NOW + GUEST_S)
    assert "expired" in late.admit(B.peer_id, encode(guest)) and members.admit(B.peer_id, encode(guest)) == ""


def test_a_newcomer_knows_the_rules_from_its_ticket():
    members = Membership(clock=lambda: NOW)
    members.expect(came_with(100, A))
    assert members.admit(B.peer_id, "") == NOT_INVITED and members.admit(B.peer_id, encode(came_with(101, B))) == ""


def test_an_invitation_admits_those_who_come_first_also_after_a_restart():
    members = member_of()
    a, b, c = (encode(came_with(100, keypair, uses=2)) for keypair in (A, B, C))
    assert members.admit(A.peer_id, a) == members.admit(B.peer_id, b) == members.admit(A.peer_id, a) == ""
    assert "was for 2" in members.admit(C.peer_id, c)
    members = member_of(memory=AccessMemory.model_validate_json(members.memory.model_dump_json()))
    assert members.admit(B.peer_id, b) == "" and "was for 2" in members.admit(C.peer_id, c)
    assert members.admit(C.peer_id, encode(came_with(101, C))) == "", "with one of his own"


def test_an_invitation_to_invite_others_is_counted_too():
    """Else one line would make any number of delegates, each with friends."""
    members = member_of()
    for place, keypair in enumerate((DELEGATE, OTHER)):
        delegate = came_with(100, keypair, kind="delegate")
        friend = came_with(101 + place, (A, B)[place], by=delegate, signer=keypair)
        reason = members.admit((A, B)[place].peer_id, encode(friend))
        assert ("was for 1" in reason) if place else reason == ""


def test_remembered_peers_are_bounded_without_refusing_any(monkeypatch):
    monkeypatch.setattr(membership, "MAX_MET", 2)
    members = member_of()
    reasons = [members.admit(key.peer_id, encode(came_with(100 + n, key))) for n, key in enumerate((A, B, C))]
    assert reasons == ["", "", ""] and list(members.memory.met) == [B.peer_id, C.peer_id]
    assert "was for 1" in members.admit(OTHER.peer_id, encode(came_with(102, OTHER)))


def test_a_crowd_comes_with_one_invitation_and_stays_when_one_of_it_is_removed():
    members, saves = member_of(), 0
    for number in range(2100):
        members._remember(Keypair(number.to_bytes(32, "big")).peer_id, [Keypair(bytes([100]) * 32).peer_id])
        saves, members.has_news = saves + members.has_news, False
    assert saves < 400
    assert members.admit(A.peer_id, encode(came_with(100, A, uses=40_000))) == ""
    members = member_of(memory=AccessMemory.model_validate_json(members.memory.model_dump_json()))
    members.remove(OWNER, A.peer_id)
    assert REMOVED in members.admit(A.peer_id, encode(came_with(100, A, uses=40_000)))
    assert members.admit(B.peer_id, encode(came_with(100, B, uses=40_000))) == "", "the owner had not met it"
    with pytest.raises(ConfigError, match="room for 2,000"):
        members.remove(OWNER, members.open_invitation_of(A.peer_id))


@pytest.mark.parametrize("run", [INVITED_RUN, OPEN_RUN])
def test_removed_peer_is_refused_wherever_the_notice_arrives(run):
    at_owner, elsewhere = member_of(run), member_of(run)
    words = {key.peer_id: encode(came_with(100, key, uses=3)) for key in (A, B, C)}
    for peer_id in (A.peer_id, B.peer_id):
        assert at_owner.admit(peer_id, words[peer_id]) == ""
    at_owner.remove(OWNER, A.peer_id)
    assert elsewhere.take(at_owner.signed_notice) and elsewhere.has_news and not elsewhere.take(at_owner.signed_notice)
    for members in (at_owner, elsewhere, member_of(run, memory=elsewhere.memory)):
        assert members.admit(A.peer_id, words[A.peer_id]) == f"{REMOVED}, {run.run_id}"
        assert members.is_removed(A.peer_id) and not members.is_removed(B.peer_id)
        assert members.admit(B.peer_id, words[B.peer_id]) == "", "he came with the same invitation, and stays"
        again = members.admit(C.peer_id, words[C.peer_id])
        assert ("withdrawn" in again) if run is INVITED_RUN else again == ""
    at_owner.remove(OWNER, B.peer_id)
    assert elsewhere.take(at_owner.signed_notice)
    assert all(REMOVED in elsewhere.admit(key.peer_id, words[key.peer_id]) for key in (A, B))


def test_a_removed_peer_takes_its_guests_with_it_but_not_those_whom_it_invited():
    members = member_of()
    delegate = came_with(100, DELEGATE, kind="delegate")
    friend = came_with(101, A, by=delegate, signer=DELEGATE)
    for ticket in (delegate, friend):
        assert members.admit(ticket.holder, encode(ticket)) == ""
    members.remove(OWNER, DELEGATE.peer_id)
    guest = delegate.grant(DELEGATE, "guest", C.peer_id, date=NOW + GUEST_S)
    assert REMOVED in members.admit(C.peer_id, encode(guest))
    assert members.admit(A.peer_id, encode(friend)) == ""
    assert members.admit(C.peer_id, encode(friend.grant(A, "guest", C.peer_id, date=NOW + GUEST_S))) == ""
    later = came_with(102, B, by=delegate, signer=DELEGATE)
    assert "withdrawn" in members.admit(B.peer_id, encode(later))


def test_an_invitation_can_be_withdrawn():
    members, invitation = member_of(), Keypair(bytes([100]) * 32).peer_id
    a, b = (encode(came_with(100, key, uses=9)) for key in (A, B))
    assert members.admit(A.peer_id, a) == ""
    members.remove(OWNER, invitation)
    assert members.admit(A.peer_id, a) == "" and "withdrawn" in members.admit(B.peer_id, b)


def test_only_the_owner_can_remove_peers():
    members, at_a = member_of(), member_of()
    members.remove(OWNER, A.peer_id)
    signed = json.loads(members.signed_notice)
    other_run = member_of(OPEN_RUN)
    other_run.remove(OWNER, B.peer_id)
    for forged in (
        {**signed, "payload": signed["payload"].replace(A.peer_id, B.peer_id)},
        {**signed, "sig": "0" * 128},
        {},
        {**signed, "sig": "x"},
        {**signed, "payload": 7},
        json.loads(other_run.signed_notice),
    ):
        with pytest.raises(BadMessage):
            at_a.take(json.dumps(forged).encode())
    for garbage in (b"", b"[]", b"{", b"x" * (membership.MAX_NOTICE_BYTES + 1), b'"\\ud800"', b"\xff"):
        with pytest.raises(BadMessage):
            at_a.take(garbage)
    with pytest.raises(BadMessage, match="not signed"):
        at_a.remove(A, B.peer_id)
    assert at_a.notice is None and at_a.admit(A.peer_id, encode(came_with(100, A))) == ""


def test_the_longest_notice_fits():
    members, ids = member_of(), [Keypair(number.to_bytes(32, "big")).peer_id for number in range(1, 9)]
    many = ids * (membership.MAX_PEOPLE // len(ids))
    signed = {
        "payload": membership.Notice(
            run_id="x" * 40 + "-0123456789ab", number=2**52, removed=many, staying=many
        ).model_dump_json(),
        "sig": "0" * 128,
    }
    assert len(json.dumps(signed)) < membership.MAX_NOTICE_BYTES and members.notice is None


def test_a_ticket_goes_with_its_run_and_a_memory_with_its_folder():
    ticket = encode(came_with(100, A))
    members = Membership(ticket=ticket, clock=lambda: NOW)
    members.enter(RUN)
    assert members.ticket == "", "the home folder remembered it for another run"
    members = Membership(clock=lambda: NOW)
    members.enter(INVITED_RUN, AccessMemory(ticket=ticket))
    assert members.ticket == ticket and not members.has_news
    members = Membership(ticket=ticket, clock=lambda: NOW)
    members.enter(INVITED_RUN, AccessMemory(ticket="old"))
    assert members.memory.ticket == ticket and members.has_news


def test_a_removed_peer_ends_and_one_liar_does_not_end_anybody():
    members = member_of(memory=AccessMemory(ticket=encode(came_with(100, A))))
    assert members.reason_to_leave(A.peer_id, is_alone=True) == ""
    members.note_refusal(B.peer_id, f"{REMOVED}, other-0123456789ab")
    assert members.reason_to_leave(A.peer_id, is_alone=True) == ""
    members.note_refusal(B.peer_id, f"not admitted: {REMOVED}, {INVITED_RUN.run_id}")
    assert members.reason_to_leave(A.peer_id, is_alone=False) == ""
    assert members.reason_to_leave(A.peer_id, is_alone=True) == REMOVED
    members.remove(OWNER, A.peer_id)
    assert REMOVED in members.reason_to_leave(A.peer_id, is_alone=False)
