"""A command that is typed while a peer starts acts on that peer's run."""

import contextlib
import dataclasses

import pytest

from swarm.cli import invite, remove, run
from swarm.cli.support import current_run
from swarm.events import Bus, Check
from swarm.home.control_socket import ControlSocket, NotRunning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.network.wire.keys import Keypair
from swarm.ui.dashboard import Dashboard
from swarm.ui.journal import Journal
from tests.unit.inference.support import make_weights

STARTING = Dashboard().document() | {"pause": ""}


@pytest.fixture
def previous(tmp_path):
    return make_weights(tmp_path).run


@pytest.fixture
def home(tmp_path, previous):
    with Home.open(tmp_path / "home") as home:
        save_run(previous, home)
        home.remember_join_maddrs([f"/ip4/127.0.0.1/tcp/1111/p2p/{Keypair(home.key_bytes()).peer_id}"])
        yield home


def test_an_invitation_waits_for_the_starting_run_and_names_it(home, previous, capsys):
    new = dataclasses.replace(previous, name="second")

    def start():
        yield STARTING
        save_run(new, home)
        home.remember_join_maddrs([home.join_maddrs[0].replace("/1111/", "/2222/")])
        while True:
            yield STARTING | {"run_id": new.run_id}

    statuses = start()
    with contextlib.closing(ControlSocket(home.path, lambda request: next(statuses))):
        assert invite.main(["bob", "--home", str(home.path)]) == 0
    out, err = capsys.readouterr()
    assert "/2222/" in out and new.run_id in err and previous.run_id not in err
    assert "gptj" in err and "text.txt" in err


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("command", "words"), [(invite, []), (invite, ["--group"]), (run, ["stop"]), (remove, ["bo"])])
def test_a_failed_start_does_not_lead_to_the_previous_run(home, monkeypatch, capsys, command, words):
    statuses = [STARTING]

    def ask(*_):
        if not statuses:
            raise NotRunning("no peer")
        return statuses.pop()

    monkeypatch.setattr(current_run, "ask_peer", ask)
    assert command.main([*words, "--home", str(home.path)]) == 1
    out, err = capsys.readouterr()
    assert not out and "ended before its run started" in err


def test_an_invitation_says_what_and_how_large_on_one_screen(home, previous, capsys, monkeypatch):
    with contextlib.closing(Journal(RunStore(home.run_folder(previous.run_id)), bus=Bus(print))) as journal:
        journal(Check("memory", "the whole model: it fits; needs 3.6 GB\nweights 1 GB", 0.0))
    home.remembered_name("Ada")
    (home.run_folder(previous.run_id) / "parameters.txt").write_text("124000000")
    status = {"progress": {"seconds_left": 7 * 86400}}
    monkeypatch.setattr("swarm.peer.invitations.inviting.status_in_run", lambda *_: status)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert invite.main(["bob", "--home", str(home.path)]) == 0
    text = "".join(capsys.readouterr())
    expected = "(gptj, 124M parameters) on text.txt. My peer, Ada, needs 3.6 GB of memory. Time left: 7 days."
    assert expected in " ".join(text.split())
    assert "my-swarm/scripts/install.ps1\n" in text
    assert sum(1 + len(line) // 81 for line in text.splitlines()) < 24


def test_a_peer_that_is_paused_before_its_start_is_not_waited_for(home, previous, capsys):
    with contextlib.closing(ControlSocket(home.path, lambda request: STARTING | {"pause": "until 22:00"})):
        assert invite.main(["--home", str(home.path)]) == 1 and "--run-id" in capsys.readouterr().err
        assert invite.main(["--home", str(home.path), "--run-id", previous.run_id]) == 0
