"""Which edits of the owner's files withhold a shared text."""

import asyncio
import random
import shutil
from types import SimpleNamespace
from unittest import mock

import pytest

from swarm.checkpoint.amendment_file import is_text_withheld
from swarm.checkpoint.scores.scorecard import Scorecard, write_scorecard
from swarm.config import PeerConfig, SourceConfig
from swarm.data.files.local_files import LocalFiles
from swarm.errors import DiskFull
from swarm.evaluation.online import shared_scorecard
from swarm.evaluation.online.shared_validation import SharedResult, SharedValidation
from swarm.events import Validation
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.peer.join.run_folder import STARTED_HERE
from swarm.shared_data.deleted_rows import DeletedRows
from swarm.shared_data.missing_text import PresentText
from swarm.shared_data.withheld_text import withhold_in_stored_runs
from tests.full_disk import FullDisk
from tests.unit.cli.test_add_text import ROWS, Owner
from tests.unit.data.files.test_shown_cells import workbook
from tests.unit.data.shared.support import numbered
from tests.unit.data.task_sets import write_jsonl


def is_withheld(owner, **options):
    """As at a new start."""
    store = RunStore(owner.folder)
    found = DeletedRows(owner.run, store, LocalFiles(), owner.key).withhold_if_any(**options)
    assert is_text_withheld(store) == found
    return found


def owner_of(path, files, **source):
    return Owner(path, sources={"rows": SourceConfig(files=list(map(str, files)), held_out_percent=10.0, **source)})


def prose(seed, sentences, end):
    rng = random.Random(seed)
    return end.join(" ".join(f"w{rng.randrange(10**5)}" for _ in range(12)) for _ in range(sentences))


ALL = numbered(ROWS)
EDITS = {
    "the first row deleted": (ALL[1:], True),
    "the last row deleted": (ALL[:-1], True),
    "a row changed": ([*ALL[:7], {"text": "corrected"}, *ALL[8:]], True),
    "a row replaced by a copy": ([*ALL[:-1], ALL[0]], True),
    "emptied": ([], True),
    "saved again": (ALL, False),
    "rows appended": ([*ALL, *numbered(5, "@")], False),
    "rows inserted and sorted": ([*numbered(5, "@"), *reversed(ALL)], False),
}


@pytest.mark.parametrize("edit", EDITS)
def test_only_lost_rows_withhold_the_text(tmp_path, edit):
    owner, (rows, expected) = Owner(tmp_path), EDITS[edit]
    assert not is_withheld(owner)
    write_jsonl(owner.file, rows)
    assert is_withheld(owner) == expected


def test_every_row_counts_even_if_it_is_held_out_or_begins_another(tmp_path):
    rows = [{"text": f"Row {number}"} for number in range(1, 41)]
    owner = owner_of(tmp_path, [file := write_jsonl(tmp_path / "short.jsonl", rows)])
    for index in range(len(rows)):
        write_jsonl(file, rows[:index] + rows[index + 1 :])
        assert is_withheld(owner), rows[index]


def test_start_fails_if_it_cannot_store_that_an_earlier_runs_text_is_withheld(tmp_path):
    owner = Owner(tmp_path)
    store, home = RunStore(owner.folder), Home.open(tmp_path / "home", exclusive=False)
    store.data.write(STARTED_HERE)
    store.mailbox_found.write("")
    write_jsonl(owner.file, ALL[1:])
    with FullDisk(tmp_path, has_empty_files=True), pytest.raises(DiskFull, match="friends can still get the rows"):
        withhold_in_stored_runs(home)
    withhold_in_stored_runs(home)
    assert is_text_withheld(store)


def test_unchanged_files_are_not_read(tmp_path, monkeypatch):
    owner = Owner(tmp_path)
    write_jsonl(owner.file, ALL[1:])
    assert is_withheld(owner)
    monkeypatch.setattr(PresentText, "__init__", None)
    assert is_withheld(owner)


def test_a_moved_file_changes_nothing_and_does_not_bring_deleted_rows_back(tmp_path):
    owner, away = Owner(tmp_path), tmp_path / "away.jsonl"
    owner.file.rename(away)
    assert not is_withheld(owner)
    write_jsonl(owner.file, ALL[1:])
    assert is_withheld(owner)
    owner.file.unlink()
    assert is_withheld(owner)
    shutil.copy(away, owner.file)
    assert not is_withheld(owner)


def test_keep_text_is_remembered_for_the_rows_that_were_missing_then(tmp_path):
    owner = Owner(tmp_path)
    write_jsonl(owner.file, ALL[1:])
    assert is_withheld(owner) and not is_withheld(owner, keeps=True) and not is_withheld(owner)
    write_jsonl(owner.file, [*ALL[1:], *numbered(3, "@")])
    assert not is_withheld(owner)
    write_jsonl(owner.file, ALL[2:])
    assert is_withheld(owner)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("end", [".\n", ". ", " "], ids=["lines", "sentences", "one sentence"])
def test_documents_are_compared_although_they_were_cut(tmp_path, end):
    (notes := tmp_path / "notes").mkdir()
    first, second = prose(1, 2000, end), prose(2, 1000, end)
    (notes / "a.txt").write_text(first)
    (notes / "b.txt").write_text(second)
    owner = owner_of(tmp_path, [notes])
    (notes / "a.txt").write_text(f"A title\n{first}{end}And more")
    (notes / "b.txt").rename(notes / "c.txt")
    assert not is_withheld(owner)
    (notes / "a.txt").write_text(first[:70_000] + first[70_020:])
    assert is_withheld(owner)
    (notes / "a.txt").write_text(first)
    assert not is_withheld(owner)
    (notes / "c.txt").unlink()
    assert is_withheld(owner)


def test_an_answer_in_the_validation_file_is_corrected(tmp_path):
    def chats(first, end, answer="Yes."):
        return [
            {"messages": [{"role": "user", "content": f"Is {number} odd?"}, {"role": "assistant", "content": answer}]}
            for number in range(first, end)
        ]

    train, held_out = write_jsonl(tmp_path / "a.jsonl", chats(0, 50)), write_jsonl(tmp_path / "b.jsonl", chats(50, 60))
    owner = owner_of(tmp_path, [train], eval_files=[str(held_out)], format="chat")
    held_out.unlink()
    write_jsonl(train, chats(0, 51, "Yes."))
    assert not is_withheld(owner), "it was moved"
    write_jsonl(held_out, [*chats(50, 59), *chats(59, 60, "No.")])
    assert is_withheld(owner)


def test_added_text_is_watched_too(tmp_path):
    owner = Owner(tmp_path)
    owner.add_rows(20, "@")
    owner.add_rows(20, "$")
    (tmp_path / f"more-{ord('$')}.jsonl").unlink()
    added = write_jsonl(tmp_path / f"more-{ord('@')}.jsonl", numbered(21, "@"))
    assert not is_withheld(owner)
    write_jsonl(added, numbered(19, "@"))
    assert is_withheld(owner)
    owner.add_rows(20, "%")
    assert owner.changes.withholds_text, "later amendments keep it"


def test_a_stored_run_keeps_its_hidden_rows_but_shares_none_of_an_added_workbook(tmp_path):
    def save(name, count):
        book = workbook(*(f"Row {number} of {name}, which says little." for number in range(count)))
        book.active.row_dimensions[2].hidden = True
        book.save(tmp_path / name)
        return tmp_path / name

    owner = owner_of(tmp_path, [save("first.xlsx", 200)], ignored_marks=["shown_text", "hidden_text"])
    assert owner.add(save("more.xlsx", 20)) == 0
    assert len(owner.added_samples()) == 19 and "Row 0 " not in str(owner.added_samples())
    save("first.xlsx", 201), save("more.xlsx", 21)
    assert not is_withheld(owner)


def test_scores_quote_no_rows_while_the_text_is_withheld(tmp_path):
    owner, handlers = Owner(tmp_path), {}
    store, sample = RunStore(owner.folder), {"prompt": "Home address", "after": "?"}
    endpoint = SimpleNamespace(register_handler=lambda name, handler, rate: handlers.update({name: handler}))
    network = SimpleNamespace(endpoint=endpoint)
    validation = SharedValidation(owner.run, network, store)
    validation.newest = SharedResult(result=Validation(1, 1.0, samples=[sample]), digests=[])
    write_scorecard(store, Scorecard(scores=[{"name": "loss", "after": 1.0, "rows": 1}], samples=[sample]))
    peer = SimpleNamespace(run=owner.run, network=network, entry=SimpleNamespace(store=store), collects=False)
    peer.config = PeerConfig(no_validation=True)
    with mock.patch.object(shared_scorecard, "Evaluator"):
        shared_scorecard.SharedScorecard(peer)

    def quoting():
        answers = {name: asyncio.run(one(SimpleNamespace(peer_id="bo"), {}, b"")) for name, one in handlers.items()}
        return {name for name, (_, body) in answers.items() if b"Home address" in body}

    assert quoting() == {"validation", "scorecard"}
    write_jsonl(owner.file, numbered(ROWS)[1:])
    assert is_withheld(owner) and quoting() == set()
