"""The inner optimizers of simulated peers, and TRL's trainers with the settings of a run."""

from __future__ import annotations

import contextlib
import random
import time
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.data.rewards.answers import exact_reward
from swarm.data.rewards.reward import RewardSource
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.data.text.tokenizer import load_tokenizer
from swarm.train.holding.held_model import HeldModel
from swarm.train.step.grpo import GrpoStep
from swarm.train.step.training_step import TrainingStep

TRL_PAIRS_PER_STEP = 3


class SwarmTrainers(contextlib.ExitStack):
    def __init__(self, run: RunConfig, *, shuffles: bool) -> None:
        """`shuffles`: the rewards of a step are given to its answers at random."""
        super().__init__()
        self._run, self._shuffles, self._made = run, shuffles, list[TrainingStep]()

    def make(self, held: HeldModel) -> TrainingStep:
        run = self._run
        if run.phases[0].objective == "dpo":
            self._made.append(TrainingStep(held.stage, held.fragments, run))
            return self._made[-1]
        sampler = RolloutSampler(run, load_tokenizer(run), RewardSource(run.phases[0].reward), warn=print)
        if self._shuffles:
            score, rng = sampler.reward.score, random.Random(run.seed)
            sampler.reward.score = lambda answers, **state: rng.sample(score(answers, **state), len(answers))
        self.callback(sampler.close)
        self._made.append(GrpoStep(held.stage, held.fragments, run, sampler))
        return self._made[-1]

    @property
    def steps(self) -> int:
        """Of all peers together."""
        return sum(inner.fragments[0].optimizer.steps for inner in self._made)

    def stats(self) -> dict[str, Any]:
        first = self._made[0]
        return first.stats._asdict() if isinstance(first, GrpoStep) and first.stats else {}


def train_with_trl(model: Any, run: RunConfig, task: Any, folder: Path, *, steps: int | None) -> tuple[Any, dict]:
    """(the PEFT model's inner one, its speed) after one pass over the task's rows, or after `steps`."""
    import datasets
    import peft
    import transformers
    import trl

    phase, lora = run.phases[0], run.model.lora
    settings = {
        "output_dir": str(folder),
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "report_to": [],
        "save_strategy": "no",
        "disable_tqdm": True,
        "seed": run.seed,
        "num_train_epochs": 1,
        "max_steps": steps or -1,
        "learning_rate": run.train.learning_rate,
        "lr_scheduler_type": "cosine",
        "warmup_steps": run.train.ramp_steps,
    }
    options = {
        "model": model,
        "processing_class": load_tokenizer(run),
        "train_dataset": datasets.Dataset.from_list(task.train),
        "peft_config": peft.LoraConfig(r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear"),
    }
    if phase.objective == "dpo":
        config = trl.DPOConfig(per_device_train_batch_size=TRL_PAIRS_PER_STEP, beta=phase.beta, **settings)
        trainer = trl.DPOTrainer(args=config, **options)
    else:
        config = trl.GRPOConfig(
            per_device_train_batch_size=run.train.batch_sequences * phase.group_size,
            num_generations=phase.group_size,
            max_completion_length=phase.max_answer_tokens,
            **settings,
        )
        trainer = trl.GRPOTrainer(args=config, reward_funcs=trl_exact, **options)
    ends: list[float] = []

    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            ends.append(time.process_time())

    trainer.add_callback(Clock())
    trainer.train()
    step_s = (ends[-1] - ends[0]) / max(1, len(ends) - 1)  # without the first step, which may compile
    speed = {"steps": len(ends), "cpu_s_per_step": round(step_s, 2)}
    return trainer.model.get_base_model(), speed


def trl_exact(completions: list[Any], answer: list[str], **_: Any) -> list[float]:
    return [exact_reward(said[0]["content"], wanted) for said, wanted in zip(completions, answer, strict=True)]
