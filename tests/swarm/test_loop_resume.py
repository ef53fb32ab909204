"""Which run a training script continues and from where, and what it is refused while it trains."""

import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import swarm
from swarm.config.loop import DRAWN_SEED
from swarm.errors import ConfigError
from tests.swarm.loop_support import INPUTS, LOOPBACK, STEPS, TARGETS, Loop, Recipe, assert_same_weights

pytestmark = pytest.mark.slow


def run_until(step, folder, loop, **options):
    with loop.wrap(folder, **options):
        return loop.train(step)


def num_runs(folder):
    return len(list(folder.glob("runs/*/run.json")))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("restores_first", [True, False])
@pytest.mark.parametrize("stored_step", [0, 20, 30, 45])
def test_the_further_of_the_scripts_checkpoint_and_the_run_continues(stored_step, restores_first, folder):
    recipe = Recipe(optimizer="sgd")
    checkpoint, plain = Loop(recipe).train(30).checkpoint(), Loop(recipe).train()
    if stored_step:
        run_until(stored_step, folder, Loop(recipe))
    loop = Loop(recipe).restore(checkpoint) if restores_first else Loop(recipe)
    with loop.wrap(folder) as optimizer:
        if not restores_first:
            loop.restore(checkpoint)
        loop.step = max(30, stored_step)
        optimizer.step(lambda: loop.loss(loop.step).backward())
        loop.scheduler.step()
        optimizer.zero_grad()
        loop.step += 1
        assert loop.train().step == STEPS and optimizer.is_finished and num_runs(folder) == 1
    assert_same_weights(loop.model, plain.model)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("freezing", ["moving average", "at first"])
def test_changed_rates_and_frozen_parameters_survive_a_stop(freezing, folder, capsys):
    recipe = Recipe(schedule="by hand", freezing=freezing)
    stopped = run_until(30, folder, Loop(recipe))
    assert "are stored at this peer only" in capsys.readouterr().err
    assert_same_weights(run_until(0, folder, Loop(recipe)).model, stopped.model)
    restored = run_until(STEPS, folder, Loop(recipe).restore(stopped.checkpoint()))
    assert (num_runs(folder), restored.optimizer.position, restored.optimizer.seed) == (1, STEPS, None)
    assert_same_weights(restored.model, Loop(recipe).train().model)


@pytest.mark.nightly
def test_another_experiment_does_not_get_the_first_ones_model(folder, capsys):
    run_until(30, folder, Loop())
    assert_same_weights(run_until(STEPS, folder, Loop(seed=1)).model, Loop(seed=1).train().model)
    assert run_until(STEPS, folder, Loop()).step == 45 and "pass another run_name" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="its own run_name"), Loop().wrap(folder) as next_fold:
        next_fold.step()


def test_weights_that_early_stopping_has_loaded_stay(folder):
    best, loop = Loop().train(10), Loop()
    with loop.wrap(folder) as optimizer:
        loop.train(20)
        node = optimizer._peer.participant
        node.wait_while(lambda: not node.swarm_tokens())
        loop.model.load_state_dict(best.model.state_dict())
    assert_same_weights(loop.model, best.model)


def test_a_replaced_optimizer_and_a_new_layer_are_refused(folder):
    first, second = Loop(), Loop()
    with first.wrap(folder), second.wrap(folder, run_name="second"):
        with pytest.raises(ConfigError, match="uses the same home folder"):
            first.take_step()
        second.layers[2] = nn.Linear(32, 1)
        with pytest.raises(ConfigError, match=r"layers\.2\.weight was added or replaced"):
            second.take_step()


def test_steps_that_a_run_leaves_out_are_an_error(folder, monkeypatch):
    monkeypatch.setattr("swarm.config.RunConfig.trusts", lambda run, peer_id: False)  # as for a stranger
    with pytest.raises(ConfigError, match="does not accept steps as large"):
        run_until(STEPS, folder, Loop(Recipe(schedule="by hand")))


def test_a_trainer_continues_from_a_checkpoint_without_swarm(folder):
    import transformers

    class Model(nn.Linear):
        def forward(self, inputs, labels):
            return {"loss": nn.functional.mse_loss(super().forward(inputs), labels)}

    def train(*callbacks, checkpoint=None):
        options = {"max_steps": STEPS, "save_steps": 30, "learning_rate": 0.02, "use_cpu": True, "disable_tqdm": True}
        settings = transformers.TrainingArguments(folder / "out", gradient_accumulation_steps=2, **options)
        rows = [{"inputs": inputs, "labels": labels} for inputs, labels in zip(INPUTS, TARGETS, strict=True)]
        trainer = transformers.Trainer(Model(8, 1), settings, train_dataset=rows, callbacks=list(callbacks))
        trainer.train(checkpoint)
        return trainer.model

    plain, callback = train(), swarm.TrainerCallback(home=folder / "home", listen=LOOPBACK)
    assert_same_weights(train(callback, checkpoint=str(folder / "out" / "checkpoint-30")), plain)
    assert callback._peer.position == STEPS


@pytest.mark.nightly
def test_lightning_resumes_with_a_scheduler_and_may_step_past_the_end(folder):
    import pytorch_lightning as lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.loop = Loop()
            self.model = self.loop.model

        def training_step(self, batch):
            return self.loop.loss(self.global_step % STEPS)

        def configure_optimizers(self):
            return [self.loop.wrap(folder / "home")], [{"scheduler": self.loop.scheduler, "interval": "step"}]

    for steps, checkpoint in [(30, None), (STEPS + 2, folder / "last.ckpt")]:
        options = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
        trainer, module = lightning.Trainer(max_steps=steps, accelerator="cpu", **options), Module()
        trainer.fit(module, torch.utils.data.DataLoader(range(30)), ckpt_path=checkpoint)
        trainer.save_checkpoint(folder / "last.ckpt")
    assert module.loop.optimizer.is_finished and num_runs(folder / "home") == 1
    assert_same_weights(module.model, Loop().train().model)


@pytest.mark.parametrize("name", ["param_groups", "defaults", "state"])
def test_an_assigned_attribute_reaches_the_optimizer_that_steps(name, folder):
    loop = Loop()
    wrapped = loop.optimizer
    with loop.wrap(folder) as optimizer:
        value = getattr(wrapped, name).copy()
        setattr(optimizer, name, value)
        assert getattr(wrapped, name) is value and getattr(optimizer, name) is value


POINTS = torch.randn(2, 512, 8, generator=torch.Generator().manual_seed(0))
CLASSES = POINTS[..., :4].argmax(dim=-1)


def classify(folder, until, *, points=POINTS[0], classes=CLASSES[0], seed=0, order="drawn", head=False, **options):
    """A script of 200 steps that is stopped after `until`. Returns its optimizer."""
    torch.manual_seed(DRAWN_SEED + seed if order == "unseeded" else 0)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 4))
    own = torch.Generator().manual_seed(seed) if order == "own generator" else None
    loader = DataLoader(TensorDataset(points, classes), 32, shuffle=order != "sequential", generator=own)
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    with swarm.Optimizer(model, inner, steps=200, home=folder, listen=LOOPBACK, **options) as optimizer:
        for inputs, labels in itertools.islice((batch for _ in range(99) for batch in loader), until):
            optimizer.zero_grad()
            scale = model[2].weight.norm() if head else 1
            nn.functional.cross_entropy(scale * model(inputs), labels).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
    assert not model._forward_hooks and not model[2].weight._post_accumulate_grad_hooks
    return optimizer


FEW_WRONG = torch.where(torch.arange(512) % 8 == 0, (CLASSES[0] + 1) % 4, CLASSES[0])
NOISE = CLASSES[1]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("before", "after", "why"),
    [
        ({"classes": FEW_WRONG}, {}, "other targets"),
        ({"classes": NOISE, "order": "sequential"}, {"order": "sequential"}, "other targets"),
        ({"order": "unseeded"}, {"order": "unseeded", "seed": 1, "classes": 3 - CLASSES[0]}, "far worse"),
        ({}, {"points": -POINTS[0]}, "far worse"),
    ],
)
def test_a_script_with_other_data_is_refused_and_its_run_is_kept(folder, before, after, why):
    stopped = classify(folder, 150, **before)
    with pytest.raises(ConfigError, match=f"(?s){why}.*run_name"):
        classify(folder, 20, **after)
    assert classify(folder, 0, **before).digest == stopped.digest
    assert classify(folder, 20, run_id=stopped._peer.participant.run.run_id, **after).position == 170


@pytest.mark.nightly
@pytest.mark.parametrize("script", [{}, {"order": "unseeded"}, {"order": "own generator"}, {"head": True}])
def test_a_script_with_the_same_data_resumes_in_any_order(folder, script):
    classify(folder, 150, **script)
    assert [classify(folder, 15, seed=seed, **script).position for seed in (1, 2)] == [165, 180]


def test_a_stored_run_without_evidence_resumes(folder):
    classify(folder, 150)
    next(folder.glob("runs/*/data-evidence.safetensors")).unlink()
    assert classify(folder, 15).position == 165


@pytest.mark.nightly
def test_a_complete_run_does_not_pass_for_the_result_of_other_data(folder, monkeypatch):
    classify(folder, 200, classes=FEW_WRONG)
    monkeypatch.setattr("swarm.api.loop.loop_peer._COMPLETED", set())  # as in a new process
    with pytest.raises(ConfigError, match="other targets"):
        classify(folder, 1)


@pytest.mark.nightly
def test_a_loader_that_was_stopped_in_its_first_epoch_gets_another_order(folder):
    classify(folder, 10)
    assert not classify(folder, 0)._peer.participant.evidence.needs_first_draw
    classify(folder, 20)
    assert classify(folder, 0)._peer.participant.evidence.needs_first_draw


def test_a_trainer_resumes_on_a_new_split_of_its_rows_but_not_on_other_rows(folder):
    import datasets
    import transformers

    class Model(nn.Linear):
        def forward(self, inputs, labels):
            return {"loss": nn.functional.cross_entropy(super().forward(inputs), labels)}

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **parts):
            control.should_training_stop = state.global_step == 10

    def train(classes, seed):
        rows = datasets.Dataset.from_dict({"inputs": POINTS[0], "labels": classes}).train_test_split(0.1, seed=seed)
        settings = transformers.TrainingArguments(folder / "out", max_steps=STEPS, use_cpu=True, disable_tqdm=True)
        callback = swarm.TrainerCallback(home=folder / "home", listen=LOOPBACK)
        parts = {"train_dataset": rows["train"], "eval_dataset": rows["test"], "callbacks": [Stop(), callback]}
        transformers.Trainer(Model(8, 4), settings, **parts).train()
        return callback._peer.position

    assert [train(FEW_WRONG, seed) for seed in (0, 1)] == [10, 20]
    with pytest.raises(ConfigError, match="the trainer has other rows"):
        train(CLASSES[0], 0)
