"""The module names of earlier releases still work."""

import importlib
import subprocess
import sys

import pytest

from swarm._moved import NEW_NAMES


def test_an_old_name_gives_the_same_module_as_the_new_one():
    for old, new in NEW_NAMES.items():
        module = importlib.import_module(old)
        assert module is importlib.import_module(new) and module.__name__ == module.__spec__.name == new


def test_an_old_name_is_an_attribute_of_its_package():
    from swarm.train.life import participant

    from swarm import export

    assert (export.__name__, participant.__name__) == ("swarm.cli.export", "swarm.participant.participant")


def test_a_name_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("swarm.train.life.nothing")


def test_a_command_runs_under_its_old_name():
    done = subprocess.run([sys.executable, "-m", "swarm.chat", "--help"], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("usage: python -m swarm.chat ") and done.stderr == ""
