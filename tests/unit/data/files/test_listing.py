"""A start lists and reads a folder once, and later looks see its changes."""

import bz2
import gzip
import json
import os
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from swarm.cli import start
from swarm.config import PeerConfig, SourceConfig
from swarm.data.files.corpus_text import read_text
from swarm.data.files.listing import is_listing_once, listing_once
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.files.ranged_file import SmallFile
from swarm.data.sources import kept_samples, row_reader
from swarm.data.sources import shards as shards_module
from swarm.data.sources.left_out import LeftOut
from swarm.data.sources.shards import find_shards
from swarm.data.stream.row_source import SampleSource
from swarm.errors import ConfigError
from swarm.events import Activity, Bus
from swarm.home.run_store import RunStore
from swarm.peer import peer, process
from swarm.peer.data.text_watch import TextWatch
from swarm.peer.supervision import restart
from tests.unit.data.task_sets import run_over

ROW = json.dumps({"id": "n1", "text": "A note."})


@pytest.fixture
def source(tmp_path):
    for name in ("a.jsonl", "x/b.jsonl", "x/y/z/c.jsonl", "x/id_rsa"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{ROW}\n" * 20)
    return SourceConfig(files=[str(tmp_path)])


def counted(monkeypatch, owner, name):
    """Counts the calls by their first argument."""
    counts, original = Counter(), getattr(owner, name)

    def count(first, *arguments, **options):
        counts[str(first)] += 1
        return original(first, *arguments, **options)

    monkeypatch.setattr(owner, name, count)
    return counts


def read(source):
    warnings = []
    return [sample for shard in find_shards(source, warn=warnings.append) for sample in shard.samples()], warnings


def test_a_start_lists_each_folder_and_opens_each_file_once(source, monkeypatch):
    expected = read(source)
    listed, opened = counted(monkeypatch, os, "scandir"), counted(monkeypatch, Path, "open")
    searched = counted(monkeypatch, row_reader, "find_columns")
    with listing_once():
        assert read(source) == read(replace(source, held_out_percent=9.0)) == expected
    assert [*listed.values()] == [1] * 4 and [*opened.values()] == [1] * 3 and searched.total() == 1
    assert len(expected[0]) == 60 and "id_rsa" in expected[1][0]


@pytest.fixture
def names_at_start(source, tmp_path, monkeypatch):
    """Runs `swarm start` until it would write its run file, and returns the names of the files that it then has."""
    names = []

    def record(config, home, emit):
        names.extend(shard.name for shard in find_shards(source))
        raise ConfigError("enough")

    def run():
        start.main(["some/model", str(tmp_path), "--home", str(tmp_path / ".home"), "--mdns", "off", "--ui", "json"])
        return names

    monkeypatch.setattr(process, "quiet_libraries", lambda verbose: None)
    monkeypatch.setattr(peer.Stop, "install", lambda stop: None)
    monkeypatch.setattr(peer, "load_libraries", lambda: None)
    monkeypatch.setattr(peer, "write_run_file", record)
    return run


def test_the_checks_and_the_peer_share_one_listing(names_at_start, tmp_path, monkeypatch):
    listed = counted(monkeypatch, os, "scandir")
    assert len(names_at_start()) == 3 and listed[str(tmp_path / "x")] == 1


def test_the_listing_ends_with_the_join(names_at_start, monkeypatch):
    is_listing = []
    monkeypatch.setattr(peer.PeerViews, "show_error", lambda views, error: is_listing.append(is_listing_once()))
    assert names_at_start() and is_listing == [False]


def test_a_file_that_is_removed_during_a_question_is_not_trained_on(names_at_start, tmp_path, monkeypatch):
    for stream in ("stdin", "stderr"):
        monkeypatch.setattr(sys, stream, mock.Mock(isatty=lambda: True))
    monkeypatch.setattr(start, "confirm", lambda question, default: (tmp_path / "a.jsonl").unlink() or True)
    assert names_at_start() == ["x/b.jsonl", "x/y/z/c.jsonl"]


def test_a_file_that_is_added_during_a_pause_is_trained_on(names_at_start, tmp_path, monkeypatch):
    obstacles = [None, Activity("waiting", "for a network")]

    def obstacle(_):
        (tmp_path / "new.txt").write_text("A further note.")
        return obstacles.pop()

    monkeypatch.setattr(peer, "POLL_S", 0)
    monkeypatch.setattr(peer.Peer, "_obstacle", obstacle)
    assert "new.txt" in names_at_start()


def test_a_restarted_peer_gets_no_old_listing(monkeypatch):
    is_listing, codes = [], [0, restart.PAUSED << 8]
    monkeypatch.setattr(restart, "_fork", lambda *arguments: is_listing.append(is_listing_once()))
    monkeypatch.setattr(restart, "on_stop_signals", lambda handler: None)
    monkeypatch.setattr(restart.signal, "signal", lambda number, handler: None)
    monkeypatch.setattr(os, "waitpid", lambda pid, options: (pid, codes.pop()))
    with listing_once():
        restart.supervise(PeerConfig(), process.run_and_report)
    assert is_listing == [True, False]


def test_a_file_that_is_edited_after_the_listing_is_reported_and_its_cache_is_not_used_again(source, tmp_path):
    run, files, events = run_over({"notes": {"files": source.files}}), LocalFiles(), []
    bus = Bus()
    bus.listen(events.append)
    watch = TextWatch(run, RunStore.of(tmp_path / ".home", run.run_id), files, bus, is_shared=False)

    def cache_path():
        return SampleSource("notes", source, files=files).text_cache(tmp_path / ".cache").path(".tokens")

    with listing_once():
        files.find(source.files)
        (tmp_path / "a.jsonl").write_text(json.dumps({"id": "n2", "text": "Another note."}))
        assert read(source)[0][0].text == "Another note."
        before = cache_path()
        watch.begin(is_complete=False)
    watch.poll()
    assert "edited a.jsonl" in events[-1].text and cache_path() != before


def test_the_files_of_a_start_are_described_once(source, monkeypatch):
    stamped = counted(monkeypatch, shards_module, "stamp_of")
    with listing_once():
        find_shards(source)
        find_shards(replace(source, held_out_percent=9.0))
    assert [*stamped.values()] == [1] * 3


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"One.\r\n<|endoftext|>\r\nTwo.",
        b"One.\n</s>\nTwo.",
        b" = A = \nOne.\r = B = \rTwo, and 1 = 1 < 2.",
        b"\xef\xbb\xbfWith a mark.",
        "In UTF-16.".encode("utf-16"),
        gzip.compress(b"Packed, whatever its name.", mtime=0),
        bz2.compress(b"Packed too."),
        b"version https://git-lfs.github.com/spec/v1\n",
        b"A picture\0\0\0\0",
        b"A good line, which is long.\nA bad \xff one.\n",
    ],
)
def test_a_small_file_gives_the_same_documents_as_its_stream(tmp_path, content):
    path = tmp_path / "a.txt"
    path.write_bytes(content)

    def documents(file):
        try:
            return list(read_text(file, "a.txt", "", lambda remark: None, ()))
        except ConfigError as error:
            return error.summary

    assert documents(SmallFile(path)) == documents(path)


def test_kept_samples_keep_their_warnings(source, tmp_path):
    (tmp_path / "a.jsonl").write_bytes(f"{ROW}\n".encode() * 20 + b"{\n")
    (tmp_path / "d.txt").write_bytes("Un caf\u00e9 tr\u00e8s chaud, s'il vous pla\u00eet.".encode("cp1252"))
    expected = read(source)
    with listing_once():
        assert read(source) == read(source) == expected
    assert len(expected[1]) == 4


def test_other_columns_and_a_glance_do_not_get_kept_samples(source):
    with listing_once():
        next(find_shards(source)[0].samples())
        assert len(read(source)[0]) == 60
        assert {sample.text for sample in read(replace(source, text_field="id"))[0]} == {"n1"}


def test_only_a_small_text_is_kept(source, monkeypatch):
    monkeypatch.setattr(kept_samples, "KEPT_BYTES", 60 * kept_samples.ITEM_BYTES)
    opened = counted(monkeypatch, Path, "open")
    with listing_once():
        assert read(source) == read(source)
    assert [count for name, count in opened.items() if name.endswith("jsonl")] == [1, 2, 2]


def test_changes_are_seen_after_the_start(source, tmp_path):
    with listing_once():
        before = find_shards(source)
        read(source)
    (tmp_path / "a.jsonl").write_text(f"{ROW}\n")
    (tmp_path / ".gitignore").write_text("x/y\n")
    first, _ = find_shards(source)
    assert first.stamp != before[0].stamp and len([*before[0].samples()]) == 1


def test_a_file_that_disappears_during_the_start_is_left_out(source, tmp_path):
    with listing_once():
        find_shards(source)
        (tmp_path / "a.jsonl").unlink()
        samples, warnings = read(source)
    assert len(samples) == 40 and any("a.jsonl" in warning for warning in warnings)


def test_a_listing_gives_a_run_from_the_network_no_more_files(source, tmp_path):
    run = run_over({"notes": {"files": source.files}})
    (tmp_path / "xx").mkdir()
    (tmp_path / "xx" / "private.txt").write_text("A diary.")
    (tmp_path / "x" / "link.txt").symlink_to(tmp_path / "xx" / "private.txt")
    with listing_once():
        assert len(LocalFiles().find(source.files, all_files=True)) == 5
        assert len(FilesBelow(run, tmp_path / "x", all_files=True).find(source.files, all_files=True)) == 3
        assert len(FilesBelow(run, tmp_path / "x" / "y").find(source.files, all_files=True)) == 1


def test_a_further_pass_checks_the_source_again_only_after_a_change(source, tmp_path, monkeypatch):
    shards = find_shards(source)
    checks = counted(monkeypatch, LeftOut, "_check_has_data")
    for shard in shards * 3:
        list(shard.samples())
    assert checks.total() == 1
    (tmp_path / "a.jsonl").write_text(f"{ROW}\n" + "{\n" * 20)
    for _ in range(2):
        with pytest.raises(ConfigError, match="rows are bad"):
            list(shards[0].samples())
