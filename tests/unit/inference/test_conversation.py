"""What is remembered of a conversation, and what is forgotten."""

import itertools
from typing import Any

import pytest

from swarm.config import DataConfig, ModelConfig, PhaseConfig, RunConfig
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from swarm.inference.conversation import Conversation
from swarm.inference.generation import PromptFormat, ids_to_text, make_token_sampler
from swarm.inference.opened_model import OpenedModel
from swarm.inference.prompt_format import prompt_format_of_run
from tests.unit.inference.test_generation import Parrot, reads_out


def conversation(says: Parrot, *, length: int = 64, max_tokens: int = 20, mark: int = 0, **how: Any) -> Conversation:
    manner = PromptFormat(sequence_length=length, end=256, num_tokens=257, leading_ids=(299,) * mark)
    target = OpenedModel("a parrot", says, byte_tokenizer(), 300, manner, max_positions=length)
    return Conversation(target, choose=make_token_sampler(manner), max_tokens=max_tokens, **how)


def shown(parrot: Parrot) -> str:
    """All that it was shown of the last question, before it said anything."""
    return ids_to_text(byte_tokenizer(), [token for token in parrot.shown[0][0] if token < 256])


def again(parrot: Parrot, text: str) -> None:
    """From now on it reads out this."""
    parrot.shown.clear()
    parrot.says = lambda ids: [*text.encode(), 256][len(parrot.shown) - 1]


def test_an_answer_grows_and_is_remembered() -> None:
    parrot = reads_out("Hi!")
    talk = conversation(parrot)
    assert list(talk.reply("Hello")) == ["H", "Hi", "Hi!"] and talk.ids == list(b"Hi!")
    assert shown(parrot) == "Hello\n" and talk.turns == [("Hello\n", "Hi!")]
    again(parrot, "Fine.")
    assert list(talk.reply("How are you?"))[-1] == "Fine."
    assert shown(parrot) == "Hello\nHi!\nHow are you?\n"
    talk.forget()
    again(parrot, "Who?")
    list(talk.reply("It is me"))
    assert shown(parrot) == "It is me\n"


def test_plain_text_is_continued() -> None:
    parrot = reads_out(" upon")
    assert list(conversation(parrot).reply("Once", goes_on=True))[-1] == " upon" and shown(parrot) == "Once"


def test_oldest_turns_are_dropped_from_a_full_context() -> None:
    parrot = reads_out("one")
    talk = conversation(parrot, length=40, max_tokens=10)
    for number in range(6):
        again(parrot, "one")
        list(talk.reply(f"question {number}"))
        assert len(parrot.shown[0][0]) <= 30, "the answer has its room"
    assert shown(parrot) == "question 4\none\nquestion 5\n"
    assert talk.turns == [("question 4\n", "one"), ("question 5\n", "one")], "for good"


@pytest.mark.parametrize("mark", [0, 1])
def test_of_a_line_that_is_too_long_the_end_is_shown(mark: int) -> None:
    parrot = reads_out("x")
    talk = conversation(parrot, length=20, max_tokens=4, mark=mark)
    list(talk.reply("0123456789abcdefghijklmnopqrstuvwxyz"))
    assert shown(parrot) == "0123456789abcdefghijklmnopqrstuvwxyz\n"[-(16 - mark) :]
    assert parrot.shown[0][0][:mark] == [299] * mark


def test_prompt_keeps_half_of_the_context() -> None:
    parrot = reads_out("x")
    list(conversation(parrot, length=20, max_tokens=1000).reply("0123456789abcdefghij"))
    assert len(parrot.shown[0][0]) == 10


def test_an_answer_may_end_with_its_line() -> None:
    parrot = reads_out("yes\nno\n")
    talk = conversation(parrot, stop_at_newline=True)
    assert list(talk.reply("?")) == ["y", "ye", "yes", "yes"]
    assert talk.turns == [("?\n", "yes")] and len(parrot.shown) == 4
    assert list(conversation(reads_out("yes\nno")).reply("?"))[-1] == "yes\nno"


def test_interrupted_answer_is_remembered() -> None:
    talk = conversation(reads_out("abcdefgh"))
    said = talk.reply("?")
    assert list(itertools.islice(said, 3)) == ["a", "ab", "abc"]
    said.close()
    assert talk.turns == [("?\n", "abc")] and talk.ids == list(b"abc")


def test_characters_of_several_bytes_come_whole() -> None:
    assert list(conversation(reads_out("漢")).reply("?"))[-1] == "漢"


def tuned_on_documents(parrot, *, source="some/model", objective="causal", max_tokens=300, **options):
    """(a conversation with a model of 1,000 positions after a run with rows of 128 tokens, its warnings)"""
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = "{% for m in messages %}[{{ m.content }}]{% endfor %}"
    model = ModelConfig(source=source, config={"model_type": "llama"})
    run = RunConfig(name="a", model=model, data=DataConfig(stdlib=True), phases=[PhaseConfig(objective=objective)])
    form = prompt_format_of_run(run, tokenizer, 300)
    target = OpenedModel("a parrot", parrot, tokenizer, 300, form, run, max_positions=1000)
    said = []
    return Conversation(
        target, choose=make_token_sampler(form), max_tokens=max_tokens, warn=said.append, **options
    ), said


def test_pretrained_model_reads_the_whole_question_in_its_template():
    parrot = reads_out("yes")
    talk, said = tuned_on_documents(parrot)
    question = "Translate: " + "word " * 180
    assert list(talk.reply(question))[-1] == "yes"
    assert shown(parrot) == f"[{question}]" and not said and not talk.cut_reason


@pytest.mark.parametrize("options", [{"source": None}, {"objective": "prefix"}])
def test_new_or_bidirectional_model_continues_the_text(options):
    parrot = reads_out("yes")
    list(tuned_on_documents(parrot, **options)[0].reply("Hi"))
    assert shown(parrot) == "Hi\n"


def test_old_turns_are_forgotten_and_a_message_that_does_not_fit_is_refused():
    parrot = reads_out("yes")
    talk, said = tuned_on_documents(parrot, context_length=100)
    list(talk.reply("Hi"))
    again(parrot, "no")
    with pytest.raises(ConfigError, match=r"218 tokens is too long.*--context-length allows up to 1,000"):
        list(talk.reply("Shorten: " + "x" * 200 + " Thanks"))
    assert not said
    list(talk.reply("x" * 60))
    assert said == [
        "the oldest turn was forgotten, because the context has 100 tokens. --context-length allows up to 1,000"
    ]
    with pytest.raises(ConfigError, match="too large"):
        tuned_on_documents(parrot, context_length=1001)


@pytest.mark.parametrize("option", ["max_tokens", "context_length"])
def test_cut_answer_names_its_limit(option):
    talk, _ = tuned_on_documents(reads_out("x" * 50), **{option: 20})
    list(talk.reply("Hi"))
    assert "--" + option.replace("_", "-") in talk.cut_reason
