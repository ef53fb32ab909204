"""Files in the layouts of trainers, tuning services and public data sets, read as a new run reads them."""

import csv
import random

import pytest

from swarm.data.sources.found_format import holds_pairs
from swarm.errors import ConfigError

SYSTEM, Q, A, B = (
    {"role": role, "content": text}
    for role, text in (("system", "S"), ("user", "Which one?"), ("assistant", "A"), ("assistant", "B"))
)
ASKED = Q["content"]


def said(record):
    return [message["content"] for message in record["messages"]]


def gemini(role, text):
    return {"role": role, "parts": [{"text": text}]}


def reply(text, rank=None, *replies, role="assistant"):
    return {"role": role, "text": text, "rank": rank, "replies": list(replies)}


FOLLOW_UP = reply("Why?", None, reply("So."), role="prompter")
TREE = reply(ASKED, None, reply("B", 1), reply("A", 0, FOLLOW_UP), role="prompter")
SPANS = {"text": ["A", "An A"], "answer_start": [0, 3]}


@pytest.mark.parametrize(
    ("row", "wanted"),
    [
        (
            {"systemInstruction": gemini("system", "S"), "contents": [gemini("user", ASKED), gemini("model", "A")]},
            ["S", ASKED, "A"],
        ),
        ({"contents": [gemini("user", ASKED), gemini("model", "A")]}, [ASKED, "A"]),
        ({"input_text": ASKED, "output_text": "A"}, [ASKED, "A"]),
        (
            {
                "schemaVersion": "1",
                "system": [{"text": "S"}],
                "messages": [
                    {"role": "user", "content": [{"text": ASKED}]},
                    {
                        "role": "assistant",
                        "content": [{"reasoningContent": {"reasoningText": {"text": "Hm."}}}, {"text": "A"}],
                    },
                ],
            },
            ["S", ASKED, "A"],
        ),
        ({"messages": [{"role": "User", "content": ASKED}, {"role": "Chatbot", "content": "A"}]}, [ASKED, "A"]),
        ({"question": ASKED, "answer": "A", "prompt": [SYSTEM, Q]}, ["S", ASKED, "A"]),
        ({"instruction": ASKED, "output": "A", "prompt": f"Task: {ASKED}"}, [f"Task: {ASKED}", "A"]),
        ({"prompt": "Be brief.", "question": ASKED, "response": "A"}, [f"Be brief.\n{ASKED}", "A"]),
        ({"question": ASKED, "context": "C", "answers": SPANS}, [f"{ASKED}\nC", "A"]),
        ({"question": ASKED, "answer": {"value": "A", "aliases": ["a"]}}, [ASKED, "A"]),
        (
            {
                "version": "2",
                "data": [
                    {
                        "title": "T",
                        "paragraphs": [
                            {
                                "context": "C",
                                "qas": [
                                    {"question": ASKED, "answers": [{"text": "A", "answer_start": 0}]},
                                    {"question": "What?", "answers": []},
                                ],
                            }
                        ],
                    }
                ],
            },
            [f"{ASKED}\nC", "A"],
        ),
        (
            {"story": "C", "questions": [ASKED, "Why?"], "answers": {"input_text": ["A", "So."]}},
            [f"C\n\n{ASKED}", "A", "Why?", "So."],
        ),
        (TREE, [ASKED, "A", "Why?", "So."]),
        ({"message_tree_id": "1", "prompt": TREE}, [ASKED, "A", "Why?", "So."]),
        ({"question": ASKED, "answers": [{"text": "B", "score": 1}, {"text": "A", "score": 7}]}, [ASKED, "A"]),
        ({"prompt": ASKED, "response_a": "B", "response_b": "A", "winner": "model_b"}, [ASKED, "A"]),
    ],
)
def test_each_layout_gives_its_chat(read, row, wanted):
    assert [*map(said, read([row]))] == [wanted]


def test_a_table_of_messages_is_joined_into_trees_in_any_order(read):
    rows = [
        {"message_id": own, "parent_id": parent, "text": text, "role": role, "rank": rank}
        for own, parent, text, role, rank in (
            ("1", None, ASKED, "prompter", None),
            ("2", "1", "B", "assistant", 1),
            ("3", "1", "A", "assistant", 0),
            ("4", None, "Why?", "prompter", None),
            ("5", "4", "So.", "assistant", None),
        )
    ]
    random.Random(0).shuffle(rows)
    assert sorted(map(said, read(rows, name="a.parquet"))) == [[ASKED, "A"], ["Why?", "So."]]
    assert any("only the one with the best rank" in warning for warning in read.warnings)


def test_the_tools_of_gemini_and_bedrock_are_unwrapped(read):
    function = {"name": "f", "description": "D", "parameters": {"type": "object"}}
    spec = {"toolSpec": {"name": "f", "description": "D", "inputSchema": {"json": {"type": "object"}}}}
    call, result = {"toolUseId": "1", "name": "f", "input": {"x": 1}}, {"toolUseId": "1", "content": [{"text": "R"}]}
    first, second = read(
        [
            {
                "contents": [gemini("user", ASKED), gemini("model", "A")],
                "tools": [{"functionDeclarations": [function]}],
            },
            {
                "toolConfig": {"tools": [spec]},
                "messages": [
                    Q,
                    {"role": "assistant", "content": [{"toolUse": call}]},
                    {"role": "user", "content": [{"toolResult": result}]},
                    A,
                ],
            },
        ]
    )
    assert first["tools"] == second["tools"] == [{"type": "function", "function": function}]
    assert second["messages"][1]["tool_calls"][0]["function"] == {"name": "f", "arguments": {"x": 1}}
    assert second["messages"][2] == {"role": "tool", "content": "R", "tool_call_id": "1"}


def test_plain_text_in_a_column_called_contents_stays_text(read):
    assert read([{"id": 1, "contents": "Words."}]) == ["Words."]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": [Q], "question": ASKED, "chosen": [A], "rejected": [B], "messages": [Q, A]},
        {"messages": [Q, A], "chosen": "A", "rejected": "B"},
        {"prompt": ASKED, "response_0": "B", "response_1": "A", "better_response_id": 1},
        {"conversation_a": [Q, A], "conversation_b": [Q, B], "winner": "model_a"},
        {"context": [Q], "response1": "A", "response2": "B", "overall_preference": -2},
        {"history": ASKED, "human_ref_A": "A", "human_ref_B": "B", "labels": 1},
        {"question": ASKED, "response_j": "A", "response_k": "B"},
        {"prompt": ASKED, "answers": [{"answer": text, "rank": rank} for text, rank in (("B", 3), ("A", 1), ("C", 2))]},
        {"instruction": ASKED, "completions": [{"response": text, "overall_score": n} for n, text in enumerate("BA")]},
        {
            "contents": [gemini("user", ASKED)],
            "completions": [
                {"score": 0, "completion": gemini("model", "B")},
                {"score": 1, "completion": gemini("model", "A")},
            ],
        },
    ],
)
def test_each_layout_gives_its_pair(read, row):
    assert said(*read([row])) == [ASKED, "A"] and holds_pairs(read.source)
    (pair,) = read([row], "pairs")
    assert (said(pair), said(pair["rejected"])) == ([ASKED, "A"], [ASKED, "B"])


def test_a_tie_is_left_out_and_reported(read):
    rows = [{"prompt": ASKED, "response_a": "A", "response_b": "B", "winner": winner} for winner in ("a", "tie")]
    assert len(read(rows, "pairs")) == 1 and "prefers neither answer" in read.warnings[0]


@pytest.mark.parametrize(
    ("row", "asked", "answer"),
    [
        ({"question": ASKED, "answer": "7", "prompt": [SYSTEM, Q]}, [SYSTEM, Q], "7"),
        ({"question": ASKED, "solution": "By rule 3.", "final_answer": "7"}, ASKED, "7"),
        ({"problem": ASKED, "solution": "By rule 3.", "answer": 7}, ASKED, "7"),
        ({"prompt": ASKED, "response": "3", "ground_truth": "7"}, ASKED, "7"),
        ({"messages": [Q, B], "answer": "7"}, [Q], "7"),
        ({"messages": [Q], "reference_answer": "7"}, [Q], "7"),
        ({"prompt": [Q], "reward_model": {"style": "rule", "ground_truth": "7"}, "extra_info": {"n": 1}}, [Q], "7"),
        ({"prompt": ASKED, "label": "7"}, ASKED, "7"),
        ({"question": ASKED, "answers": SPANS}, ASKED, '["A", "An A"]'),
    ],
)
@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_prompts_for_rewards(read, name, row, asked, answer):
    (record,) = read([row], "prompts", name=name)
    assert (record["asked"], record["answer"], record["row"], read.warnings) == (asked, answer, row, [])


def test_a_context_beside_a_prompt_is_reported_and_can_be_appended(read):
    rows = [{"prompt": ASKED, "context": "C", "answer": "7"}]
    assert read(rows, "prompts")[0]["asked"] == ASKED and "--column context=context" in read.warnings[0]
    assert read(rows, "prompts", columns={"context": "context"})[0]["asked"] == f"{ASKED}\nC"


def test_any_column_can_be_named(read):
    row = {"a": {"rules": "S", "turns": [ASKED, "A"]}, "b.c": '{"worse": "B"}'}
    columns = {"system": "a.rules", "prompt": "a.turns.0", "chosen": "a.turns.-1", "rejected": "b.c.worse"}
    (pair,) = read([row], "pairs", columns=columns, name="a.parquet")
    assert (said(pair), said(pair["rejected"])) == (["S", ASKED, "A"], ["S", ASKED, "B"])
    assert read([row], text_field="a.rules") == ["S"]
    assert said(*read([row], "chat", prompt_field="a.turns.0", text_field="b.c.worse")) == [ASKED, "B"]
    with pytest.raises(ConfigError, match=r"no field 'a\.rule'[\s\S]*the keys rules, turns"):
        read([row], text_field="a.rule")
    with pytest.raises(ConfigError, match="no field 'worse'"):
        read([row], "pairs", columns=columns | {"rejected": "worse"})
    assert said(*read([{"messages": [Q, A]}], "chat", columns={"system": "rules"})) == [ASKED, "A"]
    assert read.warnings == ["rows without 'rules' are read without it"]


@pytest.mark.parametrize("format_name", ["chat", "pairs", "prompts"])
def test_the_system_prompt_is_for_rows_that_have_none(read, format_name):
    rows = [{"prompt": prompt, "chosen": "A", "rejected": "B"} for prompt in (ASKED, [SYSTEM, Q])]
    assert [said(record)[:2] for record in read(rows, format_name, system_prompt="T")] == [["T", ASKED], ["S", ASKED]]


@pytest.mark.parametrize(
    ("labels", "kept"),
    [
        ([True, False], 1),
        ([1, 0, None], 2),
        (["good", "bad"], 1),
        ([0, 1, 2], 3),
        ([0, 0], 2),
        (["yes", "no"], 2),
        (["bad", "good", "neutral"], 3),
    ],
)
def test_a_label_is_a_verdict_only_if_all_its_values_are(read, labels, kept):
    rows = [{"question": ASKED, "answer": "A", "label": label} for label in labels]
    assert len(read(rows)) == kept
    assert len(read(rows, "chat", columns={"label": ""})) == len(rows)


@pytest.mark.parametrize(
    "texts",
    [
        ['"Hello," she said.', '"It began.', "It went on.", 'It ended."'],
        ['"It began.', 'It ended."'],
        ['"Hi."', "Bye."],
        ['A 5" nail', '"Well, well."'],
    ],
)
def test_unquoted_tsv_is_read_as_written(read, texts):
    assert read("id\ttext\n" + "".join(f"1\t{text}\n" for text in texts), name="a.tsv") == texts


@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
@pytest.mark.parametrize("texts", [['"Hi."', "Bye."], ["Two\nlines", "Bye."], ["A\ttab"], ['A 5" nail\n\nis long']])
@pytest.mark.parametrize("width", [1, 2])
def test_quoted_tsv_is_unquoted(read, tmp_path, texts, quoting, width):
    with (tmp_path / "written").open("w", newline="") as file:
        csv.writer(file, delimiter="\t", quoting=quoting).writerows([text, "id"][:width] for text in ["text", *texts])
    assert read((tmp_path / "written").read_text(), name="a.tsv") == texts


@pytest.mark.parametrize(
    ("row", "before", "now"),
    [
        ({"instruction": "I", "instances": [{"input": "Q", "output": "B"}]}, "Q", "I\nQ"),
        ({"Question": "Q", "A": "x", "B": 0, "C": "", "Answer": "B"}, "Q", "Q\nA. x\nB. 0"),
        ({"question": "Q", "option2": "y", "option1": "x", "answer": "B"}, "Q", "Q\n1. x\n2. y"),
        ({"article": "P", "question": "Q", "endings": ["x", "y"], "answer": "B"}, "Q", "Q\nP\nA. x\nB. y"),
        ({"question": "Q", "context": "C", "article": "P", "b": 1, "d": 2, "answer": "B"}, "Q\nC", "Q\nC"),
    ],
)
def test_instructions_choices_and_passages_are_asked_unless_ignored(read, row, before, now):
    assert [said(one) for one in read([row], ignored_marks=["prompt_parts"])] == [[before, "B"]]
    assert [said(one) for one in read([row])] == [[now, "B"]]
    assert bool(read.warnings) == (before == now)


def test_unused_keys_beside_a_list_of_rows_are_reported(read):
    assert len(read([{"hint": [["H"]], "data": [{"input": "Q", "output": "A"}]}])) == 1
    assert read.warnings == ["the column 'hint' is ignored"]


@pytest.mark.parametrize("names", [("response_chosen", "response_rejected"), ("Good Answer", "Bad Answer")])
def test_opposite_names_are_a_pair(read, names):
    rows = [{"question": "Q", "score_chosen": 2, "score_rejected": 1, names[0]: "A", names[1]: "B"}]
    assert read(rows) and holds_pairs(read.source)
    (pair,) = read(rows, "pairs")
    assert (said(pair), said(pair["rejected"])) == (["Q", "A"], ["Q", "B"])


def segments(*parts, key="label"):
    return {"segments": [{key: text.isupper(), "text": text} for text in parts]}


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
@pytest.mark.parametrize(
    ("row", "wanted"),
    [
        (segments("q ", "A"), {"prompt": "q ", "completion": "A"}),
        (segments("s ", "q ", "A", "B", " end", key="train"), {"prompt": "s q ", "completion": "AB"}),
        (segments("q ", "A ", "r ", "B") | {"id": 3}, {"prompt": "q A r ", "completion": "B", "learnt": [[2, 4]]}),
    ],
)
def test_only_the_marked_segments_of_a_row_are_learned(read, name, row, wanted):
    assert read([row, segments("q ")] if "label" in row["segments"][0] else [row], name=name) == [wanted]
    assert read([row | {"source": "web"}], "chat", name=name) == [wanted]


def test_a_segment_without_a_text_is_empty(read):
    row = {"segments": [{"label": False, "text": None}, *segments("q ", "A")["segments"]]}
    assert read([row]) == [{"prompt": "q ", "completion": "A"}]


def test_segments_stay_documents_without_marks_and_in_a_stored_run(read):
    assert read([{"segments": [{"start": 0, "text": "a"}, {"start": 1, "text": "b"}]}]) == ["a", "b"]
    assert read([segments("q ", "A")], ignored_marks=["segments"]) == ["q ", "A"]


@pytest.mark.parametrize("mark", [{"loss": False}, {"masked": True}, {"step_loss_mask": 0}, {"trainable": "false"}])
def test_a_message_that_is_marked_in_any_spelling_is_not_learned(read, mark):
    (chat,) = read([{"messages": [Q, A | mark, Q, B]}])
    assert [message.get("weight") for message in chat["messages"]] == [None, 0, None, None]


def test_a_row_with_a_weight_of_zero_is_left_out_unless_that_column_holds_other_numbers(read):
    assert len(read([{"messages": [Q, A], "weight": weight} for weight in (1, 0, 1)])) == 2
    assert len(read([{"messages": [Q, A], "weight": weight} for weight in (72, 0, 1)])) == 3


def test_a_message_of_which_only_a_part_is_marked_is_refused(read):
    parts = [{"type": "text", "text": "A", "weight": weight} for weight in (0, 1)]
    with pytest.raises(ConfigError, match="segments"):
        read([{"messages": [Q, {"role": "assistant", "content": parts}]}])


@pytest.mark.parametrize(("name", "delimiter"), [("a.csv", ","), ("a.csv", ";"), ("a.tsv", "\t")])
def test_a_row_may_omit_its_last_cells_unless_one_is_needed(read, name, delimiter):
    lines = ["question,answer,system,notes", "q,a", "q,b,S", "q,c,,checked"]
    table = "\n".join(lines).replace(",", delimiter)
    assert [said(chat) for chat in read(table, name=name)] == [["q", "a"], ["S", "q", "b"], ["q", "c"]]
    with pytest.raises(ConfigError, match="1 of 4 rows are bad"):
        read(f"{table}\nthe rest of a line", name=name)
