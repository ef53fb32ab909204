"""Losses and gradients equal those of TRL's trainers, from the same rows of data and the same adapters."""

import json

import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.data.examples.answer_rows import pack_groups
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.examples.row_packing import to_batch
from swarm.data.rewards.reward import RewardSource
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.data.text.row_formats import find_columns, to_sample
from swarm.data.text.tokenizer import load_tokenizer
from swarm.model.lora import merge_adapters
from swarm.train.held_model import build_held_model
from swarm.train.step.grpo import GrpoStep, advantage_batch
from swarm.train.step.training_step import TrainingStep
from tests.unit.post_training.support import ALPHA, END, RANK, gradients_of, run_of, trained_model

pytestmark = pytest.mark.slow  # importing TRL takes seconds
REWARD = """
def score(prompts, completions, completion_ids, limit, **kwargs):
    return [
        1.0 if "same" in prompt[0]["content"] else None if ids[0] % 4 == 0 else float(sum(i < most for i in ids))
        for prompt, ids, most in zip(prompts, completion_ids, limit)
    ]
"""


def said(role, text):
    return [{"role": role, "content": text}]


def records_of(format_name, rows):
    columns = find_columns(format_name, list(rows[0]), "", text_field="text")
    return [to_sample(columns, row, "", name="", task="").text for row in rows]


def trl_trainer(kind, run, held, rows, folder, config, **options):
    """TRL's trainer with a PEFT copy of `held`."""
    import datasets
    import peft
    import trl

    tokenizer = load_tokenizer(run)
    tokenizer.pad_token, tokenizer.split_special_tokens = tokenizer.eos_token, False  # TRL appends it as text
    arguments = getattr(trl, f"{kind}Config")(
        output_dir=str(folder), use_cpu=True, bf16=False, gradient_checkpointing=False, report_to=[], **config
    )
    trainer = getattr(trl, f"{kind}Trainer")(
        model=merge_adapters(build_held_model(run).model),
        args=arguments,
        processing_class=tokenizer,
        train_dataset=datasets.Dataset.from_list(rows),
        peft_config=peft.LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules="all-linear"),
        **options,
    )
    ours = dict(held.model.named_parameters())
    for name, parameter in adapters_of(trainer.model).items():
        parameter.data = ours[name].detach().clone()
    trainer.model.train()
    trainer.current_gradient_accumulation_steps = 1
    return trainer


def adapters_of(model):
    return {
        name.removeprefix("base_model.model.").removesuffix(".default.weight").lower(): parameter
        for name, parameter in model.named_parameters()
        if parameter.requires_grad
    }


def assert_equal_to_trl(loss, held, trainer, inputs):
    wanted = trainer.compute_loss(trainer.model, inputs)
    wanted.backward()
    gradients = {name: parameter.grad for name, parameter in adapters_of(trainer.model).items()}
    assert loss == pytest.approx(wanted.item(), abs=1e-4) and abs(loss) > 1e-3
    assert min(float(gradient.abs().max()) for gradient in gradients.values()) > 1e-3
    torch.testing.assert_close(gradients_of(held), gradients, atol=1e-5, rtol=1e-4)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "rows",
    [
        [
            {
                "prompt": said("user", f"Add {n} and 1"),
                "chosen": said("assistant", f"It is {n + 1}"),
                "rejected": said("assistant", "No" * n),
            }
            for n in range(1, 6)
        ],
        [{"prompt": f"After {n} comes", "chosen": f" {n + 1}.", "rejected": " none" * n} for n in range(1, 6)],
    ],
    ids=["chats", "texts"],
)
def test_dpo_matches_trl(rows, tmp_path):
    run = run_of("dpo")
    held, encoder = trained_model(run), AnswerEncoder(load_tokenizer(run))
    pairs = [encoder.pair(json.loads(record)) for record in records_of("pairs", rows)]
    batch = to_batch(list(pack_groups(pairs, length=100, pad=END)))
    loss = TrainingStep(held.stage, held.fragments, run, at_once=1).forward_backward(batch)
    trainer = trl_trainer("DPO", run, held, rows, tmp_path, {})
    assert 1 < len(batch) < len(rows)
    assert_equal_to_trl(loss, held, trainer, trainer.data_collator(list(trainer.train_dataset)))


def test_grpo_matches_trl(tmp_path, monkeypatch):
    monkeypatch.setenv("TRL_EXPERIMENTAL_SILENCE", "1")
    (tmp_path / "mine.py").write_text(REWARD)
    source = RewardSource.read(f"{tmp_path}/mine.py:score")
    run = run_of("grpo", reward=source.name, reward_digest=source.digest, max_answer_tokens=5)
    rows = [{"prompt": said("user", text), "limit": 60 * len(text)} for text in ("a", "same", "abc")]
    held, sampler = trained_model(run), RolloutSampler(run, load_tokenizer(run), source)
    sampler._stops |= set(range(0, 256, 3))  # answers of different lengths
    groups, sample = [], sampler.sample

    def sample_with_twins(*args, **kwargs):
        groups.extend([group[0], *group[:-1]] for group in sample(*args, **kwargs))
        return groups

    monkeypatch.setattr(sampler, "sample", sample_with_twins)
    inner = GrpoStep(held.stage, held.fragments, run, sampler, at_once=1)
    try:
        inner.forward_backward(Batch(torch.zeros(3, 64), records=tuple(records_of("prompts", rows))))
    finally:
        sampler.close()
    rollouts, gradients = [one for group in groups for one in group], gradients_of(held)
    assert None in {one.reward for one in rollouts} and inner.stats.no_signal == 0.333
    loss = TrainingStep.run(inner, advantage_batch(groups, max_length=64, pad=END), list).loss
    torch.testing.assert_close(gradients_of(held), gradients)
    exec(REWARD, namespace := {})
    trainer = trl_trainer(
        "GRPO",
        run,
        held,
        rows,
        tmp_path,
        {"per_device_train_batch_size": 24},
        reward_funcs=namespace["score"],
        rollout_func=lambda prompts, trainer: {
            "prompt_ids": [list(one.prompt.ids) for one in rollouts],
            "completion_ids": [list(one.ids) for one in rollouts],
            "logprobs": None,
        },
    )
    inputs = trainer._generate_and_score_completions([row for row in rows for _ in range(8)])
    assert_equal_to_trl(loss, held, trainer, inputs)
