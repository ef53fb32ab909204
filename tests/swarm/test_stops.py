"""Real peers save their work before their last round, however they are stopped."""

import contextlib
import functools
import json
import shutil
import signal
import subprocess
import sys

import psutil
import pytest

from simulators import forked
from swarm.checkpoint import autosave, checkpoint
from swarm.checkpoint.resume_state import PausedState
from swarm.home.transaction import numbered_folders
from swarm.peer import participant as base
from swarm.store import garbage
from swarm.train import trainer
from tests.cheap_peers import cheap_peer
from tests.swarm.network_support import kill_daemon
from tests.swarm.support import QUICK, Swarm, peers_in_process, wait_until, write_run
from tests.swarm.test_result import wait_for, wait_for_exit

pytestmark = pytest.mark.slow

RARE_ROUNDS = {"tokens_per_round": 1_000_000, "max_round_s": 3600.0, "adaptive": False}
SCRIPT = """
import sys, time, torch, swarm
from tests.swarm.loop_support import LOOPBACK
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
options = {"steps": 10**6, "steps_per_round": 10**4, "home": sys.argv[1], "listen": LOOPBACK, "mdns": "off"}
optimizer = swarm.Optimizer(model, torch.optim.SGD(model.parameters(), 0.01), **options)
for _ in range(7):
    model(torch.ones(8)).square().sum().backward()
    optimizer.step()
print("trained", flush=True)
time.sleep(600)
"""


def signal_job(pid):
    """As Slurm and systemd do. The helper processes come first, which is the harder order."""
    job = psutil.Process(pid)
    for process in [*job.children(recursive=True), job]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()


def peer_that_would_wait_an_hour_for_microbatches(arguments):
    trainer.DRAIN_S = trainer.QUIET_S = 3600.0
    return cheap_peer(arguments)


@pytest.mark.nightly
def test_a_kill_at_any_point_of_the_last_round_leaves_each_token_counted_once(tmp_path, monkeypatch):
    """A copy of the run's folder stands for a kill. The friend holds the model, and trains nothing."""
    kills = []

    def kill(*_):
        kills.append(shutil.copytree(folder, tmp_path / f"kill-{len(kills)}"))

    def killed_before(function):
        return lambda *arguments, **options: (kill(), function(*arguments, **options))[1]

    with peers_in_process() as make:
        friend = make(tmp_path / "friend", new_swarm=True, run=str(write_run(tmp_path, averaging=RARE_ROUNDS)))
        friend.join()
        friend.participant.start_averaging()
        first = make(tmp_path / "home", initial_peers=friend.maddrs)
        first.join()
        peer = first.participant
        folder = peer.entry.folder
        peer.start()
        wait_until(lambda: peer.trainer.tokens > 0, timeout_s=60, what="a step")
        peer.stop_and_save()
        assert peer.is_saved
        trained, steps = peer.trainer.tokens, peer.trainer.fragment_optimizers()[0].steps
        with monkeypatch.context() as patch:
            patch.setattr(checkpoint, "write_checkpoint", killed_before(checkpoint.write_checkpoint))
            patch.setattr(PausedState, "save", killed_before(PausedState.save))
            peer.leave()
        first.close()
        assert [state.tokens for state in friend.participant.averager.states()] == [trained] * 2

        for copy in kills:
            shutil.rmtree(folder)
            shutil.copytree(copy, folder)
            second = make(tmp_path / "home")
            second.join()
            ledgers = second.participant.averager.ledgers().values()
            assert [(ledger.state.tokens, ledger.pending_tokens) for ledger in ledgers] == [(trained, 0)] * 2
            assert json.loads((folder / "paused/manifest.json").read_text())["fragments"]["0"]["steps"] == steps
            assert not [event for event in second.events if event.kind == "warning"]
            second.close()


@pytest.mark.nightly
def test_a_peer_that_has_left_does_not_keep_saving_the_rounds_of_others(tmp_path):
    with peers_in_process() as make:
        friend = make(tmp_path / "friend", new_swarm=True, run=str(write_run(tmp_path, averaging=QUICK)))
        friend.join()
        friend.participant.start()
        leaver = make(tmp_path / "home", initial_peers=friend.maddrs)
        leaver.join()
        peer = leaver.participant
        peer.start()
        peer.leave()
        saved, tips = numbered_folders(peer.entry.store.checkpoints), leaver.tips()
        wait_until(lambda: leaver.tips() != tips, timeout_s=60, what="another round")
        leaver.close()
        assert numbered_folders(peer.entry.store.checkpoints) == saved


@pytest.mark.nightly
def test_a_peer_whose_daemon_has_ended_keeps_its_work_for_a_round_with_its_friend(tmp_path):
    with peers_in_process() as make:
        friend = make(tmp_path / "friend", new_swarm=True, run=str(write_run(tmp_path, averaging=RARE_ROUNDS)))
        friend.join()
        friend.participant.start_averaging()
        leaver = make(tmp_path / "home", initial_peers=friend.maddrs)
        leaver.join()
        peer = leaver.participant
        peer.start()
        wait_until(lambda: peer.trainer.tokens > 0, timeout_s=60, what="a step")
        kill_daemon(peer.network)
        wait_until(lambda: not peer.network.daemon_alive(), timeout_s=60, what="the end of the daemon")
        peer.leave()
        assert peer.is_saved and list(peer.averager.pending()) == [peer.trainer.tokens] * 2


@pytest.mark.nightly
def test_stages_whose_whole_job_is_signaled_save_at_once_and_exit_with_0(tmp_path):
    with Swarm(tmp_path) as swarm:
        swarm._launch = functools.partial(forked.Forked, peer_that_would_wait_an_hour_for_microbatches)
        first = swarm.start_peer("--new-swarm", "--run", str(write_run(tmp_path, averaging=QUICK)), "--fragments=0:1")
        wait_for(swarm, lambda: "ready" in first.newest)
        second = swarm.start_peer("--initial-peers", *first.last("ready", "maddrs"), "--fragments=1:2")
        wait_for(swarm, lambda: "round" in first.newest and "round" in second.newest)
        for peer in first, second:
            signal_job(peer.process.pid)
        wait_for_exit(swarm, first, second)
    for peer in first, second:
        [manifest] = peer.home.glob("runs/*/paused/manifest.json")
        [fragment] = json.loads(manifest.read_text())["fragments"].values()
        assert peer.process.returncode == 0 and fragment["steps"] > 0
        assert "safe to switch off" in (peer.home / "peer.log").read_text()


@pytest.mark.nightly
def test_a_training_script_saves_its_steps_when_its_job_is_signaled(tmp_path):
    command = [sys.executable, "-c", SCRIPT, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as script:
        try:
            assert script.stdout.readline() == "trained\n", script.stderr.read()
            signal_job(script.pid)
            script.send_signal(signal.SIGTERM)
            errors = script.communicate(timeout=180)[1]
        finally:
            script.kill()
    assert script.returncode == 0 and "safe to switch off" in errors and "Traceback" not in errors, errors
    assert "left the run with its weights after 7 of" in errors


def test_a_lone_peer_does_not_train_what_it_cannot_save(tmp_path, monkeypatch):
    monkeypatch.setattr(autosave, "AUTOSAVE_S", 0.1)
    monkeypatch.setattr(autosave, "MAX_UNSAVED_S", 0.2)
    monkeypatch.setattr(base, "PROGRESS_S", 0.1)
    with peers_in_process() as make:
        lone = make(tmp_path / "home", new_swarm=True, run=str(write_run(tmp_path, averaging=QUICK)))
        lone.join()
        peer = lone.participant

        def waits():
            return any(event.kind == "activity" and "free some disk space" in event.text for event in lone.events)

        with monkeypatch.context() as patch:
            patch.setattr(garbage, "free_bytes", lambda folder: -(10**12))
            peer.start()
            wait_until(waits, timeout_s=60, what="the pause")
            assert not peer.averager.gate.may_read()
        tokens = peer.trainer.tokens
        wait_until(lambda: peer.trainer.tokens > tokens + 1000, timeout_s=60, what="more training")
