"""The tokenizer gets only the ends of a very long row, and the examples are those that the whole row would give."""

import copy
import functools
import json
import random

import numpy as np
import pytest
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from swarm.data.base.sample import CHAT, Sample
from swarm.data.examples import long_texts
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.sources import held_out_split
from swarm.data.text import chat_tokens
from swarm.data.text import tokenizer as tokenizing
from swarm.data.text.special_tokens import SpecialTokens
from swarm.evaluation.dataset import make_dataset
from tests.unit.data.chat_support import CHATML, MARKERS, examples_of

LENGTH, LONG_CHARS = 64, 20_000
THINKING = CHATML.replace(
    "{{ message.content }}",
    "{% if message.reasoning_content %}<think>{{ message.reasoning_content }}</think>{% endif %}{{ message.content }}",
)


def prose(chars, seed=0):
    words = ["the", "cat", "sat,", "na\u00efve", "\u6f22\u5b57", "12", "door.\n", "and", " ", "slept"]
    return " ".join(random.Random(seed).choices(words, k=chars))[:chars]


LONG, OTHER = prose(LONG_CHARS), prose(LONG_CHARS, seed=1)
UNSPACED = "".join(LONG.split())


@functools.cache
def trained(kind):
    """Like GPT-2's, which splits words first, or like Llama 2's, which does not and puts a space before each text."""
    core = Tokenizer(models.BPE())
    is_bytes = kind == "bytes"
    core.pre_tokenizer = pre_tokenizers.ByteLevel(False) if is_bytes else pre_tokenizers.Metaspace(split=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet() if is_bytes else [chr(code) for code in range(10, 127)]
    size = len(alphabet) + 60
    trainer = trainers.BpeTrainer(
        vocab_size=size, special_tokens=MARKERS, initial_alphabet=alphabet, show_progress=False
    )
    core.train_from_iterator([prose(2_000)], trainer)
    return PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>", chat_template=THINKING)


@pytest.fixture(params=["bytes", "pieces"])
def tokenizer(request):
    return copy.copy(trained(request.param))


@pytest.fixture
def calls(monkeypatch):
    """The texts of each call of a tokenizer."""
    seen, call = [], PreTrainedTokenizerFast._encode_plus

    def encode(self, text, *arguments, **options):
        seen.append([text] if isinstance(text, str) else text)
        return call(self, text, *arguments, **options)

    monkeypatch.setattr(PreTrainedTokenizerFast, "_encode_plus", encode)
    return seen


def longest(calls):
    return max(len(text) for texts in calls for text in texts)


def chat(*contents, **last):
    messages = [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(contents)]
    return {"messages": [*messages[:-1], messages[-1] | last]}


def as_sample(record):
    return Sample("a", json.dumps(record, ensure_ascii=False), CHAT)


def pair(*asked, chosen, rejected):
    return as_sample(chat(*asked, chosen) | {"rejected": chat(*asked, rejected)})


CALL = {"type": "function", "function": {"name": "save", "arguments": {"text": LONG}}}
TURNS = [prose(200, seed) for seed in range(100)]
ROWS = {
    "question": ("chat", "causal", as_sample(chat(LONG, "the cat"))),
    "question without spaces": ("chat", "causal", as_sample(chat(UNSPACED, "the cat"))),
    "answers": ("chat", "causal", as_sample(chat("the cat", LONG, "and", OTHER))),
    "reasoning": ("chat", "causal", as_sample(chat("the cat", "sat", reasoning_content=LONG))),
    "thought in an answer": ("chat", "causal", as_sample(chat("the cat", f"{LONG}</think>{OTHER}"))),
    "tool call": ("chat", "causal", as_sample(chat("the cat", "", tool_calls=[CALL]))),
    "many turns": ("chat", "causal", as_sample(chat(*TURNS))),
    "completion": ("chat", "causal", as_sample({"prompt": LONG, "completion": OTHER})),
    "segments": ("chat", "causal", as_sample({"prompt": LONG, "completion": OTHER, "learnt": [[9, 30]]})),
    "pair": ("pairs", "dpo", pair(LONG, chosen=OTHER, rejected="the cat")),
    "pair after many turns": ("pairs", "dpo", pair(*TURNS[1:], chosen="the cat", rejected="and")),
    "pair that differs late": (
        "pairs",
        "dpo",
        pair("the", chosen=f"{LONG} cat {OTHER}", rejected=f"{LONG} 12 {OTHER}"),
    ),
    "pair of completions": (
        "pairs",
        "dpo",
        as_sample({"prompt": LONG, "completion": OTHER, "rejected": {"prompt": LONG, "completion": " cat"}}),
    ),
    "task": ("p3", "answers", Sample("a", OTHER, LONG, "task")),
    "task with a prefix": ("p3", "prefix", Sample("a", "cat", UNSPACED, "task")),
}


def examples(tokenizer, format_name, objective, sample, **options):
    special, warnings = SpecialTokens.of(tokenizer, len(tokenizer)), []
    maker = make_example_maker(
        format_name, objective, tokenizer, special, length=LENGTH, warn=warnings.append, **options
    )
    made = maker.make([SampleGroup((sample,))], np.random.RandomState(0))
    return [(tokens.tolist(), *rest) for tokens, *rest in made], warnings


@pytest.mark.parametrize(
    ("row", "options"),
    [
        *((row, {}) for row in ROWS),
        *((row, {"cut_prompts": False}) for row in ("question", "pair", "task")),
        ("task", {"fill_rows": True}),
    ],
)
def test_a_cut_changes_no_token_mask_or_warning(tokenizer, calls, monkeypatch, row, options):
    cut = examples(tokenizer, *ROWS[row], **options)
    assert longest(calls) < LONG_CHARS / 3
    monkeypatch.setattr(long_texts, "UNCUT_BYTES_PER_TOKEN", 10**6)
    assert cut == examples(tokenizer, *ROWS[row], **options)
    assert bool(cut[0]) == options.get("cut_prompts", True) and longest(calls) >= len(UNSPACED)


@pytest.mark.parametrize(
    ("row", "objective", "options"),
    [
        ("task", "causal", {}),
        ("task", "causal", {"fill_rows": True}),
        ("completion", "causal", {"train_on_inputs": True}),
    ],
)
def test_a_text_that_continues_in_further_rows_is_not_cut(tokenizer, row, objective, options):
    format_name, _, sample = ROWS[row]
    made, _ = examples(tokenizer, format_name, objective, sample, **options)
    assert sum(len(tokens) for tokens, *_ in made) >= len(tokenizer.encode(LONG + OTHER)) - 5


def test_validation_leaves_out_long_rows_without_tokenizing_them(tokenizer, calls):
    rows = [chat(LONG, "cat"), chat("the", LONG), {"task": LONG, "answer": "cat"}, chat("the", "cat")]
    dataset = make_dataset({"rows": rows}, [], tokenizer, length=LENGTH)
    assert (len(dataset.examples), dataset.unusable) == (1, 3) and longest(calls) < LONG_CHARS / 3


@pytest.mark.parametrize("text", [LONG, UNSPACED, "a" * 9_000, LONG[:3_000] + " " * 5_000 + "cat"], ids=len)
def test_a_long_document_is_tokenized_in_windows(tokenizer, calls, monkeypatch, text):
    for name, value in {"LONGEST_WHOLE_BYTES": 2_000, "WINDOW_CHARS": 1_000, "OVERLAP_TOKENS": 32}.items():
        monkeypatch.setattr(tokenizing, name, value)
    monkeypatch.setattr(chat_tokens, "BATCH_BYTES", 1_000)
    found = tokenizing.tokenize_texts(["the", text, "cat"], tokenizer)
    assert longest(calls) <= 2_000
    assert [ids.tolist() for ids in found] == tokenizer(["the", text, "cat"])["input_ids"]


def test_chats_are_tokenized_in_batches(calls):
    chats = [chat(f"the {number}", "cat </s>" if number == 7 else "cat") for number in range(60)]
    together = examples_of(trained("bytes"), *chats)
    assert len(calls) < 10
    alone = [example for one in chats for example in examples_of(trained("bytes"), one)]
    assert [(one.tokens.tolist(), one.answers) for one in together] == [
        (one.tokens.tolist(), one.answers) for one in alone
    ]


@pytest.mark.parametrize("text", [LONG.upper() * 9, UNSPACED * 9, f"A{' ' * 200_000}b "], ids=len)
def test_a_long_prompt_stays_on_its_side_of_the_split(text):
    plain = " ".join(text.casefold().split())
    assert held_out_split.content_key(Sample("a", "b", text, "task")) == held_out_split.content_key(Sample("a", plain))
