"""The preset `gpt-jt` of earlier releases. Its first version had GPT-JT's own averaging and schedule."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from swarm.config.averaging import AveragingConfig
from swarm.config.run import RunConfig, TrainConfig

WARMUP_SHARE = 13_107_200 / 3_540_000_000
"""100 steps, as in the code that was published with CocktailSGD"""
PLAIN_AVERAGING = AveragingConfig(
    tokens_per_round=6_553_600, max_round_s=7200.0, outer_learning_rate=1.0, outer_momentum=0.0
)
_FORMAT_8_SOURCES: dict[str, dict[str, Any]] = {
    "p3": {"revision": "refs/convert/parquet", "files": ["*/train/*.parquet"]},
    "ni": {"revision": "refs/convert/parquet"},
}


def as_in_format_8(preset: RunConfig) -> RunConfig:
    """The preset with the denoisers, the rows of tasks and the revisions of release 0.8 and earlier ones."""
    sources = {
        name: replace(source, fill_rows=False, classification_share=0.0, **_FORMAT_8_SOURCES.get(name, {}))
        for name, source in preset.sources.items()
    }
    return replace(preset, sources=sources, phases=[replace(preset.phases[0], objective="ul2"), *preset.phases[1:]])


def as_published(preset: RunConfig) -> RunConfig:
    """The preset with the schedule and the averaging of release 0.7 and earlier ones."""
    train = replace(
        preset.train,
        warmup_tokens=round(WARMUP_SHARE * preset.train.total_tokens),
        plateau=TrainConfig.plateau,
        final_learning_rate=1.0,
        betas=(0.9, 0.999),
        vector_rate=TrainConfig.vector_rate,
    )
    return replace(preset, train=train, averaging=PLAIN_AVERAGING)
