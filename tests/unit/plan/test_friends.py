"""What `--check` says that friends would gain."""

from types import SimpleNamespace

import pytest

from swarm.averaging.methods import fine_tune
from swarm.config import AveragingConfig, LoraConfig, ModelConfig, TrainConfig
from swarm.plan.friends import describe_gain, times_sooner

RUN = SimpleNamespace(
    train=TrainConfig(total_tokens=200_000, sequence_length=250, batch_sequences=1),
    averaging=AveragingConfig(adaptive=True, tokens_per_round=1000),
    model=ModelConfig(source="a/b", lora=LoraConfig()),
    is_private=True,
    has_common_text=True,
)
COSTS = SimpleNamespace(round_bytes=[500_000] * 4, round_values=[1_000_000] * 4)


def test_the_gain_falls_with_the_upload_speed():
    gains = [times_sooner(RUN, COSTS, peers=4, tokens_per_s=100, upload_bytes_per_s=rate) for rate in (1e7, 1e5, 1e4)]
    assert (
        gains[0] == pytest.approx(fine_tune.LORA_LIMITS.speed_up(4), rel=0.01) and gains[0] > gains[1] > gains[2] == 1
    )


@pytest.mark.parametrize("megabits", [5, 20, 100])
@pytest.mark.parametrize("tokens_per_s", [10, 100, 2500, 10_000])
def test_another_friend_never_lengthens_the_forecast(megabits, tokens_per_s):
    machine = {"tokens_per_s": tokens_per_s, "upload_bytes_per_s": megabits * 125e3}
    gains = [times_sooner(RUN, COSTS, peers=peers, **machine) for peers in range(1, 9)]
    assert gains == sorted(gains)


def test_a_run_that_gains_nothing_says_so():
    slow, fast = (describe_gain(RUN, COSTS, tokens_per_s=rate, upload_bytes_per_s=1.25e6) for rate in (100, 50_000))
    assert "1.9 times sooner with one and 3.5 with three, at 10 Mbit/s" in slow
    assert fast.startswith("would not end this run sooner")


def test_a_run_of_few_steps_gains_nothing_on_any_connection():
    run = SimpleNamespace(
        **vars(RUN) | {"train": TrainConfig(total_tokens=10_000, sequence_length=250, batch_sequences=1)}
    )
    assert "too few steps to divide" in describe_gain(run, COSTS, tokens_per_s=10, upload_bytes_per_s=1e9)


@pytest.mark.parametrize("steps, warning", [(172, "read 2.4 times as often"), (800, None)])
def test_a_run_whose_text_friends_would_read_much_more_often_warns_of_overfitting(steps, warning):
    run = SimpleNamespace(
        **vars(RUN) | {"train": TrainConfig(total_tokens=250 * steps, sequence_length=250, batch_sequences=1)}
    )
    text = describe_gain(run, COSTS, tokens_per_s=10, upload_bytes_per_s=1e9)
    assert warning in text if warning else "overfit" not in text


def test_the_owner_is_told_how_many_friends_the_line_can_take():
    fast = {"tokens_per_s": 2000, "upload_bytes_per_s": 2.5e6}
    gains = [times_sooner(RUN, COSTS, peers=peers, all_train=True, **fast) for peers in range(1, 9)]
    assert gains[0] == 1 < gains[1] < gains[2] > max(gains[3:])
    assert "Invite at most 2:" in describe_gain(RUN, COSTS, **fast)
    assert "Invite at most 5:" in describe_gain(RUN, COSTS, tokens_per_s=10, upload_bytes_per_s=2.5e6)
