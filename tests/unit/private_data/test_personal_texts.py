"""A text belongs to a person, is identified by its rows, and has one state."""

import math

import pytest

from swarm.averaging.state.control import NO_CHANGES, Amendment, RunText, sign_amendment
from swarm.data.base.sample import Sample
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.records import MAX_PAUSES, Status, TextPace, TextPresence, parse
from swarm.private_data import own_rows
from swarm.private_data.listing import TextPeer, list_texts, text_of
from swarm.private_data.own_rows import OwnRows, RowHashes
from swarm.private_data.pause_book import PauseBook
from swarm.private_data.plan import TextPlan, replan
from swarm.private_data.states import RETURN_S, TextState, paced_texts, view_texts
from swarm.private_data.text_limits import describe_texts, limit_text
from swarm.private_data.text_messages import describe_left_out, describe_own, describe_wait, takeover_note
from tests.unit.private_data import test_text_balance as balance

RUN = balance.RUN
IDS = [Keypair(bytes([number]) * 32).peer_id for number in range(MAX_PAUSES + 1)]
OWNER, LAPTOP, DESKTOP = IDS[:3]


def lines(topic, count=100):
    return [f"{topic:>6} {number:05}" for number in range(count)]


def rows_of(content, folder, *, end="\n", run_id="run"):
    folder.mkdir(exist_ok=True)
    hashes = RowHashes(run_id)
    hashes.add(Sample(folder.name, end.join(content)))
    rows = OwnRows(hashes, 100 * len(content), RunStore(folder))
    rows.save()
    return rows


class Group:
    """The owner and Ada, who is on her laptop."""

    def __init__(self, folder):
        self.folder = folder
        self.online = {}
        self.texts = []
        self.book = PauseBook(RunStore(folder))
        self.join(OWNER, "owner", lines("owner"))
        self.join(LAPTOP, "ada", lines("ada"))

    def join(self, peer_id, name, content):
        self.online[peer_id] = name, rows_of(content, self.folder / peer_id) if content else None
        self.relist()

    def relist(self, removed=""):
        self.texts = list_texts(self.texts, self.statuses(), limit=10**9, is_removed=removed.__eq__)

    def statuses(self):
        found = {}
        for peer_id, (name, rows) in self.online.items():
            listed = rows and text_of(self.texts, TextPeer(peer_id, name, rows.declared.key))
            new = {listed.key: rows.new_tokens(listed)} if listed else {}
            pace = TextPace(own=rows and rows.declared, clock=0.0, times={}, read={}, new_tokens=new)
            found[peer_id] = Status(run_id=RUN.run_id, name=name, role="trainer", pace=pace)
        return found

    def views(self, more={}, now=1000.0):  # noqa: B006
        return view_texts(self.texts, self.statuses() | more, self.book.pauses, now)


@pytest.fixture
def group(tmp_path):
    return Group(tmp_path)


def test_the_fingerprint_depends_on_the_rows_and_the_run_only(tmp_path):
    key = rows_of(lines("a"), tmp_path).declared.key
    assert rows_of(2 * lines("a")[::-1], tmp_path / "copy", end=" \r\n\r\n").declared.key == key
    assert rows_of(lines("b"), tmp_path).declared.key != key
    assert rows_of(lines("a"), tmp_path, run_id="other").declared.key != key


def test_new_rows_are_counted_from_stored_hashes_or_from_the_start_of_the_file(tmp_path):
    old = rows_of(lines("a"), tmp_path).declared
    edited = lines("b", 30) + lines("a", 70)
    assert rows_of(edited, tmp_path).new_tokens(old) == 3000
    assert rows_of(lines("a", 103), tmp_path / "new").new_tokens(old) == 300
    (RunStore(tmp_path).row_hashes / old.fingerprint).write_bytes(b"damaged")
    assert rows_of(edited, tmp_path).new_tokens(old) == 10_000


def test_a_large_text_is_compared_by_a_sample(tmp_path, monkeypatch):
    monkeypatch.setattr(own_rows, "MAX_ROWS", 500)
    old = rows_of(lines("a", 8000), tmp_path).declared
    assert old.num_rows == 500 and rows_of(lines("a", 8000)[::-1], tmp_path).declared == old
    assert rows_of(lines("a", 3000) + lines("b", 1000), tmp_path).new_tokens(old) == pytest.approx(100_000, rel=0.2)


@pytest.mark.parametrize(("changed", "least", "most"), [(100, 3, 3.6), (20, 3, 3.6), (1, 0.9, 1.3)])
def test_changed_rows_get_their_epochs_but_a_typo_does_not_repeat_the_run(group, changed, least, most):
    before = replan(RUN, TextPlan(group.texts[:1], 30_000), group.texts, tokens=0)
    group.join(LAPTOP, "ada", lines("new", changed) + lines("ada")[changed:])
    tokens = before.total_tokens * 3 // 4
    assert least <= balance.budgets(replan(RUN, before, group.texts, tokens=tokens), tokens)[1] / 10_000 <= most


def test_the_newest_rows_of_a_person_are_read_and_an_older_computer_only_stands_in(group):
    group.join(DESKTOP, "Ada", lines("right"))
    listed = group.texts
    assert [text.holder for text in listed] == [OWNER, DESKTOP] and group.views()[1].readers == [DESKTOP]
    assert "another --name" in describe_own(group.views()[1], TextPeer.of(LAPTOP, group.statuses()[LAPTOP]), 2)
    del group.online[DESKTOP]
    group.relist()
    assert group.texts == listed and group.views()[1].readers == [LAPTOP]
    group.join(LAPTOP, "other ada", lines("ada"))
    assert [text.holder for text in group.texts] == [OWNER, DESKTOP, LAPTOP]


def test_many_computers_with_one_name_do_not_replace_each_other_forever(group):
    for number, peer_id in enumerate(IDS[2:12]):
        group.join(peer_id, "ada", lines(f"v{number}"))
    listed = group.texts
    group.relist()
    assert group.texts == listed


def test_a_generated_name_does_not_make_two_people_one(group):
    group.join(LAPTOP, friendly_name(DESKTOP), lines("ada"))
    group.join(DESKTOP, friendly_name(DESKTOP), lines("bo"))
    assert len(group.texts) == 3


def test_a_copy_survives_a_small_edit_and_becomes_a_text_of_its_own_after_a_large_one(group):
    group.join(DESKTOP, "bo", lines("ada"))
    group.join(LAPTOP, "ada", lines("ada", 101))
    assert [view.readers for view in group.views()] == [[OWNER], [LAPTOP, DESKTOP]]
    group.join(LAPTOP, "ada", lines("new"))
    assert [text.name for text in group.texts] == ["owner", "ada", "bo"]


@pytest.mark.parametrize("content", [[], lines("owner")], ids=["no text", "a copy"])
def test_a_holder_can_withdraw_her_text(group, content):
    group.join(LAPTOP, "ada", content)
    assert [text.holder for text in group.texts] == [OWNER]


def test_a_removed_computer_leaves_its_text_only_to_a_live_copy(group):
    group.join(DESKTOP, "ada", lines("ada"))
    group.relist(removed=LAPTOP)
    assert [text.holder for text in group.texts] == [OWNER, DESKTOP]
    del group.online[LAPTOP]
    group.relist(removed=DESKTOP)
    assert [text.holder for text in group.texts] == [OWNER]


def test_a_dropped_text_stays_dropped_on_a_new_computer(group):
    group.texts = limit_text(RUN, TextPlan(group.texts, 60_000), "ada", 0, tokens=0)[0].texts
    group.join(DESKTOP, "ada", lines("new"))
    assert [view.state for view in group.views()] == [TextState.READ, TextState.DROPPED]


def test_the_advised_command_works_for_two_texts_with_one_name(group):
    group.join(LAPTOP, "owner", lines("ada"))
    views = group.views()
    argument = describe_wait(views[1:], views, is_owner=True).split()[-1]
    assert limit_text(RUN, TextPlan(group.texts, 60_000), argument, 0, tokens=0)[0].texts[1].limit == 0


def test_the_table_names_the_texts_that_are_not_read(group):
    table = describe_texts(RUN, group.texts, {OWNER: "read", LAPTOP: "paused until 22:00"})
    assert table.splitlines()[3:] == ["The text of ada is paused until 22:00"]


def test_a_second_invitation_under_one_name_says_that_it_takes_over(group):
    assert not takeover_note(RunStore(group.folder), "ada")
    signed = sign_amendment(balance.OWNER, RUN, NO_CHANGES, [], group.texts)
    RunStore(group.folder).amendment.write(signed.model_dump_json())
    assert "takes it over" in takeover_note(RunStore(group.folder), "Ada") and not takeover_note(
        RunStore(group.folder), "bo"
    )


def test_a_pause_is_stored_and_ends_by_itself_or_by_a_newer_announcement(group):
    ada = TextPeer(LAPTOP, "ada")
    del group.online[LAPTOP]
    assert group.views()[1].state is TextState.GONE
    group.book.announce(ada, 2000.0)
    group.book = PauseBook(RunStore(group.folder))
    assert (group.views()[1].state, group.views()[1].until) == (TextState.PAUSED, 2000)
    assert group.views(now=2001 + RETURN_S)[1].state is TextState.GONE
    group.book.announce(ada, math.inf)
    stale = group.book.pauses
    assert group.views(now=1e12)[1].state is TextState.PAUSED
    group.book.announce(ada, 0.0)
    group.book.merge(stale)
    assert group.views()[1].state is TextState.GONE


def test_the_pauses_fit_into_a_status(group):
    for peer_id in IDS:
        group.book.announce(TextPeer(peer_id, "ada"), 1e30)
    assert len(PauseBook(RunStore(group.folder)).pauses) == MAX_PAUSES


def test_peers_skip_an_unreadable_text_and_resume_it_without_the_owner(group):
    later = {LAPTOP: Status(run_id=RUN.run_id, name="ada", role="trainer", presence=TextPresence(is_unreadable=True))}
    assert group.views(later)[1].state is TextState.UNREADABLE
    assert paced_texts(group.views(later), group.statuses() | later) == group.texts[:1]
    group.texts[1] = group.texts[1].model_copy(update={"is_suspended": True, "share": 0.0})
    assert [text.share for text in paced_texts(group.views(), group.statuses())] == [1, 1]


@pytest.mark.parametrize("stored_tokens", [10_000, 10_050, 9950])
def test_the_first_fingerprint_of_a_holder_replaces_a_size_and_is_no_edit(group, stored_tokens):
    fingerprinted = [text.key for text in group.texts]
    stored = [
        RunText(holder=text.holder, name=text.name, tokens=stored_tokens, num_bytes=text.num_bytes + place, share=0.5)
        for place, text in enumerate(group.texts)
    ]
    assert list(stored[1].model_dump()) == ["tokens", "num_bytes", "holder", "name", "limit", "share"], "as signed"
    group.texts = stored
    assert [view.state for view in group.views()] == [TextState.READ] * 2, "also while the owner is away"
    group.relist()
    assert [text.key for text in group.texts] == fingerprinted
    plan = replan(RUN, TextPlan(stored, 70_000), group.texts, tokens=60_000)
    assert plan.total_tokens == pytest.approx(70_000, rel=0.02)
    signed = sign_amendment(balance.OWNER, RUN, NO_CHANGES, [], plan.texts)
    parse(Amendment, signed.model_dump()).check(RUN)


def test_only_the_holder_gives_a_text_its_first_fingerprint(group):
    group.texts[1] = stored = group.texts[1].model_copy(update={"fingerprint": "", "num_rows": 0})
    del group.online[LAPTOP]
    group.join(DESKTOP, "ada", lines("other"))
    assert group.texts[1] == stored and group.views()[1].readers == [DESKTOP]


@pytest.mark.parametrize("computer", [LAPTOP, DESKTOP])
def test_both_are_told_how_to_take_back_the_text_of_a_member_who_returns(group, computer):
    group.texts[1] = group.texts[1].model_copy(update={"limit": 0})
    del group.online[LAPTOP]
    assert not describe_left_out(group.views(), is_owner=True)
    group.join(computer, "ada", lines("ada"))
    command = f"swarm run texts {LAPTOP[-6:]} --limit 10000"
    assert command in describe_left_out(group.views(), is_owner=True)
    assert command in describe_own(group.views()[1], TextPeer.of(computer, group.statuses()[computer]), 2)
