"""Which files of this machine a run may read: what the home folder remembers of it from start to start."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
import torch

from swarm.config import SPOKEN_FORMATS, AccessConfig, PeerConfig, RunConfig, load_run, run_from_dict
from swarm.config.gpt_jt import as_in_format_8, as_published
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.sources.hub_commits import Pin, with_commits
from swarm.errors import ConfigError
from swarm.host.home import Home
from swarm.host.presets import run_file
from swarm.host.saved_run import save_run
from swarm.host.store.run_store import RunStore
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import peer_id_of
from swarm.participant.entry import hub_revisions, run_choice
from swarm.participant.entry.run_choice import as_started_here, choose_run, complete_run, draft_run
from swarm.participant.entry.run_folder import choose_files, trusted_peers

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


def test_a_home_folder_of_the_first_release_does_not_say_who_started_its_run(run: RunConfig, tmp_path: Path) -> None:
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


STARTER = peer_id_of(JOINS.initial_peers[0])
PLAIN_FILE = "name: t\nmodel: {config: {model_type: gptj}}\ndata: {stdlib: true}\n"


def started(file: Path, home: Home) -> RunConfig:
    return as_started_here(load_run(file), home, file=file, peer_id=STARTER)


@pytest.mark.parametrize(
    ("line", "format"),
    [
        ("", SPOKEN_FORMATS[1]),
        ("averaging: {adaptive: true}", SPOKEN_FORMATS[1]),
        ("format: 3", 3),
        ("format: 2", 2),
        ("format: 1", 1),
    ],
)
def test_a_new_run_has_the_newest_format_and_an_owner_unless_its_file_names_an_older_one(
    tmp_path: Path, line: str, format: int
) -> None:
    (file := tmp_path / "run.yaml").write_text(PLAIN_FILE + line)
    with Home.open(tmp_path / "home") as home:
        new = started(file, home)
        assert new.format == format and new.access == (AccessConfig(STARTER) if format >= 3 else None)
        save_run(new, home)
        assert started(file, home) == new


@pytest.mark.parametrize("format", [1, *range(3, SPOKEN_FORMATS[1])])
def test_command_resumes_a_run_stored_by_a_release(tmp_path, format):
    (file := tmp_path / "run.yaml").write_text(PLAIN_FILE)
    stored = as_released(load_run(file), format)
    with Home.open(tmp_path / "home") as home:
        assert started(file, home).format == SPOKEN_FORMATS[1]
        save_run(stored, home)
        assert started(file, home) == stored


def as_released(run, format):
    access = AccessConfig(STARTER) if format >= 3 else None
    return dataclasses.replace(run, format=format, nonce="0" * 16 if format > 1 else "", access=access)


@pytest.mark.parametrize("released_id", ["demo-814eb383861e", "gpt-jt-66ca0dd90440", "gpt-jt-small-177896b7652d"])
def test_presets_differ_from_the_released_ones_only_by_the_newest_format(released_id):
    """Any other change would start a new run where the same command used to resume one."""
    preset = load_run(run_file(released_id.rpartition("-")[0]))
    assert preset.format == SPOKEN_FORMATS[1]
    released = as_published(as_in_format_8(preset)) if preset.name == "gpt-jt" else preset
    assert dataclasses.replace(released, format=3).run_id == released_id


@pytest.mark.slow_repeats
@pytest.mark.parametrize("format", [1, 2, 3, SPOKEN_FORMATS[1] - 1])
def test_command_resumes_the_demo_of_a_release(tmp_path, format):
    stored = as_released(complete_run(draft_run(None))[0], format)
    with Home.open(tmp_path) as home:
        save_run(stored, home)
        assert choose_run(STARTS, home, torch.device("cpu"), peer_id=STARTER).run == stored


@pytest.mark.parametrize("change", [{"seed": 1}, {"access": AccessConfig(Keypair(b"x" * 32).peer_id)}])
def test_another_stored_demo_does_not_lower_the_format_of_a_new_one(tmp_path, change):
    with Home.open(tmp_path) as home:
        save_run(dataclasses.replace(as_released(load_run(run_file(None)), 3), **change), home)
        assert draft_run(None, home=home.path, peer_id=STARTER).run.format == SPOKEN_FORMATS[1]


@pytest.fixture
def hub_at_commit_a(monkeypatch):
    for name in ("check_has_safetensors", "check_model", "load_tokenizer"):
        monkeypatch.setattr(run_choice, name, lambda *args, **kwargs: None)
    monkeypatch.setattr(run_choice, "with_found_formats", lambda run: run)
    monkeypatch.setattr(run_choice, "read_tokenizer_files", lambda *args: {"tokenizer.json": b"{}"})
    monkeypatch.setattr(hub_revisions, "current_commits", lambda run: dict.fromkeys(run.sources, Pin("b" * 40, "")))
    monkeypatch.setattr(hub_revisions, "hf_hub_download", lambda repository, name, revision: f"{'a' * 40}/{name}")


@pytest.mark.parametrize("format", [6, 7, 8])
def test_stored_preset_keeps_its_rows_and_commits(tmp_path, hub_at_commit_a, format):
    released = as_in_format_8(draft_run("gpt-jt").run)
    released = released if format == 8 else as_published(released)
    pins = {name: Pin("c" * 40, "", source.revision) for name, source in released.sources.items()}
    model = dataclasses.replace(released.model, revision="d" * 40)
    stored = as_released(dataclasses.replace(with_commits(released, pins), model=model), format)
    with Home.open(tmp_path) as home:
        save_run(stored, home)
        home.run_store(stored.run_id).pinned_for.write("gpt-jt-of-that-release")
        draft = draft_run("gpt-jt", home=home.path, peer_id=STARTER)
        assert as_started_here(draft.run, home, file=run_file("gpt-jt"), peer_id=STARTER) == stored


def test_stored_preset_with_a_hub_model_is_not_pinned_afterwards(tmp_path, hub_at_commit_a):
    with Home.open(tmp_path) as home:
        assert draft_run("gpt-jt", home=home.path, peer_id=STARTER).run.model.revision == "a" * 40
        stored = as_released(as_published(as_in_format_8(draft_run("gpt-jt").run)), 3)
        save_run(stored, home)
        draft = draft_run("gpt-jt", home=home.path, peer_id=STARTER)
        assert as_started_here(draft.run, home, file=run_file("gpt-jt"), peer_id=STARTER) == stored
