"""JSON that is data is learned whole, and chats about pictures are refused. A stored run reads both as it did."""

import json

import pytest

from swarm.errors import ConfigError
from tests.unit.data.text.test_layouts import ASKED, A, Q, said

ENTITY = {"type": "model", "text": "X9"}
DATA = [
    [ENTITY],
    [ENTITY, {"type": "brand", "text": "Acme"}],
    {"type": "function", "name": "add", "arguments": {"a": 1}},
    {"type": "system", "value": "Linux"},
    [{"speaker": "bot", "text": "Hello", "mood": "glad"}],
    [{"role": "developer", "content": "Ada"}],
    [{"text": "Paris"}, {"text": "Rome"}],
    [{"role": "user", "content": "Invented?"}, {"role": "assistant", "content": "Yes."}],
    {"messages": [A], "topic": "letters"},
    [],
]


@pytest.mark.parametrize("write", [json.dumps, lambda value: value], ids=["text", "structure"])
@pytest.mark.parametrize("data", DATA, ids=json.dumps)
def test_an_answer_that_is_data_stays_whole(read, data, write):
    (row,) = read([{"instruction": ASKED, "output": write(data)}])
    assert said(row) == [ASKED, json.dumps(data)] and not read.warnings


def test_data_stays_whole_in_prompts_pairs_and_the_answers_for_a_reward(read):
    text = json.dumps([ENTITY])
    assert said(read([{"question": text, "answer": "A"}])[0]) == [text, "A"]
    assert read([{"prompt": ASKED, "completion": text}]) == [{"prompt": ASKED, "completion": text}]
    (pair,) = read([{"prompt": ASKED, "chosen": text, "rejected": "B"}], "pairs")
    assert said(pair) == [ASKED, text]
    assert read([{"prompt": ASKED, "answer": [ENTITY]}], "prompts")[0]["answer"] == text


@pytest.mark.parametrize("data", [[ENTITY], [{"text": "Paris", "label": "place"}], [{"city": "Rome"}], ["a", "b"]])
def test_the_content_of_a_message_can_be_data(read, data):
    (row,) = read([{"messages": [Q, {"role": "assistant", "content": data}]}])
    assert said(row) == [ASKED, json.dumps(data)]


def test_a_text_with_a_further_key_is_no_message_unless_it_is_one_of_a_pair(read):
    answer = json.dumps([A | {"confidence": 0.9}])
    assert said(read([{"question": ASKED, "answer": answer}])[0]) == [ASKED, answer]
    assert said(read([{"prompt": ASKED, "chosen": answer, "rejected": "B"}], "pairs")[0]) == [ASKED, "A"]


@pytest.mark.parametrize(
    "answer", [A, [A], [Q, A], {"messages": [A]}, [{"from": "gpt", "value": "A"}], [{"type": "ai", "content": "A"}]]
)
def test_messages_in_an_answer_are_still_unpacked(read, answer):
    assert said(read([{"question": ASKED, "answer": json.dumps(answer)}])[0]) == [ASKED, "A"]


def test_a_stored_run_goes_on_unpacking_data(read):
    rows = [
        {"instruction": ASKED, "output": json.dumps([ENTITY])},
        {"instruction": ASKED, "output": [{"text": "X"}, {"text": "9"}]},
        {"messages": [Q, {"role": "assistant", "content": [{"text": "X9", "label": "model"}]}]},
    ]
    assert [said(row) for row in read(rows, ignored_marks=["data_values"])] == [[ASKED, "X9"]] * 3


def asking(text, **keys):
    return {"messages": [{"role": "user", "content": text, **keys}, A]}


@pytest.mark.parametrize(
    "row",
    [
        asking("<image>What is it?") | {"images": ["a.jpg"]},
        asking("What is it?") | {"image": "coco/1.PNG"},
        asking("What is said?") | {"audios": ["a.wav"]},
        asking("What is it?\n<image>") | {"asset": "17"},
        asking("<|image_1|>\nWhat is it?"),
        asking("Picture 1: <img>a.jpg</img>\nWhat is it?"),
        asking("What is it?", images=["iVBORw0KGgoAAA"]),
        {"conversations": [{"from": "human", "value": "<video>\nWho?"}, {"from": "gpt", "value": "A"}], "video": "v_1"},
        {"question": "What is it?", "answer": "A", "image_url": "https://example.org/17"},
        {"question": "What is it?", "answer": "A", "file_name": "17.jpg"},
        {"question": "What is it?", "answer": "A", "image": {"bytes": b"\x89PNG", "path": None}},
    ],
    ids=str,
)
def test_a_chat_about_a_picture_is_refused_unless_the_run_is_stored(read, row):
    name = "a.parquet" if isinstance(row.get("image"), dict) else "a.jsonl"
    with pytest.raises(ConfigError, match=r"(?s)about a picture.*only text is trained"):
        read([row] * 3, name=name)
    assert len(read([row] * 3, name=name, ignored_marks=["media"])) == 3


@pytest.mark.parametrize("format_name", ["pairs", "prompts", "cot"])
def test_pairs_prompts_and_tasks_about_pictures_are_refused(read, format_name):
    with pytest.raises(ConfigError, match="about a picture"):
        read([{"prompt": ASKED, "chosen": "A", "rejected": "B", "images": ["a.jpg"]}], format_name)


@pytest.mark.parametrize(
    ("row", "keys"),
    [
        (asking("What does <image> do in SVG?"), {}),
        (asking("<video> does not play. Why?"), {}),
        (asking(ASKED) | {"images": [], "image": None}, {}),
        (asking(ASKED) | {"image": "ubuntu:24.04", "file_name": "https://example.org/a.pdf"}, {}),
        ({"title": "Lamp", "about": "A", "image": "a.jpg"}, {"prompt_field": "title", "text_field": "about"}),
        ({"text": "A caption.", "image": "a.jpg"}, {}),
    ],
    ids=str,
)
def test_other_rows_that_mention_pictures_are_read(read, row, keys):
    assert len(read([row], **keys)) == 1


def test_a_few_chats_about_pictures_are_left_out_and_named(read):
    assert len(read([asking(ASKED)] * 20 + [asking(ASKED) | {"image": "a.jpg"}])) == 20
    assert any("1 of 21 rows" in warning and "picture" in warning for warning in read.warnings)


def test_an_exported_conversation_ends_at_its_first_picture(read):
    turns = [("user", [ASKED]), ("assistant", ["A"]), ("user", [{"content_type": "image_asset_pointer"}, "This?"])]
    turns += [("assistant", ["B"])]
    mapping = {
        str(at): {
            "parent": str(at - 1) if at else None,
            "message": {"author": {"role": role}, "content": {"parts": parts}},
        }
        for at, (role, parts) in enumerate(turns)
    }
    claude = [
        {"sender": role.replace("user", "human"), "text": parts[-1], "files": parts[:-1]} for role, parts in turns
    ]
    for row in {"mapping": mapping, "current_node": "3"}, {"chat_messages": claude}:
        assert said(read([row])[0]) == [ASKED, "A"] and any("first picture" in one for one in read.warnings)
        assert said(read([row], ignored_marks=["media"])[0]) == [ASKED, "A", "This?", "B"]
