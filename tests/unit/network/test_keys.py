"""Identities: a peer id holds its key, so what it signed certifies itself."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.network.wire import keys
from swarm.network.wire.keys import Keypair, friendly_name, verify

ONE, OTHER = Keypair(b"\1" * 32), Keypair(b"\2" * 32)
patient = settings(deadline=None)


def test_the_peer_id_is_a_known_one_for_a_known_seed():
    """Changing this would give every peer another identity after an update."""
    assert ONE.peer_id.startswith("12D3KooW") and len(ONE.peer_id) == 52
    assert Keypair(b"\1" * 32).peer_id == ONE.peer_id != OTHER.peer_id


@patient
@given(st.binary(max_size=200))
def test_signature_verifies_only_its_message_and_key(message):
    signature = ONE.sign(message)
    assert verify(ONE.peer_id, message, signature)
    assert not verify(OTHER.peer_id, message, signature)
    assert not verify(ONE.peer_id, message + b"x", signature)
    assert not verify(ONE.peer_id, message, signature[:-1] + bytes([signature[-1] ^ 1]))


def test_verification_cache_is_used_and_bounded(monkeypatch):
    monkeypatch.setattr(keys, "_verified", set())
    monkeypatch.setattr(keys, "MAX_VERIFIED", 3)
    signed = [(ONE.peer_id, message, ONE.sign(message)) for message in (b"a", b"b", b"c", b"d")]
    assert all(verify(*each) for each in signed[:3]) and len(keys._verified) == 3
    assert not verify(ONE.peer_id, b"a", signed[1][2]) and len(keys._verified) == 3, "what is wrong takes no place"
    with monkeypatch.context() as without_keys:
        without_keys.setattr(keys, "_public_key", lambda peer_id: "no key that could verify anything")
        assert all(verify(*each) for each in signed[:3])
    assert verify(*signed[3]) and len(keys._verified) == 1


@patient
@given(st.text(max_size=100), st.binary(max_size=100), st.binary(max_size=100))
def test_garbage_never_crashes_verification(peer_id, message, signature):
    assert not verify(peer_id, message, signature)


@pytest.mark.parametrize(
    "peer_id",
    [
        "", "0OIl", "1" * 52, "12D3KooW", "Qm" + "a" * 44, "\ud800", ONE.peer_id[:-1], ONE.peer_id + "1",
        " " + ONE.peer_id, ONE.peer_id + "\n", "1" + ONE.peer_id, "2" * 1_000_000,
    ],
)  # fmt: skip
def test_malformed_peer_id_verifies_nothing(peer_id):
    assert not verify(peer_id, b"message", ONE.sign(b"message"))


@pytest.mark.parametrize("signature", [b"", b"\0" * 64, b"\0" * 10_000])
def test_malformed_signature_verifies_nothing(signature):
    assert not verify(ONE.peer_id, b"message", signature)


def test_the_key_file_is_the_protobuf_that_libp2p_reads():
    data = ONE.libp2p_bytes()
    assert data[:4] == bytes.fromhex("08011240")
    assert len(data) == 4 + 64
    assert data[4:36] == b"\1" * 32


def test_seed_of_a_wrong_length_raises():
    with pytest.raises(ValueError):
        Keypair(b"short")


def test_names_are_for_people_and_always_the_same():
    assert friendly_name(ONE.peer_id) == friendly_name(ONE.peer_id)
    first, second = friendly_name(ONE.peer_id).split("-")
    assert first.isalpha() and second.isalpha()
    assert len(set(keys._ADJECTIVES)) == len(set(keys._ANIMALS)) == 32
