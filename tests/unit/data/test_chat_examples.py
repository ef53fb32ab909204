"""Of a chat only the assistant's turns are learned, each with what ends it, whatever the template makes of them."""

import json

import numpy as np
import pytest
from transformers import PreTrainedTokenizerFast

from swarm.data.base.sample import CHAT, Sample, TrainingExample
from swarm.data.examples.chat_examples import ChatExamples
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.examples.row_packing import to_batch
from swarm.data.stream.row_source import pack_rows
from swarm.data.text.chat_template import PLAIN, plain_template
from swarm.data.text.chat_tokens import ChatTokens
from swarm.errors import ConfigError
from tests.unit.data.chat_support import CHATML, examples_of, letter_tokenizer

ASKED = {"role": "user", "content": "France?"}
SAID = {"role": "assistant", "content": "Paris."}
TWO_TURNS = [ASKED, SAID, {"role": "user", "content": "Italy?"}, {"role": "assistant", "content": "Rome."}]


def learned(tokenizer: PreTrainedTokenizerFast, example: TrainingExample) -> list[str]:
    return [tokenizer.decode(example.tokens[first:last]) for first, last in example.answers]


def test_a_chat_is_one_text_with_several_answers() -> None:
    tokenizer = letter_tokenizer()
    (example,) = examples_of(tokenizer, {"messages": TWO_TURNS})
    assert example.tokens.tolist() == tokenizer.apply_chat_template(TWO_TURNS)["input_ids"]
    assert learned(tokenizer, example) == [" Paris.<|end|>", " Rome.<|end|>"]


def test_a_template_that_changes_earlier_turns_gives_each_answer_its_own_prompt() -> None:
    shown = "{{ message.content if loop.last or message.role == 'user' else '-' }}"
    forgets = CHATML.replace("{{ message.content }}", shown)
    tokenizer = letter_tokenizer(forgets)
    found = examples_of(tokenizer, {"messages": TWO_TURNS})
    assert [learned(tokenizer, example) for example in found] == [[" Paris.<|end|>"], [" Rome.<|end|>"]]
    assert "Paris" not in tokenizer.decode(found[1].tokens)


def test_without_a_template_chats_are_plain_words() -> None:
    tokenizer = letter_tokenizer(plain_template(start=True), adds_start=True)
    (example,) = examples_of(tokenizer, {"messages": [{"role": "system", "content": "Be brief."}, *TWO_TURNS]})
    text = "<s>System: Be brief.\nUser: France?\nAssistant: Paris.</s>User: Italy?\nAssistant: Rome.</s>"
    assert tokenizer.decode(example.tokens) == text
    assert learned(tokenizer, example) == [" Paris.</s>", " Rome.</s>"]


def test_a_completion_is_learned_as_it_is_with_its_end() -> None:
    tokenizer = letter_tokenizer(adds_start=True)
    (example,) = examples_of(tokenizer, {"prompt": "The sky is", "completion": "  blue.\n"})
    assert tokenizer.decode(example.tokens) == "<s>The sky is  blue.\n</s>"
    assert learned(tokenizer, example) == ["  blue.\n</s>"]


def test_a_long_chat_is_cut_and_keeps_its_answers() -> None:
    tokenizer = letter_tokenizer()
    asked = {"role": "user", "content": "x" * 100}
    found = examples_of(tokenizer, {"messages": [asked, SAID, asked, SAID]}, length=80)
    assert all(len(example.tokens) <= 80 and example.answers for example in found)
    assert "".join(part for example in found for part in learned(tokenizer, example)) == " Paris.<|end|>" * 2


def test_unsupported_messages_are_rewritten_as_text() -> None:
    strict = "{% if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}" + CHATML
    tokenizer = letter_tokenizer(strict)
    call = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
    calls = {"role": "assistant", "content": "", "tool_calls": [call]}
    (example,) = examples_of(tokenizer, {"messages": [{"role": "system", "content": "Be brief."}, ASKED, calls]})
    assert "user: Be brief.\n\nFrance?" in tokenizer.decode(example.tokens)
    assert '{"name": "add", "arguments": {"a": 1}}' in learned(tokenizer, example)[0]


def test_chats_that_the_template_refuses_are_left_out_and_told_of_once() -> None:
    strict = "{% if messages[0].role != 'user' %}{{ raise_exception('user first') }}{% endif %}"
    tokenizer = letter_tokenizer(strict + PLAIN)
    good, bad, told = {"messages": TWO_TURNS}, {"messages": [SAID, ASKED, SAID]}, []
    assert len(examples_of(tokenizer, bad, good, bad, warn=told.append)) == 1
    assert len(told) == 1 and "user first" in told[0]
    with pytest.raises(ConfigError, match="refuses these chats") as caught:
        examples_of(tokenizer, bad)
    assert "user first" in caught.value.why


def test_all_turns_are_learned_by_choice() -> None:
    chats = [{"messages": TWO_TURNS}, {"prompt": "France?", "completion": " Paris."}]
    groups = [SampleGroup((Sample("a", json.dumps(chat), CHAT),)) for chat in chats]
    maker = ChatExamples(letter_tokenizer(), length=200, end=0, train_on_inputs=True)
    for example in maker.make(groups, np.random.RandomState(0)):
        assert to_batch(pack_rows([example], length=200, pad=0)).num_targets == len(example.tokens) - 1


def test_mixed_chats_and_completions_have_the_same_tokens_together_as_one_by_one():
    tokenizer = letter_tokenizer(adds_start=True)
    chats = [
        {"prompt": "q" * (n % 5), "completion": f" {n}"}
        if n % 3
        else {"messages": [{"role": "user", "content": "q"}, {"role": "assistant", "content": str(n)}]}
        for n in range(150)
    ]
    separate = [one for chat in chats for one in examples_of(tokenizer, chat)]
    assert len(separate) == 150
    for found, wanted in zip(examples_of(tokenizer, *chats), separate, strict=True):
        assert found.tokens.tolist() == wanted.tokens.tolist() and found[1:] == wanted[1:]


@pytest.mark.parametrize(
    "chat",
    [
        {"messages": [{"role": "user", "content": "log " * 50}, SAID]},
        {"messages": [{"role": "system", "content": "log " * 50}, ASKED, SAID]},
        {"prompt": "log " * 50, "completion": "Paris."},
    ],
)
def test_an_answer_is_left_out_rather_than_learned_from_a_cut_prompt(chat) -> None:
    tokenizer, warnings = letter_tokenizer(), []
    maker = ChatExamples(tokenizer, length=64, end=0, cut_prompts=False, warn=warnings.append)
    assert not list(maker.make([SampleGroup((Sample("a", json.dumps(chat), CHAT),))], np.random.RandomState(0)))
    assert "left out" in warnings[0]


def test_only_the_ends_of_a_huge_message_are_tokenized(monkeypatch) -> None:
    tokenizer, sizes, encode = letter_tokenizer(), [], ChatTokens.encode
    monkeypatch.setattr(ChatTokens, "encode", lambda self, text: sizes.append(len(text)) or encode(self, text))
    question = {"role": "user", "content": f"First {'log ' * 100_000}last?"}
    (example,) = examples_of(tokenizer, {"messages": [question, SAID]}, length=128)
    assert all(part in tokenizer.decode(example.tokens) for part in ("First", "[...]", "last?", "Paris."))
    assert max(sizes) < 5_000


@pytest.mark.parametrize(
    ("spans", "length", "wanted"),
    [
        ([[3, 6]], 64, ["A1 ", "A2</s>"]),
        ([[0, 3]], 64, ["Q1 ", "A2</s>"]),
        ([[3, 6]], 8, ["A1 "]),
    ],
)
def test_each_marked_passage_of_a_prompt_is_learned(spans, length, wanted) -> None:
    tokenizer = letter_tokenizer()
    (example,) = examples_of(tokenizer, {"prompt": "Q1 A1 Q2 ", "completion": "A2", "learnt": spans}, length=length)
    assert learned(tokenizer, example) == wanted
    assert "Q1 A1 Q2 A2</s>".startswith(tokenizer.decode(example.tokens))
    assert to_batch(pack_rows([example], length=length, pad=0)).num_targets == sum(
        end - max(1, start) for start, end in example.answers
    )
