"""How a run's model is asked follows from its last phase; marks are no text, whatever they are called."""

import pytest

from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.export.hf_folder import with_names
from swarm.inference.prompt_format import make_prompt_format


@pytest.mark.parametrize(
    ("objective", "prefix", "mark"),
    [
        ("causal", False, ()),
        ("answers", False, ()),
        ("prefix", True, ()),
        ("ul2", True, (257,)),
        ("ul2r", True, (257,)),
        ("prefix:x", True, ()),
    ],
)
def test_objective_determines_the_prompt_format(objective: str, prefix: bool, mark: tuple[int, ...]) -> None:
    manner = make_prompt_format(byte_tokenizer(), sequence_length=64, objective=objective, vocabulary=300)
    assert (manner.has_bidirectional_prompt, manner.leading_ids) == (prefix, mark)
    assert (manner.sequence_length, manner.end, manner.num_tokens) == (64, 256, 257)


@pytest.mark.parametrize("objective", ["causal", "prefix", "ul2"])
def test_named_special_tokens_are_not_text_tokens(objective: str) -> None:
    """GPT-J's tokenizer names its spare rows, and an exported one ours."""
    named = with_names(byte_tokenizer(), SpecialTokens.of(byte_tokenizer(), 300).names)
    assert len(named) == 300
    assert make_prompt_format(named, sequence_length=8, objective=objective, vocabulary=300).num_tokens == 257


def test_a_vocabulary_without_spare_rows() -> None:
    manner = make_prompt_format(byte_tokenizer(), sequence_length=8, vocabulary=257)
    assert manner.num_tokens == 257 and manner.leading_ids == () and not manner.has_bidirectional_prompt
