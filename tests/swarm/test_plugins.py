"""Real peers with plug-ins, and a lone peer beside itself and beside a plain loop."""

from functools import partial

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM

from simulators.forked import Forked
from swarm.averaging.methods.base import learning_rate
from swarm.cli import export
from swarm.cli.support.local_swarm import agree
from swarm.train.step.training_step import TrainingStep
from tests.cheap_peers import cheap_peer
from tests.plugins import installed_plugins
from tests.swarm.support import GPTJ, QUICK, Swarm, peers_in_process, wait_until, write_run
from tests.unit.inference.support import adapted

pytestmark = pytest.mark.slow
WAIT_S = 120


def peer_with_plugins(arguments):
    with installed_plugins():
        return cheap_peer(arguments)


class PluginSwarm(Swarm):
    main = staticmethod(peer_with_plugins)

    def _launch(self, arguments):
        return Forked(self.main, [*arguments, "--mdns", "off", "--no-validation"])


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("spans", [["0:2"] * 3, ["0:1", "1:2", "1:2"]], ids=["whole", "stages"])
def test_peers_agree_with_the_example_package_and_one_without_it_is_told(tmp_path, spans):
    train = {"optimizer": "lion", "warmup_tokens": 0}
    run = write_run(tmp_path, averaging={**QUICK, "mode": "sparseloco", "codec": "topk"}, train=train)
    with PluginSwarm(tmp_path) as swarm:
        wait = partial(swarm.wait_for, timeout_s=WAIT_S)
        owner = swarm.start_peer("--new-swarm", "--run", str(run), "--fragments", spans[0])
        wait(lambda: "ready" in owner.newest, what="the owner")
        join = ["--initial-peers", *owner.last("ready", "maddrs")]
        friend, victim = (swarm.start_peer(*join, "--fragments", span) for span in spans[1:])
        wait(lambda: victim.last("round", "contributors") == spans.count(spans[2]), what="a round of all holders")
        victim.process.kill()
        missed = victim.tips[victim.last("round", "fragment")][0] + 3
        wait(lambda: friend.tips.get(1, (0,))[0] >= missed, what="rounds without it")
        again = swarm.start_peer(*join, "--fragments", spans[2], number=victim.number)
        wait(
            lambda: again.digests.keys() & friend.digests.keys() and again.tips.get(1, (0,))[0] > missed,
            what="its return",
        )
        wait(lambda: 0 < (owner.last("progress", "loss") or 0) < 4.5, what="a lower loss")
        assert agree(swarm.peers)
        swarm.main = cheap_peer
        stranger = swarm.start_peer(*join)
        assert stranger.process.wait(WAIT_S) == 2
        wait(lambda: "the method sparseloco is not installed" in "".join(stranger.stderr), what="the message")
        assert "round" not in stranger.newest


@pytest.mark.nightly
@pytest.mark.parametrize("averaging", [{"outer_momentum": 0.5}, {"adaptive": True}], ids=["diloco", "fine-tune"])
def test_a_lone_run_repeats_in_another_home_with_or_without_validation(tmp_path, run_peer, averaging):
    model = {"config": GPTJ | {"resid_pdrop": 0.1}}
    averaging = {"tokens_per_round": 1000, "max_round_s": 60.0, **averaging}
    run = write_run(tmp_path, model=model, train={"total_tokens": 6000}, averaging=averaging)
    weights = []
    for name, options in ("first", ["--no-validation"]), ("second", []):
        home = ["--home", str(tmp_path / name)]
        listen = ["--listen", "/ip4/127.0.0.1/tcp/0", "--page", "off", "--threads", "1"]
        code, errors = run_peer("--new-swarm", "--run", run, *home, *listen, *options)
        assert code == 0, errors
        assert export.main([str(tmp_path / f"{name}-model"), "--newest", *home]) == 0
        weights.append(AutoModelForCausalLM.from_pretrained(tmp_path / f"{name}-model").state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.nightly
@pytest.mark.parametrize(("name", "rate", "options"), [("sgd", 0.5, {"momentum": 0.9}), ("lion", 0.01, {})])
def test_a_lone_peer_with_adapters_has_the_losses_of_peft_also_after_a_resume(
    tmp_path, monkeypatch, name, rate, options
):
    changes = adapted(tmp_path / "base")
    changes["model"]["lora"] = {"rank": 2, "alpha": 6.0, "base": "fp32", "targets": ["q_proj", "fc_in"], "tokens": []}
    train = {"optimizer": name, "optimizer_options": options, "learning_rate": rate, "total_tokens": 5120}
    train |= {"ramp_steps": 1, "clip_norm": 0.0, "weight_decay": 0.01}
    file = write_run(tmp_path, **changes, train=train, averaging={"adaptive": True, "tokens_per_round": 512})
    batches, losses, step = [], [], TrainingStep.run
    monkeypatch.setattr(
        TrainingStep, "run", lambda self, batch, update: batches.append(batch) or step(self, batch, update)
    )
    start = {"new_swarm": True, "run": str(file), "mdns": "off", "on_step": lambda loss, tokens: losses.append(loss)}
    with installed_plugins():
        for steps in 0, 18, 40:
            with peers_in_process() as make:
                peer = make(tmp_path / "home", **start)
                peer.join()
                run = peer.participant.run
                peer.participant.averager.gate.may_read = lambda steps=steps: len(losses) < steps
                peer.participant.start()
                wait_until(lambda steps=steps: len(losses) == steps, timeout_s=WAIT_S, what="steps")
                if not steps:
                    initial = {
                        key: one.detach().clone() for key, one in peer.participant.trainer.step.parameters.items()
                    }
                peer.participant.leave()
        base = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
        model = peft.get_peft_model(base, peft.LoraConfig(r=2, lora_alpha=6.0, target_modules=["q_proj", "fc_in"]))
        for key, values in initial.items():
            layer, _, matrix = key.rpartition(".lora_")
            base.get_parameter(f"{layer}.lora_{matrix.upper()}.default.weight").data.copy_(values)
        adapters = [one for one in model.parameters() if one.requires_grad]
        optimizer = run.train.optimizer_spec.torch_class(adapters, lr=rate, weight_decay=0.01, **options)
    expected = []
    for number, batch in enumerate(batches):
        optimizer.param_groups[0]["lr"] = learning_rate(run, number * batch.numel())
        optimizer.zero_grad()
        loss = model(batch.tokens, labels=batch.tokens).loss
        loss.backward()
        optimizer.step()
        expected.append(loss.item())
    assert losses == pytest.approx(expected, abs=1e-4)
    assert losses[-1] < losses[0] - 0.01
