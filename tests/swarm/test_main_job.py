"""Two real peers train with each method, from `swarm start` to the loss of the export."""

import math
from functools import partial

import pytest
import torch
from benches.worth.gated_peer import wait_before_training
from transformers import AutoModelForCausalLM

from simulators.forked import Forked
from swarm.cli import export, start
from swarm.cli.support.local_swarm import LocalSwarm, agree
from swarm.home.saved_run import saved_runs
from tests.plugins import installed_plugins
from tests.swarm.support import TEXT
from tests.unit.inference.support import adapted

PATIENCE_S = 180


def gated_start(gate, arguments):
    """The run is so short that the owner would otherwise finish before the friend has joined."""
    wait_before_training(gate, step_s=0.03)
    with installed_plugins():
        return start.main(arguments)


class Friends(LocalSwarm):
    def _launch(self, arguments):
        return Forked(partial(gated_start, self.home / "go"), arguments)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "method, options",
    [
        ("fine-tune", ["--full", "--lr=0.005"]),
        ("long run with lookahead", ["--from-scratch"]),
        ("smoothed", ["--full", "--lr=0.005", "--set=mode=smoothed", "--set=codec=signs"]),
        pytest.param("bold", ["--from-scratch", "--set=mode=bold"], marks=pytest.mark.slow),
    ],
)
def test_two_peers_train_a_model_that_has_learned_the_text(tmp_path, method, options):
    adapted(tmp_path / "model")
    (tmp_path / "text.txt").write_text(TEXT * 300)
    settings = ["--set=total_tokens=6400", "--set=sequence_length=32", "--set=tokens_per_round=128"]
    operands = [str(tmp_path / "model"), str(tmp_path / "text.txt")]
    with Friends(tmp_path) as swarm:
        owner = swarm.start_peer(*operands, *options, *settings, "--open", "--share-text", "--no-validation")
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=PATIENCE_S, what="the owner")
        friend = swarm.start_peer("--no-validation", "--initial-peers", *owner.last("ready", "maddrs"))
        swarm.wait_for(lambda: "ready" in friend.newest, timeout_s=PATIENCE_S, what="the friend")
        (tmp_path / "go").touch()
        swarm.wait_for(lambda: owner.last("round", "contributors") == 2, timeout_s=PATIENCE_S, what="a round of both")
        swarm.wait_for(lambda: not swarm.running(), timeout_s=PATIENCE_S, what="the end of the run")
    assert [peer.process.returncode for peer in swarm.peers] == [0, 0]
    assert agree(swarm.peers)
    with installed_plugins():
        assert [run.averaging.method.name for run in saved_runs(friend.home)] == [method]
        assert export.main([str(tmp_path / "export"), "--home", str(owner.home)]) == 0
    tokens = torch.tensor(list(TEXT.encode()[:64])).view(2, 32)
    loss = AutoModelForCausalLM.from_pretrained(tmp_path / "export")(tokens, labels=tokens).loss.item()
    assert loss < math.log(257) / 4
