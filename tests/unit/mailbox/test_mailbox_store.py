"""A mailbox keeps the last complete upload of each run, within its quota."""

import pytest

from swarm.errors import BadMessage, PeerRefused
from swarm.mailbox.store import BLOCK_BYTES, IDLE_S, UNUSED_S, MailboxStore, piece_id

QUOTA = 100_000
FIRST, SECOND, STRANGERS = "ada.first", "ada.second", "eve.flood"


class Clock:
    now = 1e9

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def store(tmp_path, clock):
    return MailboxStore(tmp_path, QUOTA, clock=clock)


def deposit(store, box, *pieces, writer="a", index=b"index"):
    store.begin(box, writer, sum(map(len, pieces)))
    for piece in pieces:
        store.write(box, writer, piece)
    after = store.head(box).generation
    assert store.commit(box, writer, after=after, pieces=[piece_id(piece) for piece in pieces], index=index)
    store.mark_used(box)


def test_a_new_head_deletes_the_pieces_that_only_the_old_one_used(store):
    deposit(store, FIRST, b"text", b"old state")
    deposit(store, FIRST, b"text", b"new state", index=b"newer")
    assert store.head(FIRST).index == b"newer" and store.read(FIRST, piece_id(b"text")) == b"text"
    with pytest.raises(PeerRefused, match="replaced"):
        store.read(FIRST, piece_id(b"old state"))
    assert store.used_bytes == 3 * BLOCK_BYTES


@pytest.fixture(params=["link", "restart"])
def interrupted(request, store, tmp_path, clock):
    """A store with one state, and an interrupted upload in its box and in a new one."""
    deposit(store, FIRST, b"state")
    for box in (FIRST, SECOND):
        store.begin(box, "b", 10)
        store.write(box, "b", b"half a state")
        if request.param == "link":
            store.end_upload(box, "b")
    return store if request.param == "link" else MailboxStore(tmp_path, QUOTA, clock=clock)


def test_an_interrupted_upload_changes_nothing_and_is_deleted_after_a_day(interrupted, clock):
    assert interrupted.head(FIRST).pieces == {piece_id(b"state")} and not interrupted.head(SECOND).generation
    clock.now += 2 * IDLE_S
    interrupted.expire()
    assert (interrupted.used_bytes, len(interrupted)) == (2 * BLOCK_BYTES, 1)
    assert interrupted.read(FIRST, piece_id(b"state")) == b"state"


@pytest.mark.parametrize("box", [FIRST, SECOND])
def test_an_interrupted_upload_continues_even_after_another_commit(interrupted, box):
    deposit(interrupted, FIRST, b"newer state")
    pieces = [piece_id(b"half a state"), piece_id(b"the rest")]
    assert interrupted.claim(box, "b", pieces) == [True, False]
    interrupted.begin(box, "b", 10)
    interrupted.write(box, "b", b"the rest")
    assert interrupted.commit(box, "b", after=interrupted.head(box).generation, pieces=pieces, index=b"b")


def test_an_interrupted_upload_gives_way_to_anybody_unless_it_continues(interrupted):
    interrupted.claim(FIRST, "b", [piece_id(b"half a state")])
    interrupted.begin(STRANGERS, "e", QUOTA - 3 * BLOCK_BYTES)
    assert interrupted.used_bytes == 3 * BLOCK_BYTES
    assert interrupted.claim(SECOND, "b", [piece_id(b"half a state")]) == [False]


def test_an_emptied_box_keeps_no_interrupted_upload(interrupted):
    deposit(interrupted, FIRST)
    assert interrupted.claim(FIRST, "b", [piece_id(b"half a state"), piece_id(b"state")]) == [False, False]


def test_of_two_uploads_at_once_the_later_one_must_look_again_and_keeps_its_pieces(store):
    store.begin(FIRST, "b", 10)
    store.write(FIRST, "b", b"later")
    deposit(store, FIRST, b"earlier")
    assert not store.commit(FIRST, "b", after=0, pieces=[piece_id(b"later")], index=b"b")
    after = store.head(FIRST).generation
    with pytest.raises(BadMessage, match="not uploaded"):
        store.commit(FIRST, "b", after=after, pieces=[piece_id(b"absent")], index=b"b")
    assert store.commit(FIRST, "b", after=after, pieces=[piece_id(b"later")], index=b"b")


def test_the_quota_holds_whatever_an_upload_announces_and_no_stranger_displaces_a_run(store, clock):
    deposit(store, FIRST, bytes(50_000))
    clock.now += 2 * IDLE_S
    with pytest.raises(PeerRefused, match="the mailbox is full"):
        store.begin(STRANGERS, "e", 60_000)
    store.begin(STRANGERS, "e", 0)
    with pytest.raises(PeerRefused, match="the mailbox is full"):
        for number in range(20):
            store.write(STRANGERS, "e", bytes([number]))
    assert store.used_bytes <= QUOTA and store.head(FIRST).generation


def test_an_idle_run_makes_room_for_the_next_run_of_its_owner_and_unused_runs_expire(store, clock):
    deposit(store, FIRST, bytes(60_000))
    with pytest.raises(PeerRefused, match="the mailbox is full"):
        deposit(store, SECOND, bytes(60_000))
    clock.now += 2 * IDLE_S
    with pytest.raises(PeerRefused, match="the mailbox is full"):
        store.begin(SECOND, "a", 60_000, may_evict=False)
    deposit(store, SECOND, bytes(60_000))
    assert not store.head(FIRST).generation and store.head(SECOND).generation
    clock.now += 2 * UNUSED_S
    store.expire()
    assert (len(store), store.used_bytes) == (0, 0)
