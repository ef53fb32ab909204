"""Writing by asking for a token at a time: what is shown to an answerer, and when it ends."""

from collections.abc import Callable, Sequence

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.dataset import Example
from swarm.evaluation.generation import generate_answers
from swarm.inference.generation import (
    PromptFormat,
    generate_tokens,
    ids_to_text,
    make_token_sampler,
    text_to_ids,
)

MANNER = PromptFormat(sequence_length=8, end=256, num_tokens=257)
ROOMY = PromptFormat(sequence_length=60, end=256, num_tokens=257)


class Parrot:
    """Says what a function of what it was shown says, and remembers what that was."""

    def __init__(self, says: Callable[[list[int]], int]) -> None:
        self.says = says
        self.shown: list[tuple[list[int], int]] = []

    def loss(self, batch: Batch, *, on_progress: object = None) -> tuple[float, int]:
        raise NotImplementedError

    def next_logits(self, ids: Sequence[int], *, prefix: int = 0) -> torch.Tensor:
        self.shown.append((list(ids), prefix))
        return torch.nn.functional.one_hot(torch.tensor(self.says(list(ids))), 300).float()


def reads_out(text: str) -> Parrot:
    """Writes this text and then ends, whatever was asked."""
    parrot = Parrot(lambda ids: 256)
    parrot.says = lambda ids: [*text.encode(), 256][len(parrot.shown) - 1]
    return parrot


def last(ids: list[int]) -> int:
    return ids[-1] + 1


def test_generation_stops_at_max_tokens() -> None:
    parrot = Parrot(last)
    found = list(generate_tokens(parrot, [1, 2], MANNER, choose=make_token_sampler(MANNER), max_tokens=3))
    assert found == [3, 4, 5]
    assert parrot.shown == [([1, 2], 0), ([1, 2, 3], 0), ([1, 2, 3, 4], 0)]


def test_end_of_text_token_stops_generation_and_is_omitted() -> None:
    assert list(generate_tokens(Parrot(last), [253], MANNER, choose=make_token_sampler(MANNER), max_tokens=9)) == [
        254,
        255,
    ]


def test_an_empty_prompt_is_the_beginning_of_a_text() -> None:
    parrot = Parrot(lambda ids: 7)
    assert list(generate_tokens(parrot, [], MANNER, choose=make_token_sampler(MANNER), max_tokens=1)) == [7]
    assert parrot.shown == [([256], 0)]


def test_long_prompt_keeps_its_end() -> None:
    parrot = Parrot(lambda ids: 9)
    list(generate_tokens(parrot, list(range(7)), MANNER, choose=make_token_sampler(MANNER), max_tokens=4))
    assert [ids for ids, _ in parrot.shown] == [
        [0, 1, 2, 3, 4, 5, 6],
        [0, 1, 2, 3, 4, 5, 6, 9],
        [1, 2, 3, 4, 5, 6, 9, 9],
        [2, 3, 4, 5, 6, 9, 9, 9],
    ]


def test_prompt_is_a_prefix_after_prefix_training() -> None:
    manner = PromptFormat(sequence_length=8, end=256, num_tokens=257, has_bidirectional_prompt=True, leading_ids=(299,))
    parrot = Parrot(lambda ids: 9)
    list(generate_tokens(parrot, [1, 2, 3, 4, 5], manner, choose=make_token_sampler(manner), max_tokens=5))
    assert parrot.shown == [
        ([299, 1, 2, 3, 4, 5], 6),
        ([299, 1, 2, 3, 4, 5, 9], 6),
        ([299, 1, 2, 3, 4, 5, 9, 9], 6),
        ([299, 2, 3, 4, 5, 9, 9, 9], 5),
        ([299, 3, 4, 5, 9, 9, 9, 9], 4),
    ], "what was written is no part of it, and the mark always is"


@given(st.integers(1, 20), st.integers(1, 30), st.booleans(), st.integers(0, 2))
@settings(max_examples=40, deadline=None)
def test_input_never_exceeds_the_context(prompt: int, tokens: int, prefix: bool, mark: int) -> None:
    manner = PromptFormat(
        sequence_length=8, end=256, num_tokens=257, has_bidirectional_prompt=prefix, leading_ids=(299,) * mark
    )
    parrot = Parrot(lambda ids: 9)
    assert (
        len(list(generate_tokens(parrot, [1] * prompt, manner, choose=make_token_sampler(manner), max_tokens=tokens)))
        == tokens
    )
    for ids, prompted in parrot.shown:
        assert len(ids) <= 8 and ids[:mark] == [299] * mark
        # the prompt's tokens are ones: all of those that are still there, and the mark, see each other
        assert prompted == (mark + ids.count(1) if prefix else 0)


def generate_answer(model, tokenizer, prompt, prompt_format, *, max_tokens, reference=""):
    example = Example("", {"task": prompt}, tuple(text_to_ids(tokenizer, prompt)), reference, max_tokens)
    return next(generate_answers(model, tokenizer, prompt_format, [example])).text


def test_an_answer_ends_with_its_line() -> None:
    tokenizer = byte_tokenizer()
    say = reads_out(" yes\nand more")
    assert generate_answer(say, tokenizer, "Is it?", ROOMY, max_tokens=30) == " yes"
    assert len(say.shown) == 5, "what nobody reads is not asked for"
    assert generate_answer(reads_out("a\nb"), tokenizer, "x", MANNER, max_tokens=30, reference="\n") == "a\nb"
    assert generate_answer(reads_out("abcdef"), tokenizer, "x", MANNER, max_tokens=3) == "abc"
    assert generate_answer(reads_out("\nlate"), tokenizer, "x", MANNER, max_tokens=9) == "", "as HELM counts it"
    assert generate_answer(reads_out(""), tokenizer, "x", MANNER, max_tokens=9) == ""


def test_context_reserves_room_for_the_answer() -> None:
    """Of a prompt that is too long the end is asked, so that all of it stays while the answer is written."""
    parrot = reads_out("abc")
    assert generate_answer(parrot, byte_tokenizer(), "0123456789", MANNER, max_tokens=2) == "ab"
    assert [bytes(ids) for ids, _ in parrot.shown] == [b"456789", b"456789a"]


def test_rows_of_the_vocabulary_without_a_token_are_never_chosen() -> None:
    logits = torch.zeros(300)
    logits[299], logits[5] = 9.0, 1.0
    assert make_token_sampler(MANNER)(logits) == 5
    drawn = make_token_sampler(MANNER, temperature=5.0, seed=1)
    assert max(drawn(logits) for _ in range(200)) < 257


def test_sampling_is_deterministic_for_a_seed() -> None:
    logits = torch.randn(300, generator=torch.Generator().manual_seed(0))
    draws = [[make_token_sampler(MANNER, temperature=1.0, seed=seed)(logits) for _ in range(1)] for seed in (3, 3)]
    assert draws[0] == draws[1]
    some = make_token_sampler(MANNER, temperature=1.0, top_k=2)
    assert len({some(logits) for _ in range(50)}) == 2


@pytest.mark.parametrize("text", ["", "plain", "naïve\n漢字 \t"])
def test_texts_become_ids_and_come_back(text: str) -> None:
    tokenizer = byte_tokenizer()
    assert ids_to_text(tokenizer, text_to_ids(tokenizer, text)) == text
    assert ids_to_text(tokenizer, [*text_to_ids(tokenizer, text), 256]) == text, "marks are no text"
