"""The key in an open run's address: its syntax, who is admitted, and what a proof gives away."""

import pytest

from swarm.home.address_key import key_in, with_key, without_key
from swarm.host.pasted import plain_addresses
from swarm.network.access.address_keys import MAX_KEYS, AddressKeys
from swarm.network.access.invitation_word import Invitation, decode_invitation, encode_invitation, invitation_in
from swarm.network.access.membership import NO_KEY, NOT_INVITED, Membership
from swarm.network.access.tickets import Ticket, encode
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import join_command, located_forwarders, peer_id_of, through
from swarm.network.wire.relay_address import relay_in, through_relay
from swarm.units import maddr_problem

KEY, OTHER_KEY, RUN_ID = "0123456789abcdef" * 2, "f" * 32, "diary-0123456789ab"
ADA, BO, EVE = (Keypair(bytes([number]) * 32) for number in range(3))
DIRECT, RENDEZVOUS = (f"/ip4/8.8.8.8/tcp/31337/p2p/{one.peer_id}" for one in (ADA, BO))
ADDRESSES = [DIRECT, through(RENDEZVOUS, ADA.peer_id), through_relay(ADA.peer_id, "public")]


def member(*known, contributors=(), ticket=""):
    members = Membership(ticket=ticket, clock=lambda: 1000.0)
    members.keys = AddressKeys(RUN_ID, list(known), is_required=True, contributors=frozenset(contributors))
    return members


@pytest.mark.parametrize("maddr", ADDRESSES)
def test_address_with_a_key_is_valid_and_leads_to_the_same_place(maddr):
    keyed = with_key(maddr, KEY)
    assert not maddr_problem(keyed, needs_peer_id=True)
    assert (without_key(keyed), key_in([keyed]), peer_id_of(keyed)) == (maddr, KEY, ADA.peer_id)
    assert (located_forwarders([keyed]), relay_in([keyed])) == (located_forwarders([maddr]), relay_in([maddr]))


def test_key_survives_a_line_break():
    keyed = with_key(DIRECT, KEY)
    assert all(plain_addresses([keyed[:cut], keyed[cut:]]) == [keyed] for cut in range(20, len(keyed)))


@pytest.mark.parametrize("damaged", [KEY[:-1], KEY + "0", KEY[:-1] + "x"])
def test_damaged_key_is_named(damaged):
    assert "key in it is damaged" in maddr_problem(with_key(DIRECT, damaged), needs_peer_id=True)


def test_each_address_of_a_line_has_the_key_and_a_word_has_it_once():
    invitation = invitation_in(join_command(ADDRESSES, key=KEY))
    assert invitation.maddrs == [with_key(maddr, KEY) for maddr in ADDRESSES]
    word = encode_invitation(invitation)
    assert decode_invitation(word) == invitation
    assert len(word) - len(encode_invitation(Invitation(ADDRESSES))) < 26


def test_only_a_proof_of_the_key_for_the_callers_own_id_admits():
    ada, proof = member(KEY), member(KEY).credential(BO.peer_id)
    assert ada.admit_caller(BO.peer_id, proof) == ""
    assert ada.admit_caller(EVE.peer_id, proof) == NO_KEY
    for wrong in ("", KEY, member(OTHER_KEY).credential(BO.peer_id), None, ["x"], "é" * 32, "." * 10**6):
        assert ada.admit_caller(BO.peer_id, wrong) == NO_KEY


def test_hello_of_an_owner_shows_neither_the_key_nor_the_run():
    ticket = encode(Ticket(run_id=RUN_ID, owner=ADA.peer_id))
    credential = member(KEY, ticket=ticket).credential(ADA.peer_id)
    assert len(credential) == len(KEY) and credential != KEY


def test_line_of_an_open_run_is_no_invitation_to_a_private_one():
    private = Membership()
    private.expect(Ticket(run_id=RUN_ID, owner=ADA.peer_id))
    assert private.admit_caller(BO.peer_id, member(KEY).credential(BO.peer_id)) == NOT_INVITED


def test_acquaintance_needs_the_config_and_nobody_else_gets_in_with_that():
    ada = member(KEY)
    ada.keys.acquaintances, ada.keys.config_key = frozenset([BO.peer_id]), OTHER_KEY
    assert ada.admit_caller(BO.peer_id, member(OTHER_KEY).credential(BO.peer_id)) == ""
    assert ada.admit_caller(BO.peer_id, "") == NO_KEY
    assert ada.admit_caller(EVE.peer_id, member(OTHER_KEY).credential(EVE.peer_id)) == NO_KEY


def test_contributor_needs_no_key():
    ada = member(contributors=[BO.peer_id])
    assert (ada.admit_caller(BO.peer_id, ""), ada.admit_caller(EVE.peer_id, "")) == ("", NO_KEY)


@pytest.mark.parametrize(
    ("signer", "run_id", "guest", "until", "refusal"),
    [
        (BO, RUN_ID, EVE, 2000, ""),
        (EVE, RUN_ID, EVE, 2000, NO_KEY),
        (BO, "other-0123456789ab", EVE, 2000, NO_KEY),
        (BO, RUN_ID, ADA, 2000, NO_KEY),
        (BO, RUN_ID, EVE, 500, NO_KEY),
    ],
)
def test_command_of_a_contributor_needs_no_key(signer, run_id, guest, until, refusal):
    ticket = Ticket(run_id=run_id, owner=signer.peer_id).grant(signer, "guest", guest.peer_id, date=until)
    credential = member(OTHER_KEY, ticket=encode(ticket)).credential(EVE.peer_id)
    assert member(KEY, contributors=[BO.peer_id]).admit_caller(EVE.peer_id, credential) == refusal


def test_many_peers_keep_their_own_keys_and_share_the_others():
    every = [f"{number:032x}" for number in range(100)]
    first, second = AddressKeys(known=[every[50]]), AddressKeys(known=[every[99]])
    assert first.add(every) and second.add(reversed(every)) and not first.add(every)
    assert (first.known[0], second.known[0], len(first.known)) == (every[50], every[99], MAX_KEYS)
    assert first.known[1:] == second.known[1:]
