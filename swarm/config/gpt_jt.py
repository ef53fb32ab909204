"""GPT-JT's own settings, where the preset `gpt-jt` has others that suit home connections."""

from __future__ import annotations

from dataclasses import replace

from swarm.config.averaging import AveragingConfig
from swarm.config.run import RunConfig, TrainConfig

WARMUP_SHARE = 13_107_200 / 3_540_000_000
"""100 steps, as in the code that was published with CocktailSGD"""
PLAIN_AVERAGING = AveragingConfig(
    tokens_per_round=6_553_600, max_round_s=7200.0, outer_learning_rate=1.0, outer_momentum=0.0
)


def as_published(preset: RunConfig) -> RunConfig:
    """The preset as release 0.7 and earlier ones had it."""
    train = replace(
        preset.train,
        warmup_tokens=round(WARMUP_SHARE * preset.train.total_tokens),
        plateau=TrainConfig.plateau,
        final_learning_rate=1.0,
        betas=(0.9, 0.999),
        vector_rate=TrainConfig.vector_rate,
    )
    return replace(preset, train=train, averaging=PLAIN_AVERAGING)
