"""The settings that a new run gets from its model and the size of its text."""

from dataclasses import replace

import pytest

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig
from swarm.launch.settings import choose_base, choose_fragments, choose_rate, choose_rounds, choose_steps

LLAMA = {"model_type": "llama", "num_hidden_layers": 2, "hidden_size": 4096, "intermediate_size": 14336}


@pytest.mark.parametrize(
    "tokens, longest_chat, length, batch, total",
    [
        (100, 0, 64, 1, 1300),
        (3000, 0, 64, 1, 9000),
        (22_000, 110, 256, 1, 66_000),
        (50_000, 0, 256, 1, 150_000),
        (50_000, 300, 1024, 1, 150_000),
        (400, 50, 128, 1, 2600),
        (30_000_000, 0, 1024, 8, 90_000_000),
    ],
)
def test_a_run_has_three_epochs_in_many_small_steps(tokens, longest_chat, length, batch, total):
    train = choose_steps(tokens, most=1024, longest_chat=longest_chat)
    assert (train.sequence_length, train.batch_sequences, train.total_tokens) == (length, batch, total)


def test_epochs_that_are_asked_for_hold_for_a_tiny_text_too():
    assert [choose_steps(500, most=512, epochs=epochs).total_tokens for epochs in (0.5, 1, 20)] == [250, 500, 10_000]


@pytest.mark.parametrize(
    "layers, width, rates",
    [
        (6, 128, [1e-3, 2e-4]),
        (30, 576, [7e-4, 7e-5]),
        (32, 4096, [1.7e-4, 1.7e-5]),
    ],
)
def test_a_larger_model_gets_a_lower_rate(layers, width, rates):
    assert [choose_rate(layers=layers, width=width, lora=lora) for lora in (True, False)] == rates


@pytest.mark.parametrize(
    "is_bf16, parameters, gigabytes, base",
    [
        (True, 135e6, 8, "bf16"),
        (False, 14e6, 8, "fp32"),
        (False, 1e9, 16, "bf16"),
        (True, 8e9, 48, "bf16"),
        (True, 8e9, 24, "nf4"),
    ],
)
def test_a_base_is_quantized_only_if_memory_is_short(is_bf16, parameters, gigabytes, base):
    assert choose_base(int(parameters), is_bf16=is_bf16, memory_bytes=gigabytes * 10**9) == base


def test_a_large_model_has_more_fragments_and_a_small_one_not_more_than_layers():
    sizes = {(2, 10**6): 2, (30, 135 * 10**6): 4, (28, 6 * 10**9): 28}
    assert {size: choose_fragments(*size) for size in sizes} == sizes


@pytest.mark.slow
def test_rounds_fit_the_run_and_the_connection():
    full = RunConfig(
        name="run",
        model=ModelConfig(config=LLAMA),
        data=DataConfig(stdlib=True),
        fragments=2,
        train=choose_steps(66_000, most=1024),
    )
    lora = replace(full, model=replace(full.model, lora=LoraConfig()))
    rounds = [choose_rounds(run, upload) for run, upload in ((lora, 10**6), (lora, 10**4), (full, 10**7))]
    assert [(one.bits, one.tokens_per_round, one.adaptive) for one in rounds] == [
        (4, 1024, True),
        (2, 1024, True),
        (2, 4096, True),
    ]
    assert [one.error_feedback for one in (*rounds, choose_rounds(lora, 10**6, chosen_bits=2))] == [0, 1, 1, 1]
    assert rounds[0].max_round_s == 60 < rounds[1].max_round_s
    long = replace(lora, train=choose_steps(30_000_000, most=1024))
    assert choose_rounds(long, 10**6).tokens_per_round == 20 * 8192


@pytest.mark.parametrize("gpu_bytes, upload, bits", [(0, 10**5, 4), (2**33, 10**5, 2), (2**33, 10**9, 4)])
def test_a_gpu_that_outpaces_its_line_gets_fewer_bits(monkeypatch, gpu_bytes, upload, bits):
    monkeypatch.setattr("swarm.launch.settings.total_gpu_bytes", lambda: gpu_bytes)
    model = ModelConfig(config=LLAMA, lora=LoraConfig())
    run = RunConfig("run", model, DataConfig(stdlib=True), fragments=2, train=choose_steps(66_000, most=1024))
    assert choose_rounds(run, upload).bits == bits
