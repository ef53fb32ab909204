"""Rows of pairs and of prompts, in each convention."""

import json

import pytest

from swarm.data.base.sample import Sample
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.examples.post_training import AnswerEncoder, PairRows
from swarm.data.examples.row_packing import to_batch
from swarm.data.text.row_formats import find_columns, to_sample
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from tests.unit.post_training.support import END, run_of

TOKENIZER = load_tokenizer(run_of("dpo"))
Q, YES, NO = ({"role": role, "content": text} for role, text in (("user", "Q"), ("assistant", "y"), ("assistant", "n")))
CHAT, CONTINUED = ("User: Q\nAssistant:", " y<eos>", " n<eos>"), ("It is", " y<eos>", " n<eos>")


def sample_of(format_name, row, notes=None, **fields) -> Sample:
    columns = find_columns(format_name, list(row), "here", **{"text_field": "text", **fields})
    return to_sample(columns, row, "here", name="row", task="", note=([] if notes is None else notes).append)


@pytest.mark.parametrize(
    ("row", "wanted"),
    [
        ({"prompt": "Q", "chosen": "y", "rejected": "n"}, CHAT),
        ({"prompt": [Q], "chosen": [YES], "rejected": [NO]}, CHAT),
        ({"chosen": [Q, YES], "rejected": [Q, NO]}, CHAT),
        ({"prompt": "Q", "chosen": [Q, YES], "rejected": [Q, NO], "messages": [Q, YES]}, CHAT),
        ({"instruction": "Q", "input": "", "chosen": "y", "rejected": "n"}, CHAT),
        (
            {
                "conversations": [{"from": "human", "value": "Q"}],
                "chosen": {"from": "gpt", "value": "y"},
                "rejected": {"from": "gpt", "value": "n"},
            },
            CHAT,
        ),
        ({"input": {"messages": [Q]}, "preferred_output": [YES], "non_preferred_output": [NO]}, CHAT),
        ({"chosen": "\n\nHuman: Q\n\nAssistant: y", "rejected": "\n\nHuman: Q\n\nAssistant: n"}, CHAT),
        ({"prompt": "It is", "chosen": " y", "rejected": " n"}, CONTINUED),
        ({"chosen": "It is y", "rejected": "It is n"}, CONTINUED),
        ({"chosen": [Q, NO, Q, YES], "rejected": [Q, NO, Q, NO]}, (f"{CHAT[0]} n<eos>{CHAT[0]}", *CHAT[1:])),
    ],
)
def test_pair_rows_are_encoded(row, wanted):
    chosen, rejected = AnswerEncoder(TOKENIZER).pair(json.loads(sample_of("pairs", row).text))
    assert chosen.prompt == rejected.prompt
    assert tuple(TOKENIZER.decode(list(ids)) for ids in (*chosen, rejected.answer)) == wanted


def test_pairs_of_one_prompt_are_held_out_together_and_equal_answers_are_left_out():
    notes = []
    one, two, other, equal = (
        sample_of("pairs", {"prompt": prompt, "chosen": chosen, "rejected": "n"}, notes)
        for prompt, chosen in ("Qa", "Qb", "Ra", "Qn")
    )
    assert one.name == two.name != other.name
    assert not equal.text and notes == ["pairs whose two answers are equal are left out"]
    with pytest.raises(ConfigError, match="not preference pairs"):
        sample_of("pairs", {"prompt": "Q", "chosen": "y"})


@pytest.mark.parametrize(("sizes", "kept"), [((200, 3, 4), [4, 5]), ((1, 200, 200), [22, 22]), ((1, 3, 200), [4, 40])])
def test_a_long_pair_is_shortened_with_a_warning(sizes, kept):
    row, warnings = (
        dict(zip(("prompt", "chosen", "rejected"), map(str.__mul__, "Qyn", sizes, strict=True), strict=True)),
        [],
    )
    maker = PairRows(TOKENIZER, length=64, end=END, warn=warnings.append)
    assert to_batch(list(maker.make([SampleGroup((sample_of("pairs", row),))], None))).answer_lengths == [kept]
    assert sum("longer than a row" in warning for warning in warnings) == 1


def test_long_answers_that_differ_only_at_their_end_keep_the_difference():
    row = {"prompt": "Q", "chosen": "x" * 200 + "good", "rejected": "x" * 200 + "bad"}
    groups, warnings = [SampleGroup((sample_of("pairs", row),))], []
    (packed,) = PairRows(TOKENIZER, length=64, end=END, warn=warnings.append).make(groups, None)
    assert "xxgood<eos>xbad<eos>" in TOKENIZER.decode(packed.tokens.tolist())


@pytest.mark.parametrize(
    ("row", "fields", "asked", "answer"),
    [
        ({"question": "Q", "answer": 0, "level": 3}, {}, "Q", "0"),
        ({"question": "Q", "answer": {"a": [1]}}, {}, "Q", '{"a": [1]}'),
        ({"question": "Q", "answer": ["a", "b"]}, {}, "Q", '["a", "b"]'),
        ({"prompt": [Q], "ground_truth": "y"}, {}, [Q], "y"),
        ({"messages": [Q, YES]}, {}, [Q], "y"),
        ({"text": "Q", "label": False}, {"prompt_field": "text", "text_field": "label"}, "Q", "false"),
        ({"prompt": "Q"}, {}, "Q", ""),
        ({"prompt": [Q], "tests": [1]}, {}, [Q], ""),
        ({"messages": [Q]}, {}, [Q], ""),
        ({"prompt": "Q", "answer": ""}, {}, "Q", ""),
        ({"riddle": "Q"}, {"prompt_field": "riddle"}, "Q", ""),
        ({"text": "Q"}, {"prompt_field": "text"}, "Q", ""),
    ],
)
def test_prompt_rows_are_encoded(row, fields, asked, answer):
    notes = []
    record = json.loads(sample_of("prompts", row, notes, **fields).text)
    assert (record["asked"], record["answer"], record["row"], notes) == (asked, answer, row, [])
    assert TOKENIZER.decode(list(AnswerEncoder(TOKENIZER).prompt(record).prompt)) == CHAT[0]


def test_a_prompt_with_a_completion_gets_no_chat_template():
    record = json.loads(sample_of("prompts", {"prompt": "It is", "completion": " y"}).text)
    assert record["answer"] == " y" and bytes(AnswerEncoder(TOKENIZER).prompt(record).prompt) == b"It is"
