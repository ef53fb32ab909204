"""Only a current member of a run can write a snapshot that other members accept, and only they can read it."""

import dataclasses
import time

import pytest

from swarm.averaging.state.control import Changes, sign_amendment
from swarm.config import AccessConfig, canonical_json
from swarm.errors import BadMessage
from swarm.home.run_store import RunStore
from swarm.mailbox.remote_store import RunCipher, SealedFile, WrongRunKey
from swarm.mailbox.snapshot import RunSnapshot
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import Ticket, encode
from swarm.peer.invitations.run_key import invitation_secret, load_run_key, save_run_key
from swarm.store.model_bundle import continued_position
from swarm.store.model_offer import StateProgress
from tests.swarm.network_support import RUN as OPEN_RUN
from tests.swarm.network_support import key

OWNER, ADA, EVE, INVITATION = map(key, ("owner", "ada", "eve", "invitation"))
RUN = dataclasses.replace(OPEN_RUN, access=AccessConfig(owner=OWNER.peer_id, join="invite"))
CIPHER = RunCipher(b"k" * 16, RUN.run_id)
ADAS_TICKET = (
    Ticket(run_id=RUN.run_id, owner=OWNER.peer_id)
    .grant(OWNER, "member", INVITATION.peer_id, date=time.time() + 3600, uses=1)
    .grant(INVITATION, "peer", ADA.peer_id, date=time.time())
)
SNAPSHOT = RunSnapshot(
    ticket=encode(ADAS_TICKET), config=canonical_json(RUN).decode(), progress=StateProgress(tokens=5), files={}
)


@pytest.fixture
def members():
    made = Membership()
    made.enter(RUN)
    return made


def test_a_snapshot_is_accepted_until_its_signer_is_removed(members):
    sealed = SNAPSHOT.seal(CIPHER, ADA)
    assert RunSnapshot.unseal(sealed, CIPHER, members) == SNAPSHOT and b"demo" not in sealed
    members.remove(OWNER, ADA.peer_id)
    with pytest.raises(BadMessage, match="not a member"):
        RunSnapshot.unseal(sealed, CIPHER, members)


def test_a_changed_bit_another_key_and_another_run_are_noticed(members):
    sealed = SNAPSHOT.seal(CIPHER, ADA)
    for cipher, content in (
        (CIPHER, sealed[:-1] + bytes([sealed[-1] ^ 1])),
        (CIPHER, b""),
        (RunCipher(b"x" * 16, RUN.run_id), sealed),
        (RunCipher(b"k" * 16, OPEN_RUN.run_id), sealed),
    ):
        with pytest.raises(WrongRunKey):
            RunSnapshot.unseal(content, cipher, members)


@pytest.mark.parametrize(
    ("changes", "signer", "reason"),
    [
        ({}, EVE, "not signed by a member"),
        ({"ticket": encode(Ticket(run_id=RUN.run_id, owner=EVE.peer_id))}, EVE, "not a member"),
        ({"ticket": encode(ADAS_TICKET.grant(ADA, "guest", EVE.peer_id, date=time.time() + 3600))}, EVE, "not signed"),
        ({"config": canonical_json(OPEN_RUN).decode()}, ADA, "another run"),
        ({"amendment": sign_amendment(ADA, RUN, Changes(number=1, is_stopped=True), [])}, ADA, "owner"),
        ({"files": {"text/../../identity.key": SealedFile(size=0, pieces=[])}}, ADA, "malformed"),
    ],
)
def test_the_key_alone_is_not_enough_to_write_a_snapshot(members, changes, signer, reason):
    with pytest.raises(BadMessage, match=reason):
        RunSnapshot.unseal(SNAPSHOT.model_copy(update=changes).seal(CIPHER, signer), CIPHER, members)


def test_invitations_carry_the_owners_key_also_through_a_delegate(tmp_path):
    owners, adas, bobs = folders = [tmp_path / name / RUN.run_id for name in ("owner", "ada", "bob")]
    for folder in folders:
        folder.mkdir(parents=True)
    save_run_key(RunStore(bobs), invitation_secret(RUN, RunStore(adas), ADA))
    assert load_run_key(RunStore(bobs), EVE, owner=OWNER.peer_id) is None, "a delegate without the key passes on none"
    save_run_key(RunStore(adas), invitation_secret(RUN, RunStore(owners), OWNER))
    save_run_key(RunStore(bobs), invitation_secret(RUN, RunStore(adas), ADA))
    assert load_run_key(RunStore(bobs), EVE, owner=OWNER.peer_id) == load_run_key(
        RunStore(owners), OWNER, owner=OWNER.peer_id
    )
    assert invitation_secret(RUN, RunStore(owners), OWNER) != invitation_secret(RUN, RunStore(owners), OWNER)
    assert load_run_key(RunStore(tmp_path), OWNER, owner=OWNER.peer_id) != load_run_key(
        RunStore(owners), OWNER, owner=OWNER.peer_id
    )


def test_a_rollback_outranks_a_longer_history_without_it():
    assert StateProgress(rollback=1, tokens=5).is_ahead_of(StateProgress(tokens=9))
    assert not StateProgress(tokens=5).is_ahead_of(StateProgress(tokens=5))


def test_a_peer_skips_the_shared_rows_that_others_have_read_and_keeps_its_place_in_its_own_text():
    own = {"shared": {"0/a": [[0, 4]]}, "own": {"0/a": [[0, 2]]}, "unshared": {}, "tokens": {}, "own_rows": {}}
    theirs = {**own, "shared": {"0/a": [[0, 9]]}, "own": {"0/a": [[0, 7]]}}
    assert continued_position(own, theirs) == {**own, "shared": {"0/a": [(0, 4), (0, 9)]}}
    assert continued_position(None, theirs) == {**own, "shared": {"0/a": [(0, 9)]}, "own": {}}
    assert continued_position({"rows": 3}, {"rows": 8}) == {"rows": 3} and continued_position(None, {"rows": 8}) == {}
