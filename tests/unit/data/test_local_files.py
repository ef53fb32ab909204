"""Which files of a machine a run may read: all that its owner has named, and of a stranger's run only what is below one
folder."""

from pathlib import Path
from typing import Any

import pytest

from swarm.config import RunConfig, run_from_dict
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError
from tests.unit.data.documents import load_documents

MODEL = {"config": {"model_type": "gptj"}}
DIARY = "Dear diary, my made-up PIN is 0042."


def run_of(*patterns: str, **source: Any) -> RunConfig:
    where = {"sources": {"one": {"files": list(patterns), **source}}} if source else {"data": {"files": list(patterns)}}
    return run_from_dict({"name": "t", "model": MODEL, **where}, origin="t.yaml")


def read(folder: Path | str | None, *patterns: str) -> list[str]:
    """Paths from the home folder on of all that a stranger's run with these patterns gets."""
    files = FilesBelow(run_of(*patterns), None if folder is None else Path(folder))
    found = [path for _, path in files.find(patterns)]
    return sorted(path.resolve().relative_to(Path.home()).as_posix() for path in found)


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home folder with made-up letters, in which the peer is started."""
    home = (tmp_path / "home").resolve()
    for name in ("notes/a.txt", "notes/old/b.txt", "notes-private/c.txt", "letters/d.txt", "Notes/e.txt", "f.txt"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(DIARY)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(home)
    return home


@pytest.mark.parametrize("pattern", [
    "~/**/*.txt", "/**/*.txt", "**/*.txt", "../**/*.txt", "~/../../**/*.txt", "/home/anna/letters/**/*.txt",
    "~/notes/**/*.txt", "notes/**/*.txt", "~/notes/../**/*.txt",
])  # fmt: skip
def test_a_pattern_counts_from_the_folder_and_never_leads_out_of_it(pattern: str) -> None:
    assert read("~/notes", pattern) == ["notes/a.txt", "notes/old/b.txt"]


@pytest.mark.parametrize(("patterns", "found"), [
    (["~/letters/*.txt"], ["letters/d.txt"]),
    (["letters/d.txt"], ["letters/d.txt"]),
    (["~/notes/*.txt", "~/letters/*.txt"], ["letters/d.txt", "notes/a.txt"]),
    (["/srv/notes/*.txt", "/srv/letters/*.txt"], ["letters/d.txt", "notes/a.txt"]),
    (["/srv/notes/*.txt", "/srv/f.txt"], ["f.txt", "notes/a.txt"]),
    (["~/NOTES/../Notes/*.txt"], ["Notes/e.txt"]),
])  # fmt: skip
def test_of_a_larger_folder_only_what_the_run_names_is_read(patterns: list[str], found: list[str]) -> None:
    assert read("~", *patterns) == found


def test_root_folder_reads_all_files_of_the_run() -> None:
    assert read("/", "~/letters/*.txt") == read("/", "letters/*.txt") == ["letters/d.txt"]


def test_links_that_lead_out_of_the_folder_do_not_count(home: Path) -> None:
    (home / "notes" / "all").symlink_to(home)
    (home / "notes" / "mine.txt").symlink_to(home / "letters" / "d.txt")
    (home / "notes" / "again.txt").symlink_to(home / "notes" / "a.txt")
    assert read("~/notes", "~/**/*.txt") == ["notes/a.txt", "notes/old/b.txt"]
    for pattern in ("~/notes/mine.txt", "~/notes/all/letters/*.txt", "~/notes/all/letters/d.txt"):
        with pytest.raises(ConfigError, match="no file matches") as caught:
            read("~/notes", pattern)
        assert "--data FOLDER" in caught.value.do


def test_links_in_a_circle_end_and_a_file_keeps_its_own_name(home: Path) -> None:
    (home / "notes" / "a-link").symlink_to(home / "notes" / "old")
    (home / "notes" / "old" / "up").symlink_to(home)
    (home / "notes" / "0.txt").symlink_to(home / "notes" / "a.txt")
    assert [name for name, _ in LocalFiles().find(["notes/**/*.txt"])] == ["a.txt", "old/b.txt"]
    found = LocalFiles().find(["notes/**/*.txt"], all_files=True)
    above = ["Notes/e.txt", "f.txt", "letters/d.txt", "notes-private/c.txt"]
    assert [name for name, _ in found] == ["a.txt", "old/b.txt", *(f"old/up/{name}" for name in above)]


def test_a_folder_is_the_files_in_it_and_below() -> None:
    (Path.home() / "notes" / ".hidden").mkdir()
    (Path.home() / "notes" / ".hidden" / "x.txt").write_text(DIARY)
    for pattern in ("notes", "~/notes/", "notes/**", "notes/**/*", "notes/**/**/*.txt"):
        assert [name for name, _ in LocalFiles().find([pattern])] == ["a.txt", "old/b.txt"]
    assert read("~/letters", "/home/anna/notes") == ["letters/d.txt"]


def test_a_link_to_a_blob_has_the_type_that_the_link_says(home: Path) -> None:
    """As the hub's cache keeps files."""
    (home / "blobs").mkdir()
    (home / "blobs" / "2c3d").write_text('{"text": "one"}')
    (home / "snapshot").mkdir()
    (home / "snapshot" / "train.jsonl").symlink_to(home / "blobs" / "2c3d")
    [shard] = find_shards(run_of("snapshot/*", streaming=True).sources["one"])
    assert [(sample.name, sample.text) for sample in shard.samples()] == [("train.jsonl#0", "one")]


def test_the_folder_may_be_a_link_itself(home: Path) -> None:
    (home / "shared").symlink_to(home / "notes")
    assert read("~/shared", "~/**/*.txt") == ["notes/a.txt", "notes/old/b.txt"]


def test_names_are_those_that_other_peers_give_the_same_files() -> None:
    theirs = LocalFiles().find(["~/notes/**/*.txt"])
    for folder in ("~/notes", "~", "/"):
        files = FilesBelow(run_of("~/notes/**/*.txt"), Path(folder))
        assert files.find(["~/notes/**/*.txt"]) == theirs
    assert [name for name, _ in theirs] == ["a.txt", "old/b.txt"]


def test_without_a_folder_nothing_is_read_and_the_owner_is_told_what_the_run_wants() -> None:
    with pytest.raises(ConfigError, match="which of yours it may read") as caught:
        read(None, "~/**/*.txt", "/srv/\x1b[2J*.txt")
    problem = caught.value
    assert "~/**/*.txt, /srv/?[2J*.txt" in problem.why and "comes from the network" in problem.why
    assert all(way in problem.do for way in ("--data FOLDER", "--fragments A:B", "--role rendezvous"))


def test_missing_folder_is_named(home: Path) -> None:
    with pytest.raises(ConfigError, match=f"there is no folder {home / 'nothing'}"):
        read("~/nothing", "~/**/*.txt")


def test_a_file_of_ones_own_may_have_another_name(home: Path) -> None:
    """Somebody has started a run with --data letters.txt."""
    (home / "notes" / "b.md").write_text("b")
    assert read("~/notes", "~/letters.txt") == ["notes/a.txt"], "those with this ending, not in folders below"
    (home / "notes" / "c.txt").write_text("c")
    assert read("~/notes/c.txt", "~/letters.txt") == read("~/notes/c.txt", "~/**/*.txt") == ["notes/c.txt"]
    (home / "notes" / "letters.txt").write_text("c")
    assert read("~/notes", "~/letters.txt") == ["notes/letters.txt"]
    assert read("~/notes/c.txt", "~/letters.md") == read("~/notes/c.txt", "~/notes/a.txt") == ["notes/c.txt"]
    with pytest.raises(ConfigError, match="no file matches"):
        read("~/notes/c.txt", "~/letters.md", "~/more.md")


def test_a_run_that_reads_no_files_needs_no_folder() -> None:
    for data in ({"stdlib": True}, {"hub": "a/b"}):
        run = run_from_dict({"name": "t", "model": MODEL, "data": data}, origin="t.yaml")
        assert FilesBelow(run, None).problem() is None
    inside = run_of("data/*.parquet", hub="a/b")
    assert FilesBelow(inside, None).problem() is None, "with `hub` they are files of the data set"


def test_the_summary_says_how_many_files_are_read_and_where() -> None:
    files = FilesBelow(run_of("~/**/*.txt"), Path("~/notes"))
    assert files.summary() == ""
    train, held_out = load_documents(run_of("~/**/*.txt").data, files=files)
    assert {*train["text"], *held_out["text"]} <= {DIARY, DIARY[:-1], DIARY[-1]}
    assert files.summary() == "2 files in ~/notes, 70 B"
    one = LocalFiles()
    one.find(["f.txt"])
    assert one.summary() == "1 file in ~, 35 B"


def test_the_folder_of_a_set_of_tasks_is_the_named_one_or_below_it(home: Path) -> None:
    task = '{"Definition": ["Say it."], "Instances": [{"id": "1", "input": "a", "output": ["b"]}]}'
    for name in ("ni-2.8/tasks/task1_a.json", "secret/task2_b.json"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(task)
    (home / "ni-2.8" / "tasks" / "task2_b.json").symlink_to(home / "secret" / "task2_b.json")
    run = run_of("/data/ni-2.8", format="natural-instructions")
    files = FilesBelow(run, home / "ni-2.8")
    assert [shard.name for shard in find_shards(run.sources["one"], files=files)] == ["task1_a"]
    assert files.summary() == f"1 file in ~/ni-2.8/tasks, {len(task)} B"
    (home / "notes" / "ni").symlink_to(home / "ni-2.8")
    linked = run_of("~/notes/ni", format="natural-instructions")
    with pytest.raises(ConfigError, match="no file matches"):
        find_shards(linked.sources["one"], files=FilesBelow(linked, home / "notes"))


@pytest.mark.parametrize("source", [
    {"hub": "text", "files": ["letters/*.txt"]}, {"hub": "letters"}, {"hub": "/home"},
    {"hub": "a/b", "files": ["/home/**/*.txt"]}, {"hub": "a/b", "files": ["file:///home/x.txt"]},
    {"hub": "a/b", "files": ["zip://*.txt::letters.zip"]},
])  # fmt: skip
def test_a_data_set_of_the_hub_leads_nowhere_else(source: dict[str, Any]) -> None:
    run = run_from_dict({"name": "t", "model": MODEL, "sources": {"one": source}}, origin="t.yaml")
    with pytest.raises(ConfigError, match="is not on the hub"):
        find_shards(run.sources["one"], files=FilesBelow(run, Path("~/letters")))


def test_the_summary_counts_files_however_their_paths_are_written() -> None:
    files = LocalFiles()
    files.find(["~/notes/a.txt"])
    files.count([Path("notes/a.txt"), Path("notes/old/b.txt")])
    assert files.summary().startswith("2 files in ~/notes,")
