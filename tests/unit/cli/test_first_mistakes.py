"""A newcomer's mistakes get advice that works, without waiting for torch."""

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarm.cli import chat, command_module, start
from swarm.host.program import guarded, print_wrapped


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SWARM_HOME", str(tmp_path / "home"))
    for name in ("home", "my-model", "notes"):
        Path(name).mkdir()
    Path("my-model/config.json").write_text("{}")
    Path("letters.txt").write_text("Dear Ada")


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("start letters.txt some/model", "start some/model letters.txt"),
        ("start notes my-model", "the model comes first"),
        ("start some/model leters.txt", "did you mean letters.txt?"),
        ("start qwen3:0.6b letters.txt", "a name from Ollama"),
        ("start gpt-jt", "peer --new-swarm --run gpt-jt"),
        ("start mine.yaml", "peer --new-swarm --run mine.yaml"),
        ("run my-model", "swarm chat my-model"),
        ("run stpo", "did you mean stop?"),
        ("chat my-modle", "did you mean my-model?"),
        ("evaluate my-modle", "did you mean my-model?"),
        ("invite", "swarm start MODEL DATA"),
        ("status", "start a run first"),
        ("export out", "swarm start MODEL DATA"),
    ],
)
def test_a_mistake_gets_advice(typed, advice, capsys):
    command, *words = typed.split()
    with pytest.raises(SystemExit) as ended:
        sys.exit(command_module(command).main(words))
    assert ended.value.code and advice in capsys.readouterr().err


def test_a_missing_model_is_reported_before_torch_is_imported():
    code = (
        "import sys; from swarm.cli import chat, export; chat.main(['no']); export.main(['out']); print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "torch" not in done.stdout.split() and done.stderr.count("there is no") == 2


def test_chat_takes_a_question(monkeypatch):
    monkeypatch.setattr(chat, "run", lambda options: options.prompt)
    assert chat.main(["my-model", "--seed", "1", "Who are you?"]) == "Who are you?"


def test_a_closed_input_is_no_terminal(monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)
    monkeypatch.setattr(start, "launch", lambda config: int(config.share_text))
    assert start.main(["some/model", "letters.txt"]) == 0
    sys.stdin.close()


@pytest.mark.parametrize(
    ("encoding", "written"), [("ascii", b"???"), ("latin-1", b"\xe9??"), ("utf-8", "éש".encode() + b"\xff")]
)
def test_output_survives_any_locale(monkeypatch, encoding, written):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), encoding))
    guarded(lambda: print("éש\udcff", end="", flush=True))
    assert sys.stdout.buffer.getvalue() == written


def test_a_forbidden_folder_is_named_without_a_traceback(monkeypatch, capsys):
    def refuse(home, name):
        raise PermissionError(13, "Permission denied", str(home))

    monkeypatch.setattr(start, "list_run_files", refuse)
    assert start.main(["some/model", "letters.txt"]) == 1
    assert f"cannot access {os.environ['SWARM_HOME']}" in capsys.readouterr().err


def test_a_note_breaks_between_words(monkeypatch):
    monkeypatch.setenv("COLUMNS", "12")
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    print_wrapped("read 春天 tomorrow morning", terminal)
    assert terminal.getvalue() == "read 春天   tomorrow    morning\n"
