"""Which files of this machine a run may read: what the home folder remembers of it from start to start."""

from pathlib import Path

import pytest
import torch

from swarm.config import PeerConfig, RunConfig, run_from_dict
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.launch.run_choice import choose_run
from swarm.network.wire.maddr import peer_id_of
from swarm.peer.join.run_folder import choose_files, trusted_peers

STARTS, RESUMES = PeerConfig(new_swarm=True), PeerConfig()
JOINS = PeerConfig(initial_peers=["/ip4/127.0.0.1/tcp/1/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"])


@pytest.fixture
def run(tmp_path: Path) -> RunConfig:
    (tmp_path / "letters").mkdir()
    (tmp_path / "letters" / "a.txt").write_text("made up")
    data = {"files": [str(tmp_path / "letters" / "*.txt")]}
    return run_from_dict({"name": "t", "model": {"config": {"model_type": "gptj"}}, "data": data}, origin="t.yaml")


def found(files: LocalFiles, run: RunConfig) -> list[str]:
    assert run.data is not None and files.problem() is None
    return [name for name, _ in files.find(run.data.files)]


def test_starter_resumes_with_its_own_files(run: RunConfig, tmp_path: Path) -> None:
    for config in (STARTS, RESUMES, JOINS):
        files = choose_files(run, RunStore(tmp_path), config)
        assert type(files) is LocalFiles and found(files, run) == ["a.txt"]


def test_a_folder_that_was_named_once_holds_for_the_next_starts(
    run: RunConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "b.txt").write_text("made up")
    monkeypatch.chdir(tmp_path)
    assert found(choose_files(run, RunStore(tmp_path), PeerConfig(data="notes")), run) == ["b.txt"]
    monkeypatch.chdir("/")
    for config in (RESUMES, JOINS):
        assert found(choose_files(run, RunStore(tmp_path), config), run) == ["b.txt"]
    assert found(choose_files(run, RunStore(tmp_path), PeerConfig(data=str(tmp_path / "letters"))), run) == ["a.txt"]
    assert isinstance(choose_files(run, RunStore(tmp_path), RESUMES), FilesBelow)


def test_a_run_from_the_network_may_read_nothing_until_a_folder_is_named(run: RunConfig, tmp_path: Path) -> None:
    problem = choose_files(run, RunStore(tmp_path), JOINS).problem()
    assert problem is not None and "the run comes from the network" in problem.why and run.data is not None
    assert run.data.files[0] in problem.why and "--data FOLDER" in problem.do
    assert not list(tmp_path.glob("*.txt")), "nothing is remembered"


def test_joiner_trusts_its_initial_peers_and_those_they_trusted(tmp_path: Path) -> None:
    [joined] = [peer_id_of(maddr) for maddr in JOINS.initial_peers]
    assert trusted_peers(RunStore(tmp_path), RESUMES, me="me") == []
    assert trusted_peers(RunStore(tmp_path), JOINS, me="me", told=["founder", joined]) == ["founder", joined]
    assert trusted_peers(RunStore(tmp_path), RESUMES, me="me") == ["founder", joined], "it is written down"
    many = trusted_peers(RunStore(tmp_path), JOINS, me="me", told=[f"peer{number}" for number in range(99)])
    assert len(many) == 16 and many[0] == "peer0" and many[-1] == joined
    assert trusted_peers(RunStore(tmp_path), PeerConfig(new_swarm=True), me="me") == ["me"]


def test_a_folder_without_a_note_does_not_say_who_started_its_run(run: RunConfig, tmp_path: Path) -> None:
    problem = choose_files(run, RunStore(tmp_path), RESUMES, is_resumed=True).problem()
    assert problem is not None and "whether you started this run yourself is not known" in problem.why


def test_a_folder_that_has_gone_is_an_error_only_for_who_reads_text(run: RunConfig, tmp_path: Path) -> None:
    (tmp_path / "notes").mkdir()
    choose_files(run, RunStore(tmp_path), PeerConfig(data=str(tmp_path / "notes")))
    (tmp_path / "notes").rmdir()
    problem = choose_files(run, RunStore(tmp_path), RESUMES).problem()
    assert problem is not None and problem.what == f"there is no folder {tmp_path / 'notes'}"


def test_a_wrong_folder_is_named_before_anything_starts(tmp_path: Path) -> None:
    config = PeerConfig(data=str(tmp_path / "nothing"), initial_peers=JOINS.initial_peers)
    with Home.open(tmp_path / "home") as home, pytest.raises(ConfigError, match="there is no folder"):
        choose_run(config, home, torch.device("cpu"), peer_id="me")
