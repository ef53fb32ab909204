"""A folder is read without credentials, ignored files, dependencies and outside links, and says what it left out."""

from pathlib import Path

import pytest

from swarm.config import SourceConfig, canonical_json, run_from_dict
from swarm.data.files import local_files
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.sources.shards import find_shards
from swarm.data.stream.readable_samples import format_files
from swarm.errors import ConfigError

KEY = "-----BEGIN OPENSSH PRIVATE" + " KEY-----\nmade up\n"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())


def names(pattern, files=None, **options):
    return [name for name, _ in (files or LocalFiles()).find([pattern], **options)]


def below(folder, pattern, **options):
    run = run_from_dict(
        {"name": "t", "model": {"config": {"model_type": "gptj"}}, "data": {"files": [pattern]}}, origin="t.yaml"
    )
    return FilesBelow(run, Path(folder), **options)


def test_a_project_is_read_without_what_is_private_and_says_so():
    write(
        {
            "p/src/app.py": "a",
            "p/deploy/id_rsa": "a",
            "p/prod.env": "a",
            "p/todo.md": "a",
            "p/.gitignore": "todo.md\n",
            "p/node_modules/pad/index.js": "a",
            "p/py311/pyvenv.cfg": "a",
            "p/yarn.lock": "a",
            "diary.txt": "a",
        }
    )
    Path("p/link.txt").symlink_to("../diary.txt")
    told = []
    assert [shard.name for shard in find_shards(SourceConfig(files=["p"]), warn=told.append)] == ["src/app.py"]
    assert told == [
        "left out keys or credentials: deploy/id_rsa, prod.env; named in .gitignore: todo.md; dependencies or lock "
        "files: node_modules/, py311/, yarn.lock; links that lead outside the folder: link.txt; to read them, use "
        "--all-files, or all_files: true in the run config"
    ]
    assert len(names("p", all_files=True)) == 8
    assert names("p/**/*.*") == names("p/*/*") == ["src/app.py"]
    assert names("p/prod.env") == ["prod.env"], "a file that is named is read"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("server.PEM", "a"),
        ("secrets.yaml", "a"),
        ("aws_credentials", "a"),
        ("Chrome Passwords.csv", "a"),
        ("secrets/db.txt", "a"),
        ("backup.bak", KEY),
        ("windows.ini", KEY.encode("utf-16")),
        ("train.py", f"login('hf_{'aB' * 17}')"),
        ("notes.yaml", f"key: sk-proj-{'a1' * 40}"),
        ("a.cfg", "AKIA" + "Q7" * 8),
    ],
)
def test_credentials_are_found_by_name_or_content(name, content):
    write({f"p/{name}": content, "p/story.txt": "a"})
    assert names("p") == ["story.txt"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("the-secret.txt", "a"),
        ("secrets.py", "a"),
        ("tokenizer.json", "a"),
        ("keys.md", "a"),
        ("user.json", "a"),
        ("vendor/list.txt", "a"),
        ("aws.md", "AKIAIOSFODNN7EXAMPLE"),
        ("hub.md", "hf_" + "x" * 34),
    ],
)
def test_ordinary_files_with_similar_names_or_placeholders_are_read(name, content):
    write({f"p/{name}": content})
    assert names("p") == [name]


def test_gitignore_is_applied_as_git_does():
    write(dict.fromkeys(["p/a.log", "p/keep.log", "p/top.txt", "p/sub/top.txt", "p/sub/b.log", "p/out/keep.log"], "a"))
    write({"p/.gitignore": "\ufeff*.log\r\n!\r\n!keep.log\r\n/top.txt\r\nout/\r\n", "p/sub/.gitignore": "!b.log\n"})
    assert names("p") == ["keep.log", "sub/b.log", "sub/top.txt"]


def test_parent_folders_of_a_repository_count_unless_they_ignore_the_chosen_folder():
    write(dict.fromkeys(["r/.git/HEAD", "r/src/a.py", "r/src/local.py", "r/data/a.txt", "r/rows/a.jsonl"], "a"))
    write({"r/.gitignore": "local.py\ndata/*\n*.jsonl\n", ".gitignore": "*.py\n"})
    for files_in in (lambda folder: LocalFiles(), lambda folder: below(folder, folder)):
        found = [names(folder, files_in(folder)) for folder in ("r/src", "r/data", "r/rows")]
        assert found == [["a.py"], ["a.txt"], ["a.jsonl"]]


def test_a_link_does_not_bring_in_an_excluded_file():
    write({"p/a.txt": "a", "p/.env": "a", "p/private/b.txt": "a", "p/.gitignore": "private\n", ".ssh/config": "a"})
    Path("p/settings.txt").symlink_to(".env")
    Path("p/b.txt").symlink_to("private/b.txt")
    assert names("p") == ["a.txt"]
    Path("links").mkdir()
    Path("links/a.txt").symlink_to("../p/a.txt")
    Path("links/b.txt").symlink_to("../.ssh/config")
    assert names("links") == ["a.txt"], "a folder of nothing but links is read, except for credentials"


@pytest.mark.parametrize("pattern", ["p/prod.env", "p/*.env", "p/.ssh/*", "p/private/*.txt", "p/private/b.txt"])
def test_a_run_from_the_network_cannot_ask_for_excluded_files(pattern):
    write({"p/prod.env": "a", "p/.ssh/config": "a", "p/private/b.txt": "a", "p/.gitignore": "private\n"})
    with pytest.raises(ConfigError, match="is left out") as caught:
        names(pattern, below("p", pattern), all_files=True)
    assert "--data" in caught.value.do
    assert len(names(pattern, below("p", pattern, all_files=True))) == 1


def test_too_many_files_are_refused(monkeypatch):
    monkeypatch.setattr(local_files, "MAX_FILES", 2)
    write(dict.fromkeys(["p/a", "p/b", "p/c"], "a"))
    for files in (LocalFiles(), below("p", "p")):
        with pytest.raises(ConfigError, match="more than 2 files"):
            names("p", files)


def test_the_files_that_are_read_are_listed_as_plain_text():
    write({"p/a\x1b[2J.txt": "abc", "p/sub/b.txt": "a", "p/id_rsa": "a"})
    files = LocalFiles()
    files.find(["p"])
    assert [line.split() for line in format_files(files.found())] == [["3", "B", "a?[2J.txt"], ["1", "B", "sub/b.txt"]]


def test_all_files_key_reads_everything_and_keeps_other_run_ids():
    write({"p/a.txt": "a", "p/yarn.lock": "a"})
    assert len(find_shards(SourceConfig(files=["p"], all_files=True))) == 2
    for all_files in (False, True):
        data = {"files": ["p"], "all_files": all_files}
        run = run_from_dict({"name": "t", "model": {"config": {"model_type": "gptj"}}, "data": data}, origin="t.yaml")
        assert (b"all_files" in canonical_json(run)) == all_files


def test_a_long_list_shows_the_largest_files_unless_all_are_asked_for(tmp_path):
    sizes = {tmp_path / f"{number}.txt": number for number in range(79)}
    *listed, rest = format_files(sizes)
    assert [line.split()[-1] for line in listed] == [f"{number}.txt" for number in range(64, 79)] and "64 more" in rest
    assert len(list(format_files(sizes, lists_all=True))) == 79
