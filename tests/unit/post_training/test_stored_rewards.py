"""Peers of different releases give the same rewards in a stored run."""

import contextlib

import pytest

from swarm.config import ModelConfig, PhaseConfig, RunConfig, SourceConfig
from swarm.data.rewards.reward import Completion, Reward
from swarm.participant.post_training import find_reward


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("name", "answer", "completion", "stored", "new"),
    [
        ("exact", "B", "\uff22", 0, 1),
        ("exact", "it's", "Antwort: it\u2019s", 0, 1),
        ("exact", "it's", "Answer: \u201cit\u2019s\u201d", 1, 1),
        ("number", "5", "The last two are 3,5", 1, 0),
        ("regex", "caf\u00e9", "cafe\u0301", 0, 1),
        ("json", '["caf\u00e9"]', '["cafe\u0301"]', 0, 1),
    ],
)
def test_reward_follows_the_format_of_its_run(name, answer, completion, stored, new):
    for run_format, expected in ((5, stored), (6, new)):
        run = RunConfig(
            name="a",
            model=ModelConfig(source="a/b"),
            sources={"data": SourceConfig(format="prompts", files=["rows.jsonl"])},
            phases=[PhaseConfig(objective="grpo", reward=name, max_answer_tokens=8)],
            format=run_format,
        )
        with contextlib.closing(Reward(find_reward(run, None))) as reward:
            assert reward.score([Completion({"answer": answer}, completion, [])]) == [expected]
