"""A start lists and reads a folder once, and later looks see its changes."""

import json
import os
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from swarm.cli import start
from swarm.config import SourceConfig
from swarm.data.files.listing import is_listing_once, listing_once
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.sources import kept_samples, row_reader
from swarm.data.sources.left_out import LeftOut
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError
from swarm.peer import process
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


def test_the_checks_of_a_start_share_a_listing_that_the_peer_does_not_get(source, tmp_path, monkeypatch):
    listed = counted(monkeypatch, os, "scandir")
    monkeypatch.setattr(process, "quiet_libraries", lambda verbose: None)
    monkeypatch.setattr(process, "show_preview", lambda config: int(is_listing_once()))
    assert start.main(["some/model", str(tmp_path), "--check", "--home", str(tmp_path / ".home")]) == 0
    assert listed[str(tmp_path / "x")] == 1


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
