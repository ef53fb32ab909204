"""Commands in messages run as they are printed, also if swarm is not on the PATH."""

import io
import shlex
import subprocess

import pytest

from swarm.cli import COMMANDS, runs, status
from swarm.events import Activity, Check, Warning
from swarm.host.program import runnable, start_words
from swarm.ui.console import make_ui


@pytest.fixture(autouse=True)
def inactive_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("COLUMNS", "400")


def test_every_command_gets_its_path_once():
    for command in COMMANDS:
        for message in ("{}", "use {}.", "free it ({})", "see `{} --help`"):
            shown = runnable(message.format(f"swarm {command}"))
            assert shown == runnable(shown) == message.format(start_words(command))


@pytest.mark.parametrize(
    "text",
    [
        "ask them for a new one from swarm invite",
        "the swarm runs slowly",
        "cannot read my swarm plan.txt",
        "no swarm started",
        "python -m swarm peer --new-swarm --help",
    ],
)
def test_other_text_is_unchanged(text):
    assert runnable(text) == text


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("command", "before"), [(status, "first with "), (runs, "Start one with: ")])
def test_advice_runs(command, before, tmp_path, capsys):
    command.main(["--home", str(tmp_path)])
    words = shlex.split("".join(capsys.readouterr()).partition(before)[2].partition(" MODEL")[0])
    assert "swarm start" in subprocess.check_output([*words, "--help"], text=True, timeout=60)


@pytest.mark.parametrize("kind", ["plain", "live", "json"])
def test_only_views_for_people_show_the_path(kind):
    stream = io.StringIO()
    view = make_ui(kind, stream)
    view(Check("note", "see swarm group", 0.0))
    view(Warning("to end it: swarm run stop"))
    view(Activity("paused", "until swarm resume"))
    view.close(timeout_s=60)
    for command in ("group", "run", "resume"):
        assert (start_words(command) in stream.getvalue()) == (kind != "json")
