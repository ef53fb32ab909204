"""Rows of the usual columns become chats in one form; what cannot be learned from is refused by name."""

import json
from typing import Any

import pytest

from swarm.data.base.sample import CHAT
from swarm.data.text.row_formats import OtherFormat, find_columns, to_sample
from swarm.errors import ConfigError


def chat_of(row: dict[str, Any], **named: Any) -> Any:
    """The chat that a row holds; None if it has no answer."""
    columns = find_columns("chat", list(row), "a.jsonl", **{"text_field": "text", **named})
    sample = to_sample(columns, {name: row[name] for name in columns.names()}, "row 3", name="a#3", task="a")
    assert (sample.name, sample.prompt) == ("a#3", CHAT)
    return json.loads(sample.text) if sample.text else None


def turns_of(row: dict[str, Any], **named: Any) -> list[tuple[str, str]]:
    return [(message["role"], message["content"]) for message in chat_of(row, **named)["messages"]]


SAID = [("user", "Who?"), ("assistant", "Me.")]


@pytest.mark.parametrize(
    ("row", "turns"),
    [
        ({"instruction": "Who?", "input": "", "output": "Me."}, SAID),
        ({"instruction": "Who?", "input": "A. B.", "output": "Me."}, [("user", "Who?\nA. B."), ("assistant", "Me.")]),
        (
            {"instruction": "Who?", "context": "A. B.", "response": "Me.", "category": "qa"},
            [("user", "Who?\nA. B."), ("assistant", "Me.")],
        ),
        ({"system": "Be brief.", "instruction": "Who?", "output": "Me."}, [("system", "Be brief."), *SAID]),
        ({"system_prompt": "Be brief.", "question": "Who?", "response": "Me."}, [("system", "Be brief."), *SAID]),
        ({"question": "Who?", "answer": "Me."}, SAID),
        ({"input": "Who?", "output": "Me."}, SAID),
        ({"messages": [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Me."}]}, SAID),
        ({"conversations": [{"from": "human", "value": "Who?"}, {"from": "gpt", "value": "Me."}]}, SAID),
        (
            {"prompt": [{"role": "user", "content": "Who?"}], "completion": [{"role": "assistant", "content": "Me."}]},
            SAID,
        ),
        (
            {
                "messages": [
                    {"role": "user", "content": [{"type": "text", "text": "Who?"}]},
                    {"role": "assistant", "content": "Me."},
                ]
            },
            SAID,
        ),
    ],
)
def test_the_usual_columns_are_found(row: dict[str, Any], turns: list[tuple[str, str]]) -> None:
    assert turns_of(row) == turns


def test_a_completion_stays_as_it_is() -> None:
    row = {"prompt": "The sky is", "completion": " blue."}
    assert chat_of(row) == row
    assert chat_of({"prompt": "", "completion": "    return 1\n"})["completion"] == "    return 1\n"


def test_columns_that_the_run_names_come_first() -> None:
    row = {"frage": "Who?", "antwort": "Me.", "instruction": "no", "output": "no"}
    assert turns_of(row, prompt_field="frage", text_field="antwort") == SAID
    assert turns_of({"talk": [{"from": "human", "value": "Who?"}, {"from": "gpt", "value": "Me."}]}, text_field="talk")
    pair = {"prompt": "Who?", "chosen": "Me.", "rejected": "You."}
    assert turns_of(pair, prompt_field="prompt", text_field="chosen") == SAID


def test_tools_and_their_calls_are_kept() -> None:
    call = {"type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}
    row = {
        "tools": '[{"name": "add"}]',
        "messages": [
            {"role": "user", "content": "1+1?", "tool_calls": None},
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "content": "2", "tool_call_id": "x"},
        ],
    }
    found = chat_of(row)
    assert found["tools"] == [{"type": "function", "function": {"name": "add"}}]
    asked, called, result = found["messages"]
    assert "tool_calls" not in asked and result["tool_call_id"] == "x"
    assert called["content"] == "" and called["tool_calls"][0]["function"] == {"name": "add", "arguments": {"a": 1}}


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": "Who?", "output": ""},
        {"prompt": "x", "completion": ""},
        {"messages": []},
        {"messages": [{"role": "user", "content": "Who?"}]},
        {"messages": [{"role": "user", "content": None}, {"role": "assistant", "content": "Me."}]},
        {"messages": [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Me.", "weight": 0}]},
    ],
)
def test_without_an_answer_there_is_nothing_to_learn(row: dict[str, Any]) -> None:
    assert chat_of(row) is None


def test_invalid_chat_is_refused_with_advice() -> None:
    with pytest.raises(ConfigError, match="preference pairs"):
        chat_of({"prompt": "Who?", "response_a": "Me.", "response_b": "You."})
    with pytest.raises(ConfigError, match="'messages' holds text and no list"):
        chat_of({"messages": "Hello"})
    with pytest.raises(ConfigError, match="a message of 'narrator'"):
        chat_of({"messages": [{"role": "narrator", "content": "x"}]})
    with pytest.raises(ConfigError, match="row 3: a part of the chat is not text"):
        chat_of({"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": "a.png"}]}]})
    with pytest.raises(ConfigError, match="these are not chats") as caught:
        chat_of({"title": "x", "body": "y"})
    assert "title, body" in caught.value.why


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        (["instruction", "output"], "chat"),
        (["messages"], "chat"),
        (["prompt", "completion"], "chat"),
        (["inputs", "targets"], "p3"),
        (["definition", "inputs", "targets"], "natural-instructions"),
    ],
)
def test_rows_without_a_text_say_what_they_are(fields: list[str], name: str) -> None:
    with pytest.raises(OtherFormat) as caught:
        find_columns("text", fields, "a.jsonl", text_field="text")
    assert caught.value.format_name == name and f"format: {name}" in caught.value.do
