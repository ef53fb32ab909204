"""The command `swarm`: its table, what becomes of typos, completion in a shell, a quick --help."""

import os
import subprocess
import sys
from importlib.machinery import ModuleSpec

import pytest

from swarm import __main__, __version__
from swarm.__main__ import COMMANDS
from swarm.errors import SwarmError
from swarm.host.program import command_name, print_error, start_words

HEAVY = {"torch", "hivemind.p2p", "transformers", "datasets", "numpy", "pydantic"}


def started(monkeypatch, capsys, *words):
    """(exit code, what was printed)"""
    monkeypatch.setattr(sys, "argv", ["swarm", *words])
    monkeypatch.setattr(__main__, "start", lambda main, arguments: sys.exit(main(arguments)))  # without its signals
    with pytest.raises(SystemExit) as end:
        __main__.main()
    out, err = capsys.readouterr()
    return end.value.code or 0, out + err


def test_help_is_a_short_table(monkeypatch, capsys):
    code, text = started(monkeypatch, capsys, "--help")
    assert code == 0 and [line.split()[0] for line in text.splitlines()[2:7]] == [
        "start",
        "invite",
        "join",
        "serve",
        "export",
    ]
    assert set(COMMANDS) <= set(text.replace(",", " ").split())
    assert max(map(len, text.splitlines())) <= 80 and len(text.splitlines()) < 24
    assert started(monkeypatch, capsys) == (0, text)


def test_version_option_prints_the_package_version(monkeypatch, capsys):
    assert started(monkeypatch, capsys, "--version") == (0, f"swarm {__version__}\n")


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["moniter"], "did you mean monitor?"),
        (["train"], "did you mean start?"),
        (["start", "m", "d", "--rnak", "8"], "did you mean --rank?"),
        (["nonsense"], "swarm --help"),
        (["monitor", "--inital-peers", "x"], "did you mean --initial-peers?"),
        (["plan", "--run", "x", "--topolgy", "y"], "did you mean --topology?"),
        (["peer", "--inital-peers", "x"], "did you mean --initial-peers?"),
    ],
)
def test_a_typo_is_answered_with_what_was_meant(monkeypatch, capsys, words, hint):
    code, text = started(monkeypatch, capsys, *words)
    assert code == 2 and hint in text


ALL_HELP = """
import sys
from swarm.__main__ import COMMANDS, main
for command in COMMANDS:
    sys.argv = ["swarm", command, "--help"]
    try:
        main()
    except SystemExit as end:
        assert end.code == 0, command
print(*sys.modules, file=sys.stderr)
"""


@pytest.mark.slow
def test_the_help_of_each_command_fits_a_terminal_and_loads_nothing_heavy():
    done = subprocess.run(
        [sys.executable, "-c", ALL_HELP],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "COLUMNS": "80"},
    )
    assert done.returncode == 0, done.stderr
    assert all(f"usage: swarm {command} " in done.stdout for command in COMMANDS)
    assert [line for line in done.stdout.splitlines() if len(line) > 80] == []
    assert not HEAVY & set(done.stderr.split())


def test_usage_names_the_command_as_it_was_typed(monkeypatch):
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", ModuleSpec("swarm.peer.__main__", None))
    assert command_name("peer") == "python -m swarm.peer"
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)
    assert command_name("peer") == "swarm peer"


def test_libraries_do_not_warn_people_of_each_other():
    warn = "from swarm.host.program import quiet_libraries as q; q({}); import warnings; warnings.warn('old', {})"
    for verbose in (False, True):
        program = warn.format(verbose, "FutureWarning")
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0 and ("old" in done.stderr) == verbose


TOLD_TO_THE_HUB = """
import sys
from swarm.host.program import start

def main(arguments):
    assert not {"datasets", "huggingface_hub", "transformers"} & set(sys.modules)
    from huggingface_hub import constants
    print(constants.HF_HUB_DISABLE_TELEMETRY, os.environ["HF_UPDATE_DOWNLOAD_COUNTS"], os.environ[CONVERSION])
    return 0

start(main, [])
"""


@pytest.mark.slow
def test_libraries_report_nothing_to_the_hub_unless_somebody_wants_it():
    conversion = "DISABLE_SAFETENSORS_CONVERSION"
    program = f"import os; CONVERSION = {conversion!r}{TOLD_TO_THE_HUB}"
    names = {"HF_HUB_DISABLE_TELEMETRY", "HF_UPDATE_DOWNLOAD_COUNTS", conversion, "DISABLE_TELEMETRY", "DO_NOT_TRACK"}
    clean = {name: value for name, value in os.environ.items() if name not in names}
    for wanted, said in [({}, "True 0 1"), ({"HF_HUB_DISABLE_TELEMETRY": "0", conversion: "0"}, "False 0 0")]:
        done = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, env={**clean, **wanted}
        )
        assert done.stdout.strip() == said, done.stderr


def test_suggested_command_works_with_and_without_an_active_environment(monkeypatch, tmp_path):
    """In an active environment, in one that is not, and through a link, as pipx and uv make it."""
    own, links = tmp_path / "own venv" / "bin", tmp_path / "links"
    own.mkdir(parents=True)
    links.mkdir()
    (own / "swarm").write_text("#!/bin/sh\n")
    (own / "swarm").chmod(0o755)
    (links / "swarm").symlink_to(own / "swarm")
    monkeypatch.setattr(sys, "executable", str(own / "python"))
    for folder in (own, links):
        monkeypatch.setenv("PATH", str(folder))
        assert start_words("peer") == "swarm peer"
    monkeypatch.setenv("PATH", str(tmp_path))
    assert start_words("peer") == f"'{own}/swarm' peer"
    (own / "swarm").unlink()
    assert start_words("peer") == f"'{own}/python' -m swarm peer"


def test_a_terminal_wraps_an_error_between_words_and_keeps_it_one_line(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "12")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    print_error(SwarmError("check the network now"))
    assert capsys.readouterr().err == "check the   network now\n"


def test_bash_completes_commands_and_options(monkeypatch, capsys, tmp_path):
    pytest.importorskip("shtab")
    code, script = started(monkeypatch, capsys, "completion", "bash")
    assert code == 0
    (tmp_path / "completion").write_text(script)
    asked = (
        f"source {tmp_path}/completion; function=$(complete -p swarm | sed -E 's/.*-F ([^ ]+) .*/\\1/')\n"
        "COMP_WORDS=(swarm mon); COMP_CWORD=1; $function; echo ${COMPREPLY[@]}\n"
        "COMP_WORDS=(swarm export --init); COMP_CWORD=2; COMPREPLY=(); $function; echo ${COMPREPLY[@]}\n"
    )
    done = subprocess.run(["bash", "-c", asked], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["monitor", "--initial-peers"], done.stderr


@pytest.mark.slow
def test_program_starts_beside_a_folder_named_swarm(tmp_path):
    (tmp_path / "swarm").mkdir()
    done = subprocess.run([sys.executable, "-m", "swarm.peer", "--version"], cwd=tmp_path, capture_output=True)
    assert done.stdout.decode() == f"swarm {__version__}\n", done.stderr
