"""Real peers on a GPU."""

import json
import subprocess
import sys

import pytest

from swarm.cli import pause, resume
from swarm.testing.gpu.launch import StandIn
from tests.gpu.support import run_file, train_alone, train_in_stages
from tests.swarm.support import Swarm

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("capability, lora", [(8, True), (7, False)])
def test_a_peer_trains_validates_and_resumes(folder, meter, capability, lora):
    meter.capability = capability
    train_alone(folder, "cuda", lora=lora)


def test_two_stages_train(folder, meter):
    train_in_stages(folder, "cuda", "cuda")


def test_a_peer_pauses_and_resumes_and_its_model_answers_and_is_exported(folder):
    def swarm_command(*words):
        environ = StandIn(report=str(folder / f"{words[0]}.json")).environment()
        done = subprocess.run([sys.executable, "-m", "swarm", *words], env=environ, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return json.loads((folder / f"{words[0]}.json").read_text().splitlines()[-1])

    with Swarm(folder, forked=False) as swarm:
        peer = swarm.start_peer("--new-swarm", "--run", run_file(folder, lora=True), "--device", "cuda")
        home = ["--home", str(peer.home)]
        swarm.wait_for(lambda: len(peer.tips) == 2, timeout_s=200, what="rounds")
        assert pause.main(home) == 0
        swarm.wait_for(lambda: peer.last("activity", "state") == "paused", timeout_s=100, what="the pause")
        paused = peer.tips[0][0]
        assert resume.main(home) == 0
        swarm.wait_for(lambda: peer.tips[0][0] > paused, timeout_s=200, what="a round after the pause")
        swarm.finish()
        assert peer.process.returncode == 0, peer.stderr
    swarm_command("export", str(folder / "model"), *home)
    assert swarm_command("chat", str(peer.home), "--prompt", "The", "--max-tokens", "4")["launches"]["mm"]
