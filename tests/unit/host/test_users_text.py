"""Users' text stays text: it cannot steer a terminal, and is one word in a suggested command."""

import ast
import contextlib
import io
import json
import re
import shlex
import subprocess
import sys

import pytest
from tqdm import tqdm

from swarm.events import Warning
from swarm.host.environment import CHECKOUT
from swarm.host.output_filter import filter_standard_streams
from swarm.host.system import shell_word
from swarm.ui.log_file import LogFile

PRINTS = """
import sys
from swarm.host.program import CommandParser, guarded
guarded(lambda: print(sys.argv[1]))
CommandParser("chat", "").parse_args()
"""
TAKES_USERS_TEXT = re.compile(
    r"--(home|run|data|eval-data|base|model|compare|gguf|html|logdir|prepare|relay|\w+-field|column \w+)[ =]$"
)
QUOTES = re.compile(r"\b(shell_word|shell_command|shlex\.quote|shlex\.join)\(")


@pytest.mark.parametrize(
    "name, shown",
    [("a\x1b]0;title\x07", "a?]0;title?"), ("a\rb\x9b2J\u202e", "a?b?2J?"), ("\x1b[8mgr\u00fcn\tb", "gr\u00fcn\tb")],
)
def test_no_control_code_reaches_the_terminal(name, shown):
    done = subprocess.run([sys.executable, "-X", "utf8", "-c", PRINTS, name], capture_output=True, check=False)
    assert done.stdout.decode().splitlines() == [shown]
    assert shown in done.stderr.decode()


def test_progress_bars_and_json_pass_unchanged(monkeypatch):
    def output(stream):
        with tqdm(total=2, file=stream, bar_format="{n}"), tqdm(total=2, file=stream, bar_format="{n}") as inner:
            inner.refresh()
        stream.writelines([json.dumps("\x1b[0m\r\x7f\x9b\u202e")])
        return stream.getvalue()

    monkeypatch.setattr(sys, "stdout", io.StringIO())
    monkeypatch.setattr(sys, "__stdout__", sys.stdout)
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    filter_standard_streams()
    assert "\r" in (plain := output(io.StringIO())) and output(sys.stdout) == plain
    sys.stdout.writelines(["a\x1b[A\r"])
    assert sys.stdout.getvalue() == plain + "a?[A?"


@pytest.mark.parametrize("path", ["/my $(id) home", "it's; `x`", "~/my files/run.yaml"])
def test_path_is_one_word_for_the_shell(path):
    assert shlex.split(shell_word(path)) == [path]
    assert shell_word(path).startswith("~/") == path.startswith("~/")


def test_log_has_no_key_of_a_run(tmp_path):
    with contextlib.closing(LogFile(tmp_path)) as log:
        log.show(Warning(f"cannot reach /ip4/192.0.2.1/tcp/1/key/{'ab' * 16}/p2p/ID"))
    assert "/ip4/192.0.2.1/tcp/1/p2p/ID" in (tmp_path / "peer.log").read_text()


@pytest.mark.slow
def test_suggested_commands_quote_paths_and_names():
    unquoted = []
    for file in CHECKOUT.glob("swarm/**/*.py"):
        source = file.read_text(encoding="utf-8")
        if not re.search(r"--[\w-]+(?: \w+)?[ =]\{", source):
            continue
        nodes = list(ast.walk(ast.parse(source)))
        assignments = (node for node in nodes if isinstance(node, ast.Assign))
        quoted = {ast.unparse(one.targets[0]) for one in assignments if QUOTES.search(ast.unparse(one.value))}
        for text in (node for node in nodes if isinstance(node, ast.JoinedStr)):
            for before, field in zip(text.values, text.values[1:], strict=False):
                if isinstance(before, ast.Constant) and TAKES_USERS_TEXT.search(before.value):
                    value = ast.unparse(field.value)
                    if not QUOTES.search(value) and value not in quoted:
                        unquoted.append(f"{file.name}:{field.lineno}: {value}")
    assert not unquoted
