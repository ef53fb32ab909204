"""The core works without each of its features. Each test removes a feature's folder and its line in features.py."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import swarm
from swarm.cli import run as run_command
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.host import own_process
from swarm.peer.invitations.invitation import invite_line
from swarm.peer.options.verbs import line_arguments
from swarm.peer.result.result_file import load_result
from swarm.store.models import Wanted, newest_model
from tests.swarm.support import QUICK, Swarm, write_run
from tests.test_architecture import CORE, FEATURES, TOOLS

PACKAGE = Path(swarm.__file__).parent
WAIT_S = 120.0

NOTE_PROCESS = """
import os
open(os.path.join({folder!r}, f"used-by-{{os.getpid()}}"), "w").close()
"""

IMPORT_ALL = """
import importlib, pathlib, sys
from swarm.features import run_callbacks

for part in sys.argv[1:]:
    for path in [*pathlib.Path("swarm", part).rglob("*.py")] or [pathlib.Path("swarm", part)]:
        if path.stem not in ("__main__", "windows_api"):
            importlib.import_module(".".join(path.with_suffix("").parts).removesuffix(".__init__"))
print(run_callbacks())
"""


def package_without(features, folder):
    """Link the package into `folder` without these features. Each process that uses it leaves a file with its id."""
    package = folder / "swarm"
    package.mkdir(parents=True)
    for path in PACKAGE.iterdir():
        if path.name not in (*features, "features.py", "__pycache__"):
            (package / path.name).symlink_to(path)
    calls = tuple(feature.title().replace("_", "") + "Callback(" for feature in features)
    lines = (PACKAGE / "features.py").read_text().splitlines(keepends=True)
    kept = [line for line in lines if not line.lstrip().startswith(calls)]
    assert len(kept) == len(lines) - len(features)
    (package / "features.py").write_text("".join(kept) + NOTE_PROCESS.format(folder=str(folder)))
    return folder


@pytest.mark.slow
def test_the_core_and_the_tools_import_without_any_feature(tmp_path):
    """No feature imports another, so this one process stands for five that each lack one."""
    folder = package_without(FEATURES, tmp_path)
    parts = [part for part in [*CORE, *TOOLS] if "." not in part]
    done = subprocess.run([sys.executable, "-c", IMPORT_ALL, *parts], capture_output=True, text=True, cwd=folder)
    assert done.stdout == "[]\n", done.stderr


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize("feature", FEATURES)
def test_two_peers_train_and_store_a_model_without_a_feature(tmp_path, monkeypatch, feature):
    folder = package_without([feature], tmp_path / "package")
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    monkeypatch.setattr(own_process, "CHECKOUT", folder)  # Otherwise the real package would come first.
    shares_text = feature != "shared_data"
    file = write_run(tmp_path, averaging=QUICK, access={"join": "invite"}, share_text=shares_text)
    with Swarm(tmp_path, forked=False) as peers:
        owner = peers.start_peer("--new-swarm", "--run", str(file))
        peers.wait_for(lambda: "ready" in owner.newest, timeout_s=WAIT_S, what="the owner")
        home = Home.open(owner.home, exclusive=False)
        run = saved_run(home)
        line = invite_line(home, run, until=time.time() + 3600).command
        friend = peers.start_peer(
            *line_arguments(line), *([] if shares_text else ["--data", str(tmp_path / "text.txt")])
        )
        peers.wait_for(lambda: owner.last("round", "contributors") == 2, timeout_s=WAIT_S, what="a round of both")
        assert run_command.main(["stop", "--home", str(owner.home)]) == 0
        peers.wait_for(lambda: not peers.running(), timeout_s=WAIT_S, what="the end of the run")
    for peer in owner, friend:
        assert peer.process.returncode == 0, peer.stderr
        assert (folder / f"used-by-{peer.process.pid}").exists()
    stores = [Home.open(peer.home, exclusive=False).run_store(run.run_id) for peer in (owner, friend)]
    result = load_result(stores[0], run)
    assert result.signature and result.tokens > 0
    for store in stores:
        assert [state.tip for state in newest_model(store, Wanted(run.fragments)).states] == result.final
