"""Models that a mask cannot control compute each text of a packed row alone, whole or in stages."""

import copy
from typing import Any

import families
import pytest
import torch

from swarm.model.compute.segment_attention import attention_inputs, model_inputs
from swarm.model.stage import Stage
from swarm.model.structure import structure_of
from swarm.model.support.preparation import ready_to_train
from swarm.model.support.trial import with_structure
from swarm.model.tensors import untie

IDS = torch.randint(3, 64, (2, 12), generator=torch.Generator().manual_seed(1))
SEGMENTS = (((0, 1), (-1, 2), (0, 9)), ((0, 8), (0, 2), (2, 2)))
SPANS = ((0, 0, 3), (0, 3, 12), (1, 0, 8), (1, 8, 10))


def prepared(name: str, **changes: Any) -> Any:
    model = families.make(name, **changes)
    untie(model)
    ready_to_train(with_structure(model))
    return model


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("lfm2", {"layer_types": ["conv", "full_attention"] * 2}),
        ("gemma3_text", {"sliding_window": 4}),
        ("opt", {}),
    ],
)
def test_logits_and_gradients_are_those_of_each_text_alone(name: str, changes: dict[str, Any]) -> None:
    model = prepared(name, **changes)
    stages = [Stage(copy.deepcopy(model), *blocks) for blocks in ((0, 1), (1, 4))]
    how = attention_inputs(SEGMENTS, dtype=torch.float32)
    alone = torch.cat([model(input_ids=IDS[row : row + 1, start:end]).logits[0] for row, start, end in SPANS])
    wanted = torch.autograd.grad(alone.square().sum(), model.get_input_embeddings().weight)[0]
    for logits, first in (
        (model(input_ids=IDS, **model_inputs(model, SEGMENTS)).logits, model),
        (stages[1](stages[0](IDS, **how), **how), stages[0].model),
    ):
        found = torch.cat([logits[row, start:end] for row, start, end in SPANS])
        torch.testing.assert_close(found, alone)
        gradient = torch.autograd.grad(found.square().sum(), first.get_input_embeddings().weight)[0]
        torch.testing.assert_close(gradient, wanted, rtol=1e-4, atol=1e-4)


def test_little_padding_is_computed() -> None:
    model, shapes = prepared("bloom"), []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape)))
    model(input_ids=IDS, **model_inputs(model, SEGMENTS))
    assert shapes == [(2, 9), (2, 3)]


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("name", "changes", "passes"),
    [
        ("mistral", {"sliding_window": 9}, 1),
        ("mistral", {"sliding_window": 8}, 2),
        ("gemma3_text", {"sliding_window": 9}, 1),
        ("gpt_oss", {"sliding_window": 9}, 1),
        ("llama4_text", {"attention_chunk_size": 9, "floor_scale": 10}, 2),
    ],
)
def test_texts_within_the_window_stay_packed_in_a_longer_row(name: str, changes: dict[str, Any], passes: int) -> None:
    model, calls = prepared(name, **changes), []
    alone = torch.cat([model(input_ids=IDS[row : row + 1, start:end]).logits[0] for row, start, end in SPANS])
    model.get_input_embeddings().register_forward_pre_hook(lambda *_: calls.append(1))
    logits = model(input_ids=IDS, **model_inputs(model, SEGMENTS)).logits
    torch.testing.assert_close(torch.cat([logits[row, start:end] for row, start, end in SPANS]), alone)
    assert len(calls) == passes


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("name", "changes"), [("mistral", {"sliding_window": 6}), ("mamba", {})])
def test_a_second_answer_follows_its_prompt_beside_a_row_of_padding(name: str, changes: dict[str, Any]) -> None:
    """Only with its prompt does the answer exceed the window."""
    model = prepared(name, **changes)
    segments = (((0, 1), (-3, 5), (3, 0), (-1, 6)), ((12, 12),))
    logits = model(input_ids=IDS, **model_inputs(model, segments)).logits[0]
    first, second = (model(input_ids=ids[None]).logits[0] for ids in (IDS[0, :6], torch.cat([IDS[0, :3], IDS[0, 6:]])))
    torch.testing.assert_close(logits, torch.cat([first, second[3:]]))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "is_plain"), [("qwen3_5_text", True), ("roberta", False), ("bloom", False)])
def test_the_trial_finds_whether_positions_count_from_zero(name: str, is_plain: bool) -> None:
    assert structure_of(prepared(name)).counts_from_zero == is_plain
