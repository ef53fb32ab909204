"""Rows: every example is in them, whole (or cut, if causal), nothing overlaps, little is empty."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.data.base.batch import count_row_targets
from swarm.data.base.sample import TrainingExample
from swarm.data.examples.objectives import make_objective
from swarm.data.examples.row_packing import PackedRow, Packer, to_batch, to_segments
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.model.compute.segment_attention import are_causal, model_inputs
from swarm.model.loss import held_out_loss
from swarm.train.held_model import build_held_model

PAD = 7_777


def example(number: int, size: int, prefix: int) -> TrainingExample:
    return TrainingExample(np.arange(size, dtype=np.int32) + 100 * number, min(prefix, size - 1))


def segments_of(rows: list[PackedRow]) -> list[tuple[list[int], int]]:
    found = []
    for row in rows:
        first = 0
        for prefix, size in row.segments:
            found.append((row.tokens[first : first + size].tolist(), prefix))
            first += size
    return found


def pack(examples: list[TrainingExample], *, length: int = 32, open_rows: int = 4) -> tuple[list[PackedRow], Packer]:
    packer = Packer(length, PAD, open_rows=open_rows)
    return [row for one in examples for row in packer.add(one)] + packer.flush(), packer


@given(st.lists(st.tuples(st.integers(2, 32), st.integers(0, 31)), max_size=60), st.integers(1, 6))
@settings(max_examples=100, deadline=None)
def test_all_examples_are_in_rows_and_all_else_is_padding(sizes: list[tuple[int, int]], open_rows: int) -> None:
    examples = [example(number, *size) for number, size in enumerate(sizes)]
    rows, packer = pack(examples, open_rows=open_rows)
    for row in rows:
        assert len(row.tokens) == 32 == sum(size for _, size in row.segments) and row.tokens.dtype == np.int32
    found = segments_of(rows)
    padding = [(tokens, prefix) for tokens, prefix in found if PAD in tokens]
    assert all(set(tokens) == {PAD} and prefix == len(tokens) for tokens, prefix in padding), "nothing is learnt of it"
    assert sum(len(tokens) for tokens, _ in padding) == packer.padded
    whole = [(one.tokens.tolist(), one.prefix) for one in examples]
    kept = [one for one in found if PAD not in one[0]]
    assert sorted(one for one in whole if one[1]) == sorted(one for one in kept if one[1]), "what has a prefix is whole"
    causal = sorted(token for tokens, prefix in whole if not prefix for token in tokens)
    assert causal == sorted(token for tokens, prefix in kept if not prefix for token in tokens)
    assert to_batch(rows).tokens.shape == (len(rows), 32) if rows else not examples


def test_example_goes_into_the_tightest_row() -> None:
    packer = Packer(10, PAD, open_rows=3)
    for number, size in enumerate((6, 7, 8)):
        assert packer.add(example(number, size, 1)) == []
    (row,) = packer.add(example(3, 3, 1))
    assert [size for _, size in row.segments] == [7, 3]
    assert [size for row in packer.flush() for _, size in row.segments] == [6, 4, 8, 2]


def test_fullest_row_is_closed_if_an_example_fits_nowhere() -> None:
    packer = Packer(10, PAD, open_rows=2)
    assert packer.add(example(0, 5, 1)) == packer.add(example(1, 7, 1)) == []
    (row,) = packer.add(example(2, 6, 1))
    assert row.segments == ((1, 7), (3, 3)) and row.tokens[7:].tolist() == [PAD] * 3 and packer.padded == 3


def test_a_causal_example_is_cut_to_fill_it() -> None:
    packer = Packer(10, PAD, open_rows=2)
    packer.add(example(0, 5, 1))
    packer.add(example(1, 7, 1))
    (row,) = packer.add(example(2, 6, 0))
    assert row.segments == ((1, 7), (0, 3)) and row.tokens[7:].tolist() == [200, 201, 202]
    assert packer.padded == 0
    packer = Packer(10, PAD, open_rows=1)
    packer.add(example(0, 9, 1))
    (row,) = packer.add(example(1, 5, 0))
    assert row.segments == ((1, 9), (1, 1)), "a single token would teach nothing"


def test_answers_are_segments_that_go_on_and_are_never_cut() -> None:
    tokens = np.arange(12, dtype=np.int32)
    chat = TrainingExample(tokens, 0, ((3, 5), (8, 11)))
    assert to_segments(chat) == [(0, 1), (-2, 4), (-3, 6), (-1, 1)]
    assert count_row_targets(to_segments(chat)) == 5
    assert to_segments(TrainingExample(tokens, 0, ((0, 6), (6, 12)))) == [(0, 12)]
    packer = Packer(20, PAD, open_rows=1)
    packer.add(chat)
    (row,) = packer.add(chat)
    assert row.segments == ((0, 1), (-2, 4), (-3, 6), (-1, 1), (8, 8))
    assert are_causal(to_batch([row]).segments), "such a row needs no mask"


def test_rows_have_little_padding() -> None:
    rng = np.random.RandomState(0)
    sizes = np.clip(rng.lognormal(4.5, 1.0, 3_000).astype(int), 2, 1024)
    _, packer = pack([example(0, size, 1) for size in sizes], length=1024, open_rows=16)
    assert packer.padded < 0.03 * sizes.sum()


@pytest.mark.parametrize("size", [0, 33])
def test_oversized_example_raises_value_error(size: int) -> None:
    with pytest.raises(ValueError, match="in rows of 32"):
        Packer(32, PAD).add(TrainingExample(np.zeros(size, dtype=np.int32), 0))


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", ["causal", "answers", "prefix", "ul2", "ul2r"])
def test_a_model_computes_packed_examples_as_each_alone(name: str) -> None:
    """From documents to logits, and to the mean loss: nothing of one example is in another, padding is in none."""
    model = build_held_model(
        RunConfig(
            name="test",
            fragments=1,
            data=DataConfig(stdlib=True),
            model=ModelConfig(
                config={
                    "model_type": "gptj",
                    "n_layer": 2,
                    "n_embd": 16,
                    "n_head": 2,
                    "rotary_dim": 4,
                    "n_positions": 64,
                    "vocab_size": 320,
                }
            ),
        )
    ).model.eval()
    marks, rng = SpecialTokens.of(byte_tokenizer(), 320), np.random.RandomState(1)
    objective, packer = make_objective(name, sequence_length=48, special=marks), Packer(48, marks.end, open_rows=2)
    documents = [rng.randint(0, 256, size).astype(np.uint16) for size in (5, 70, 20, 11, 33, 2)]
    rows = [row for text in documents for made in objective.examples(text, rng) for row in packer.add(made)]
    batch = to_batch(rows + packer.flush())
    assert batch.segments is not None and batch.num_segments > len(batch) > 2
    total = 0.0
    with torch.no_grad():
        logits = model(input_ids=batch.tokens, **model_inputs(model, batch.segments)).logits
        for tokens, found, row in zip(batch.tokens, logits, batch.segments, strict=True):
            first = 0
            for prefix, size in row:
                part = tokens[None, first : first + size]
                alone = model(input_ids=part, **model_inputs(model, (((prefix, size),),))).logits
                torch.testing.assert_close(found[first : first + size], alone[0], rtol=1e-5, atol=1e-5)
                if count_row_targets([(prefix, size)]):
                    given = max(1, prefix)
                    total += float(functional.cross_entropy(alone[0, given - 1 : -1], part[0, given:], reduction="sum"))
                first += size
    assert held_out_loss(model, batch) == pytest.approx(total / batch.num_targets, rel=1e-5)


def test_rows_of_one_causal_segment_are_a_plain_batch() -> None:
    plain = [PackedRow(np.arange(8, dtype=np.int32), ((prefix, 8),)) for prefix in (0, 1)]
    batch = to_batch(plain)
    assert batch.segments is None and batch.tokens.dtype == torch.int64 and batch.tokens.tolist() == [[*range(8)]] * 2
    mixed = to_batch([*plain, PackedRow(np.arange(8, dtype=np.int32), ((2, 8),))])
    assert mixed.segments == (((0, 8),), ((1, 8),), ((2, 8),)) and mixed.num_targets == 7 + 7 + 6
