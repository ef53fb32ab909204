"""What a peer is told about its text: that it does not fit the run, has changed, or is too small."""

import dataclasses

import pytest

from swarm.config import PeerConfig
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.stream.row_source import SampleSource
from swarm.errors import ConfigError
from swarm.events import Bus, Check
from swarm.home.run_store import RunStore
from swarm.peer.data.text_found import check_text_found, own_shards
from swarm.peer.data.text_watch import PassCounter, TextWatch
from swarm.peer.join.run_folder import choose_files, join_command_note
from tests.unit.data.task_sets import run_over

CHATS = run_over({"chats": {"format": "chat", "files": ["~/chats.jsonl"]}})
NOTES = run_over({"notes": {"files": ["~/notes"]}})


def test_a_friend_without_text_learns_what_to_bring_or_to_ask_for():
    with pytest.raises(ConfigError) as caught:
        check_text_found(CHATS, FilesBelow(CHATS, None))
    assert all(words in caught.value.do for words in ("--data FOLDER", '{"messages": [', "--share-text"))
    assert "--fragments" not in caught.value.do, "such a peer would get no work"
    assert join_command_note(CHATS) == "They add --data FOLDER (chats of their own; this run shares none)"
    assert join_command_note(dataclasses.replace(CHATS, share_text=True)) == ""


@pytest.mark.parametrize(
    ("run", "name", "content", "needs"),
    [
        (NOTES, "a.jpg", b"\xff\xd8\xff\0" * 9, "needs text files"),
        (NOTES, "chats.jsonl", b'{"prompt": "a", "completion": "b"}', "needs text files"),
        (CHATS, "a.txt", b"words", "reads ~/chats.jsonl, and needs chats, one on each line"),
        (CHATS, "mine.jsonl", b'{"text": "words"}', "needs chats"),
    ],
)
def test_files_that_do_not_fit_are_refused_with_the_form_that_does(tmp_path, run, name, content, needs):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        check_text_found(run, FilesBelow(run, tmp_path))
    assert needs in caught.value.why and "--data FOLDER" in caught.value.do
    with pytest.raises(ConfigError) as caught:
        own_shards(run, FilesBelow(run, tmp_path), warn=print)
    assert needs in caught.value.why and "without --data" in caught.value.do


def test_changed_files_are_told_while_training_at_a_restart_and_after_the_end(tmp_path):
    notes, events = tmp_path / "notes", []
    notes.mkdir()
    for name in "ab":
        (notes / f"{name}.txt").write_text("words")

    def start(*, is_complete=False):
        events.clear()
        run = run_over({"notes": {"files": [str(notes)]}})
        watch = TextWatch(run, RunStore(tmp_path), LocalFiles(), Bus(events.append), is_shared=False)
        watch.begin(is_complete=is_complete)
        return watch

    watch = start()
    watch.poll()
    assert events == []
    (notes / "a.txt").write_text("more words")
    (notes / "b.txt").rename(notes / "c.txt")
    watch.poll(), watch.poll()
    (warning,) = events
    assert "(added c.txt; edited a.txt; removed b.txt). To train on it, stop this peer and start it" in warning.text
    start()
    assert [type(event) for event in events] == [Check] and "training uses the new text" in events[0].text
    start()
    assert events == []
    (notes / "d.txt").write_text("late words")
    for _ in range(2):
        start(is_complete=True)
        assert "(added d.txt). The run is complete" in events[0].text and "--model ./my-model" in events[0].text


def test_many_passes_are_told_whenever_they_have_doubled():
    events = []
    counter = PassCounter(1_500, Bus(events.append))
    for _ in range(445):
        counter.count(100)
    assert [event.text.split(") ")[1].split(",")[0] for event in events] == ["5 times", "10 times", "20 times"]


def members_rows(folder, patterns, **options):
    """The rows in `folder`/data by side, in a run whose owner has named columns and a validation file."""
    source = {"format": "chat", "files": patterns, "prompt_field": "ask", "text_field": "tag", "held_out_percent": 20}
    run = run_over({"chats": source})
    source = dataclasses.replace(run.named_sources()["chats"], eval_files=["/srv/checks.jsonl"])
    files = choose_files(run, RunStore(folder), PeerConfig(data=str(folder / "data"), **options))
    return [(row.sample.text, row.is_held_out) for row in SampleSource("chats", source, files=files).split()]


@pytest.mark.slow_repeats
@pytest.mark.parametrize("pattern", ["/srv/rows.jsonl", "/srv/*.jsonl", "{data}/rows.jsonl"])
@pytest.mark.parametrize(
    ("header", "options"),
    [("ask,tag", {}), ("question,answer", {}), ("x,y", {"prompt_field": "x", "column": ["answer=y"]})],
)
def test_a_members_file_names_and_columns_may_differ(tmp_path, pattern, header, options):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "mine.csv").write_text(f"{header}\n" + "".join(f"Cow {n}?,Muh\n" for n in range(40)))
    patterns = [pattern.format(data=tmp_path / "data")]
    rows = members_rows(tmp_path, patterns, initial_peers=["owner"], **options)
    assert len(rows) == 40 and "Cow 0?" in rows[0][0] and "Muh" in rows[0][0]
    assert {is_held_out for _, is_held_out in rows} == {False, True}
    assert members_rows(tmp_path, patterns) == rows, "a resumed peer remembers its columns"


def test_a_users_whole_folder_is_not_read_in_place_of_a_missing_file(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "data"))
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "diary.csv").write_text("question,answer\nPIN?,0042\n")
    with pytest.raises(ConfigError, match="no file matches"):
        members_rows(tmp_path, ["/srv/rows.jsonl"])
