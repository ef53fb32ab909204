"""Each command keeps the options that the last release has documented.

An option leaves `options.json` only together with an upgrade step in the changelog.
"""

import contextlib
import json
import re
from pathlib import Path

import pytest

from swarm.cli import COMMANDS, command_module

DOCUMENTED = json.loads(Path(__file__).with_name("options.json").read_text())


def options_in(text):
    return set(re.findall(r"(?m)(?:^  |, )(--[a-z][a-z-]*)", text))


@pytest.mark.parametrize("command", DOCUMENTED)
def test_a_command_keeps_its_options(command, capsys):
    assert command in COMMANDS
    with contextlib.suppress(SystemExit):
        command_module(command).main(["--help"])
    assert set(DOCUMENTED[command].split()) <= options_in(capsys.readouterr().out)
