"""Tickets: who may grant what, until when, in a word that nobody can change."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.errors import BadMessage
from swarm.network.access import tickets
from swarm.network.access.tickets import GUEST_S, MAX_USES, MAX_WORD_CHARACTERS, Ticket, decode, encode
from swarm.network.wire.keys import Keypair

RUN, NOW, DAY = "demo-0123456789ab", 1_800_000_000, 86_400
OWNER, INVITED, FRIEND, SECOND, THIRD, COMMAND = (Keypair(bytes([number]) * 32) for number in range(1, 7))
OWNERS = Ticket(run_id=RUN, owner=OWNER.peer_id)
MEMBER = OWNERS.grant(OWNER, "member", INVITED.peer_id, date=NOW + DAY, uses=1)
DELEGATE = OWNERS.grant(OWNER, "delegate", INVITED.peer_id, date=NOW + DAY, uses=3)
FRIENDS = MEMBER.grant(INVITED, "peer", FRIEND.peer_id, date=NOW)
DELEGATES = DELEGATE.grant(INVITED, "peer", FRIEND.peer_id, date=NOW)
HIS_MEMBER = DELEGATES.grant(FRIEND, "member", SECOND.peer_id, date=NOW + DAY, uses=MAX_USES)
HIS_FRIENDS = HIS_MEMBER.grant(SECOND, "peer", THIRD.peer_id, date=NOW)


def guest(ticket, keypair):
    return ticket.grant(keypair, "guest", COMMAND.peer_id, date=NOW + GUEST_S)


TICKETS = {
    "the owner": (OWNERS, OWNER), "a friend": (FRIENDS, FRIEND), "a delegate": (DELEGATES, FRIEND),
    "a delegate's friend": (HIS_FRIENDS, THIRD), "the owner's command": (guest(OWNERS, OWNER), COMMAND),
    "a command of a delegate's friend": (guest(HIS_FRIENDS, THIRD), COMMAND),
}  # fmt: skip
INVITES = {"of a member": (MEMBER, INVITED), "of a delegate": (DELEGATE, INVITED), "by one": (HIS_MEMBER, SECOND)}


@pytest.mark.parametrize("who", TICKETS)
def test_a_ticket_is_one_word_for_one_peer(who):
    ticket, holder = TICKETS[who]
    word = encode(ticket)
    assert decode(word) == (ticket, b"")
    assert ticket.holder == holder.peer_id and ticket.run_id == RUN and ticket.owner == OWNER.peer_id
    assert word.isalnum() and word.islower() and len(word) < MAX_WORD_CHARACTERS
    ticket.check_dates(NOW)
    assert len(encode(ticket.model_copy(update={"run_id": "x" * 40 + "-0123456789ab"}))) < MAX_WORD_CHARACTERS


@pytest.mark.parametrize("which", INVITES)
def test_an_invitation_carries_its_secret(which):
    ticket, invited = INVITES[which]
    word = encode(ticket, secret := bytes([{"by one": 4}.get(which, 2)]) * 32)
    assert decode(word) == (ticket, secret) and Keypair(secret).peer_id == ticket.holder == invited.peer_id
    for wrong in (b"", b"\7" * 32):
        with pytest.raises(BadMessage, match="damaged"):
            decode(encode(ticket, wrong))


def test_a_ticket_names_the_keys_that_it_depends_on():
    assert list(OWNERS.entries()) == list(MEMBER.entries()) == []
    assert list(FRIENDS.entries()) == [(FRIEND.peer_id, MEMBER.grants[0], [INVITED.peer_id])]
    assert list(guest(HIS_FRIENDS, THIRD).entries()) == [
        (FRIEND.peer_id, DELEGATE.grants[0], [INVITED.peer_id]),
        (THIRD.peer_id, HIS_MEMBER.grants[2], [INVITED.peer_id, FRIEND.peer_id, SECOND.peer_id]),
    ]
    assert [ticket.person for ticket, _ in TICKETS.values()] == [
        keypair.peer_id for keypair in (OWNER, FRIEND, FRIEND, THIRD, OWNER, THIRD)
    ]


@pytest.mark.parametrize(("ticket", "keypair", "kind"), [
    (FRIENDS, FRIEND, "member"), (FRIENDS, FRIEND, "delegate"), (DELEGATES, FRIEND, "delegate"),
    (OWNERS, OWNER, "peer"), (HIS_FRIENDS, THIRD, "member"), (MEMBER, INVITED, "member"), (MEMBER, INVITED, "guest"),
    (FRIENDS, FRIEND, "peer"),
    (guest(FRIENDS, FRIEND), COMMAND, "guest"), (guest(OWNERS, OWNER), COMMAND, "member"),
])  # fmt: skip
def test_grant_cannot_exceed_the_granters_role(ticket, keypair, kind):
    with pytest.raises(BadMessage, match="may not grant"):
        ticket.grant(keypair, kind, COMMAND.peer_id, date=NOW, uses=int(kind in ("member", "delegate")))


@pytest.mark.parametrize(("kind", "uses"), [("member", 0), ("delegate", 0), ("guest", 1), ("member", MAX_USES + 1)])
def test_an_invitation_admits_somebody_and_not_everybody(kind, uses):
    with pytest.raises(BadMessage):
        OWNERS.grant(OWNER, kind, INVITED.peer_id, date=NOW, uses=uses)


def test_expired_and_future_dates_are_refused():
    late = NOW + 400 * DAY
    for ticket in (OWNERS, FRIENDS, HIS_FRIENDS):
        ticket.check_dates(late)  # who has come in time stays
    for ticket in (MEMBER, HIS_MEMBER, guest(FRIENDS, FRIEND)):
        ticket.check_dates(NOW + DAY)
        with pytest.raises(BadMessage, match="has expired") as caught:
            ticket.check_dates(NOW + DAY + 1)
        assert "until 2027-01-16 08:00 UTC" in caught.value.why
    with pytest.raises(BadMessage, match="invitation has expired"):
        MEMBER.grant(INVITED, "peer", FRIEND.peer_id, date=NOW + DAY + 1).check_dates(late)
    with pytest.raises(BadMessage, match="future"):
        FRIENDS.check_dates(NOW - 61)


def test_signature_is_invalid_for_another_run_or_owner():
    for changes in ({"run_id": "demo-0123456789ac"}, {"owner": THIRD.peer_id}):
        with pytest.raises(BadMessage, match="a signature is wrong"):
            decode.__wrapped__(encode(FRIENDS.model_copy(update=changes)))
    assert decode(encode(OWNERS.model_copy(update={"run_id": "other-0123456789ac"})))[0].holder == OWNER.peer_id


def test_a_chain_cannot_be_cut_joined_or_signed_by_others():
    grants = HIS_FRIENDS.grants
    for forged in (
        grants[1:],
        grants[2:],
        grants[:1] + grants[2:],
        grants[::-1],
        grants + grants,
        (FRIENDS.grants[1],),
        (grants[0], FRIENDS.grants[1].model_copy(update={"key": THIRD.peer_id})),
        (grants[0].model_copy(update={"uses": 4}), grants[1]),
        (MEMBER.grants[0].model_copy(update={"kind": "delegate"}), grants[1]),
    ):
        with pytest.raises(BadMessage):
            decode.__wrapped__(encode(OWNERS.model_copy(update={"grants": forged})))


@pytest.mark.parametrize("who", [who for who in TICKETS if who != "the owner"])
def test_no_letter_of_a_word_can_be_changed_or_left_out(who):
    """What is left of a ticket may be that of the peer before; it is of no use to anybody else."""
    (ticket, _), rng = TICKETS[who], random.Random(who)
    word = encode(ticket)
    for place in sorted(rng.sample(range(len(word)), 30)):
        other = rng.choice([letter for letter in "abcdefghijklmnopqrstuvwxyz234567" if letter != word[place]])
        with pytest.raises(BadMessage):
            decode.__wrapped__(word[:place] + other + word[place + 1 :])
        try:
            left, _ = decode.__wrapped__(word[:place])
            assert left.grants == ticket.grants[: len(left.grants)]
        except BadMessage as error:
            assert "damaged" in error.what


@settings(deadline=None, max_examples=50)
@given(st.one_of(st.text(max_size=20), st.text("abcdefghijklmnopqrstuvwxyz234567", max_size=300)))
def test_garbage_is_refused(word):
    with pytest.raises(BadMessage):
        decode.__wrapped__(word)


@settings(deadline=None, max_examples=50)
@given(st.binary(max_size=300))
def test_garbage_with_a_valid_prefix_is_refused(rest):
    start = bytes([1, len(RUN)]) + RUN.encode()
    word = tickets.base64.b32encode(start + rest).decode().rstrip("=").lower()
    if len(rest) != 32:  # that many may be an owner's key
        with pytest.raises(BadMessage):
            decode.__wrapped__(word)
