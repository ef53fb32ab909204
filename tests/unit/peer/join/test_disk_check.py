"""The disk is planned, and too little of it is reported before the model is read."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from huggingface_hub import constants

from swarm.cli import plan as plan_command
from swarm.config import PeerConfig
from swarm.errors import DiskFull
from swarm.events import Warning
from swarm.export.run_export import export_run
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.inference.global_weights import from_folder, from_swarm
from swarm.launch import preview
from swarm.peer.join import disk_check
from swarm.plan.report import format_plan
from swarm.train import held_model
from swarm.train.memory import memory_modes
from swarm.train.memory.disk_needs import (
    WSL_DRIVE,
    DiskNeeds,
    disk_needs,
    disk_shortage,
    free_disk_bytes,
    without_cached,
)
from swarm.train.memory.memory_planner import planner_of
from tests.swarm.support import peers_in_process, write_run
from tests.unit.inference.support import make_home, make_weights
from tests.unit.model.test_initial_weights import run_of, save


@pytest.fixture
def set_free(monkeypatch, tmp_path):
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    return lambda free: monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=free))


def plan_of(run, span=(0, 2)):
    return planner_of(run, on_gpu=False, main_bytes=10**10, gpu_bytes=0).plan_span(span, "")


def test_the_download_is_the_part_of_the_checkpoint_that_is_not_cached(tmp_path, set_free):
    run = run_of("llama")
    run = replace(run, model=replace(run.model, source="a/b", config={**run.model.config, "dtype": "bfloat16"}))
    stage = plan_of(run, (1, 2))
    needs = without_cached(disk_needs(run, stage, is_starter=True), run)
    assert needs.download_bytes == 2 * save(run, tmp_path / "hub/models--a--b/blobs").num_parameters()
    assert 0 < disk_needs(run, stage).download_bytes < needs.download_bytes
    assert without_cached(needs, run).download_bytes == 0


@pytest.mark.parametrize(
    ("name", "options", "vectors"), [("sgd", {"momentum": 0.9}, 1), ("adamw", {}, 2), ("adam", {"amsgrad": True}, 3)]
)
def test_the_disk_has_room_for_the_state_of_the_runs_own_optimizer(name, options, vectors):
    def plan_with(optimizer, options):
        run = run_of("llama")
        run = replace(run, train=replace(run.train, optimizer=optimizer, optimizer_options=options))
        plan = plan_of(run)
        return disk_needs(run, plan).home_bytes, sum(size.num_parameters for size in plan.planner.sizes[:2])

    stateless_bytes, parameters = plan_with("sgd", {})
    assert plan_with(name, options)[0] - stateless_bytes == pytest.approx(4 * vectors * parameters, rel=0.02)


def test_the_download_and_the_home_folder_share_a_disk(tmp_path, set_free):
    set_free(100)
    needs = DiskNeeds(home_bytes=50, optional_bytes=500, download_bytes=60)
    error = disk_shortage(needs, tmp_path / "new/home")
    assert "110 B" in error.why and "HF_HOME" in error.do
    assert disk_shortage(needs, tmp_path, stored_bytes=10) is None


def test_a_script_is_refused_and_a_resuming_peer_gets_a_warning(tmp_path, set_free):
    weights = make_weights(tmp_path)
    store, config = RunStore(make_home(tmp_path / "home", weights)), PeerConfig(home=str(tmp_path), ui="json")
    set_free(1000)
    events = []
    with pytest.raises(DiskFull):
        disk_check.check_disk(weights.run, plan_of(weights.run), config, None, events.append)
    disk_check.check_disk(weights.run, plan_of(weights.run), config, store, events.append)
    assert [type(event) for event in events] == [Warning] and "--home" in events[0].text


@pytest.mark.nightly
def test_owner_and_friend_are_refused_before_they_read_the_model(tmp_path, set_free, monkeypatch):
    file = str(write_run(tmp_path))
    with peers_in_process() as make:
        first = make(tmp_path / "a", new_swarm=True, run=file)
        first.join()
        set_free(1000)
        monkeypatch.delattr(held_model, "open_initial_weights")
        joins = {"initial_peers": first.maddrs}
        for name, options in ("b", {"new_swarm": True, "run": file}), ("c", joins):
            with pytest.raises(DiskFull, match="too little disk space"):
                make(tmp_path / name, **options).join()


@pytest.mark.slow
def test_a_peer_with_its_state_in_files_resumes_without_writing_version_0(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_modes, "LEAST_RETENTIONS", [FILE_RETENTION])
    monkeypatch.setattr(memory_modes, "FEWEST_FILE_ROUND_BYTES", 0)
    options = {"new_swarm": True, "run": str(write_run(tmp_path))}
    with peers_in_process() as make:
        first = make(tmp_path / "a", **options)
        first.join()
        assert all(state.source is not None for state in first.participant.averager.states())
        tips = first.tips()
        first.close()
        monkeypatch.delattr(held_model, "initial_state_from_parts")
        again = make(tmp_path / "a", **options)
        again.join()
        assert (again.participant.run, again.tips()) == (first.participant.run, tips)


@pytest.mark.slow
def test_a_large_model_is_exported_from_files(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.averaging.state.state_store.LARGEST_LOADED_VALUES", 0)
    monkeypatch.setattr("swarm.inference.swarm_download.LARGE_BYTES", 0)
    with peers_in_process() as make:
        peer = make(tmp_path / "a", new_swarm=True, run=str(write_run(tmp_path)))
        peer.join()
        peer.participant.start_averaging()
        fetched = from_swarm(peer.maddrs, say=len, home=tmp_path)
    for name, found in ("b", fetched), ("c", from_folder(tmp_path / "a", say=len)):
        assert all(state.source is not None for state in found.states)
        export_run(found, tmp_path / name)
    assert (tmp_path / "b/model.safetensors").read_bytes() == (tmp_path / "c/model.safetensors").read_bytes()


def test_the_preview_states_the_disk(tmp_path, set_free, monkeypatch):
    make_weights(tmp_path)
    monkeypatch.setattr(preview, "measure_tokens_per_s", lambda *_: set_free(1000) or 100.0)
    config = PeerConfig(new_swarm=True, run=str(tmp_path / "run.yaml"), home=str(tmp_path / "home"), device="cpu")
    text = " ".join(" ".join(preview.preview_run(config)).split())
    assert "(1 kB free); writes about" in text and "warning there is too little disk space" in text


@pytest.mark.slow
def test_the_plan_of_gpt_jt_has_its_download(capsys):
    assert plan_command.main(["--run", "gpt-jt", "--memory", "80GB+256GB", "--line", "20/100/30ms", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    (peer,) = result["machines"][0]["peers"]
    assert peer["disk_bytes"] > 4 * peer["download_bytes"] and peer["daily_written_bytes"] > peer["download_bytes"]
    assert peer["daily_written_bytes"] <= 300e9
    assert "of disk (24.2 GB downloaded), writes" in "\n".join(format_plan(result))


@pytest.mark.parametrize(("is_wsl", "home", "free"), [(True, "/home", 60), (True, "/mnt", 950), (False, "/home", 950)])
def test_under_wsl_the_drive_of_windows_limits_the_virtual_disk(monkeypatch, is_wsl, home, free):
    usage = shutil.disk_usage(".")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=60 if path == WSL_DRIVE else 950))
    monkeypatch.setattr("swarm.host.hardware.sensors.is_wsl", lambda: is_wsl)
    monkeypatch.setattr("swarm.train.memory.disk_needs.existing_folder", lambda path: path)
    assert free_disk_bytes(Path(home, "d")) == free
