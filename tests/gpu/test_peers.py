"""Real peers on a GPU."""

import pytest

from swarm.cli import chat, export, pause, resume
from tests.gpu.support import run_file, short_device_check, train_alone, train_in_stages
from tests.swarm.support import Swarm

pytestmark = pytest.mark.slow


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("capability, lora", [(8, True), (7, False)])
def test_a_peer_trains_validates_and_resumes(folder, meter, capability, lora):
    meter.capability = capability
    train_alone(folder, "cuda", lora=lora)


def test_two_stages_train(folder, meter):
    train_in_stages(folder, "cuda", "cuda")


@pytest.mark.nightly
def test_a_peer_pauses_and_resumes_and_its_model_answers_and_is_exported(folder, meter):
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
    assert export.main([str(folder / "model"), *home]) == 0
    with short_device_check():
        for _ in range(2):  # the first call checks the device, which launches kernels too
            with meter.measure() as used:
                assert chat.main([str(peer.home), "--prompt", "The", "--max-tokens", "4"]) == 0
    assert used.launches["mm"]
