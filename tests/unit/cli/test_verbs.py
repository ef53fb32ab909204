"""`swarm start` and `swarm join` mean the same as options of `swarm peer`, and text is shared only after a yes."""

import io
import os
import shlex

import pytest

from swarm.cli.start import start_config
from swarm.errors import ConfigError
from swarm.launch.chosen_text import choose_text
from swarm.launch.run_files import add_run_file, options_of
from swarm.peer.options.peer_options import EXAMPLE_PEER, parse_peer_config
from tests.join_support import join_config

ADDRESS = f"/ip4/127.0.0.1/tcp/1{EXAMPLE_PEER}"
NEW = "--new-swarm --model a/b --data notes.txt"


@pytest.fixture(autouse=True)
def workplace(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("SWARM_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes.txt").write_text("Some text.")


@pytest.fixture
def types(monkeypatch, capsys):
    def answer(text):
        monkeypatch.setattr("sys.stdin", io.StringIO(text))
        monkeypatch.setattr("sys.stdin.isatty", lambda: True)
        monkeypatch.setattr("sys.stderr.isatty", lambda: True)

    return answer


def peer(line):
    return parse_peer_config(shlex.split(line), {})


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("a/b notes.txt", f"{NEW} --lora --private"),
        ("a/b notes.txt --full --open", NEW),
        ("--home h", "--home h"),
        ("--lr 1e-4 a/b --check --set bits=2 notes.txt", f"{NEW} --lora --private --lr 1e-4 --check --set bits=2"),
        ("--model a/b --data=notes.txt --share-text", f"{NEW} --lora --private --share-text"),
    ],
)
def test_start_is_a_private_lora_run(typed, meant):
    assert start_config(shlex.split(typed)) == peer(meant)


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("a/b", "needs one model and one file"),
        ("a/b x.txt y.txt", "name their folder"),
        ("a/b none", "no file or"),
        ("a/b notes.txt --full --lora", "cannot be used together"),
        ("a/b notes.txt --full --rank 8", "trains all weights"),
        ("a/b notes.txt --max-steps 9", "--set train.total_tokens="),
        ("a/b notes.txt --what", "see swarm start --help"),
    ],
)
def test_mistakes_in_a_start(typed, message):
    with pytest.raises(ConfigError, match=message):
        start_config(shlex.split(typed))


@pytest.mark.parametrize(("answer", "is_shared"), [("y\n", True), ("what?\nYes\n", True), ("\n", False), ("", False)])
def test_text_is_shared_only_after_a_yes(types, capsys, answer, is_shared):
    types(answer)
    assert start_config(["a/b", "notes.txt"]).share_text == is_shared
    assert "Share it with the friends you invite? [y/N]" in capsys.readouterr().err


@pytest.mark.parametrize(("answer", "fields"), [("\n", ("text", "category")), ("n\n", (None, "text"))])
def test_a_label_column_is_asked_about_once(types, tmp_path, capsys, answer, fields):
    (tmp_path / "bank.csv").write_text("id,text,category\n1,Where is my card?,card_arrival\n")
    words, text = ["a/b", "bank.csv", "--share-text", "--home", str(tmp_path)], choose_text("bank.csv")
    assert start_config(words).prompt_field is None, "a script is not asked"
    types(answer)
    config = start_config(words)
    assert (config.prompt_field, config.text_field) == fields
    add_run_file(tmp_path, text.name, str, options_of(config, text), text)
    assert start_config(words) == config and capsys.readouterr().err.count("Learn to answer") == 1


@pytest.mark.parametrize(
    ("table", "options"),
    [
        ("text,id,dump,url,language\nA page.,1,CRAWL-07,u,en", []),
        ("text,pile_set_name\nA page.,Books", []),
        ("text,a,b,c,d\nA page.,1,2,3,4", []),
        ("text,category\n" + "A page. " * 100 + ",news", []),
        ("text,label\nA page.,1", ["--from-scratch"]),
    ],
)
def test_metadata_of_a_corpus_is_not_offered_as_an_answer(types, tmp_path, table, options):
    (tmp_path / "web.csv").write_text(table)
    types("\n")
    assert start_config(["a/b", "web.csv", "--share-text", *options]).prompt_field is None


def test_a_run_on_a_column_that_is_no_longer_offered_resumes(tmp_path):
    (tmp_path / "web.csv").write_text("text,language\nA page.,en")
    words = ["a/b", "web.csv", "--share-text", "--home", str(tmp_path)]
    text = choose_text("web.csv")
    agreed = start_config([*words, "--prompt-field", "text", "--text-field", "language"])
    add_run_file(tmp_path, text.name, str, options_of(agreed, text), text)
    assert start_config(words) == agreed


def test_the_option_overrides_the_environment(monkeypatch):
    monkeypatch.setenv("SWARM_SHARE_TEXT", "true")
    assert not start_config(["a/b", "notes.txt", "--no-share-text"]).share_text


def test_a_yes_holds_for_its_run_only(types, tmp_path):
    config, text = start_config(["a/b", "notes.txt", "--share-text"]), choose_text("notes.txt")
    (tmp_path / ".swarm").mkdir()
    add_run_file(tmp_path / ".swarm", text.name, str, options_of(config, text), text)
    types("")
    assert start_config(["a/b", "notes.txt"]).share_text and start_config(["a/b", "notes.txt", "--new-data"]).share_text
    assert not start_config(["a/b", "notes.txt", "--rank", "4"]).share_text
    (tmp_path / "notes.txt").write_text("Some secret text.")
    assert not start_config(["a/b", "notes.txt", "--new-data"]).share_text


def test_a_yes_does_not_cover_changed_validation_data(types, tmp_path):
    (tmp_path / "valid.txt").write_text("Other text.")
    words = ["a/b", "notes.txt", "--eval-data", "valid.txt", "--home", str(tmp_path)]
    text = choose_text("notes.txt")
    add_run_file(tmp_path, text.name, str, options_of(start_config([*words, "--share-text"]), text), text)
    (tmp_path / "valid.txt").write_text("Other secret text.")
    types("")
    assert not start_config([*words, "--new-data"]).share_text


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "typed",
    [
        f"--initial-peers {ADDRESS} --ticket abc",
        f"{ADDRESS} --ticket abc",
        f"\u2014initial-peers {ADDRESS} --ticket abc",
        f"'swarm join --initial-peers {ADDRESS} --ticket abc'",
        f"swarm join --initial-peers {ADDRESS} --ticket abc",
        f"python -m swarm.peer --initial-peers {ADDRESS} --ticket abc",
    ],
)
def test_join_reads_every_form_of_an_invitation(typed):
    assert join_config(shlex.split(f"{typed} --home h")) == peer(f"--initial-peers {ADDRESS} --ticket abc --home h")


def test_a_quoted_invitation_cannot_choose_files():
    with pytest.raises(ConfigError, match="the line has the option --data"):
        join_config([f"swarm join --initial-peers {ADDRESS} --data /"])
    with pytest.raises(ConfigError, match="not a join command"):
        join_config(["ada"])
