from dataclasses import replace

import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.plan.needs import costs_of
from swarm.train.memory.microbatches import forward_sizes, microbatch_sequences
from swarm.train.optim.long_run_defaults import with_long_run_defaults
from swarm.train.optim.step_size import OwnStep

GPT2 = {"model_type": "gpt2"}
LLAMA = {"model_type": "llama", "hidden_size": 2048, "intermediate_size": 5632, "num_hidden_layers": 20}


def long_run(tokens, config=GPT2):
    train = TrainConfig(sequence_length=1024, total_tokens=tokens)
    run = RunConfig("x", ModelConfig(config=config), DataConfig(stdlib=True), fragments=4, train=train)
    return with_long_run_defaults(run, (), is_pretrained=False)


@pytest.mark.slow
@pytest.mark.parametrize(("tokens", "rows"), [(2 * 10**6, 2), (10**8, 6), (4 * 10**8, 19), (10**10, 36)])
def test_step_grows_with_a_new_run_but_its_microbatches_stay_small(tokens, rows):
    run = long_run(tokens)
    assert run.train.batch_sequences == rows and microbatch_sequences(run) <= 2


@pytest.mark.parametrize(("rows", "sizes"), [(41, [8, 4, 2, 1]), (12, [6, 3, 1]), (5, [5, 2, 1])])
def test_a_cpu_divides_a_large_step_into_passes_of_the_fastest_size(rows, sizes):
    run = long_run(10**8)
    run = replace(run, train=replace(run.train, sequence_length=256, batch_sequences=rows))
    assert forward_sizes(run, on_gpu=False) == sizes


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("config", [GPT2, LLAMA])
def test_muon_is_at_most_a_tenth_of_the_arithmetic(config):
    costs = costs_of(long_run(25 * 10**8, config))
    passes = 3 * sum(costs.forward_flop) * costs.step_tokens
    assert 0 < sum(costs.step_flop) / (passes + sum(costs.step_flop)) <= 0.1


def test_slow_peer_takes_a_part_of_the_step_at_a_lower_rate():
    step = OwnStep(long_run(10**10), 768)
    for tokens_per_s, rows in (30_000, 36), (20, 6), (160, 9):
        step.record(1024 * step.rows / tokens_per_s)
        assert step.rows == rows
    assert step.scale == 0.5


def test_chosen_batch_sizes_keep_whole_steps():
    new = long_run(10**10)
    for rows in (6, 64):
        run = replace(new, train=replace(new.train, batch_sequences=rows))
        step = OwnStep(run, 768)
        step.record(3600)
        assert (step.rows, step.scale) == (run.train.batch_sequences, 1)
