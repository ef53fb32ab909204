"""The same conversation gives the same tokens and targets in every convention and container, and whatever is not
learned of a row is named."""

import csv
import gzip
import json
import random
from pathlib import Path

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from swarm.config import SourceConfig
from swarm.data.sources.found_format import with_found_formats
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError
from tests.unit.data.chat_support import examples_of, letter_tokenizer
from tests.unit.data.task_sets import run_over, write_jsonl

WORDS = ["kettle", "caf\u00e9", "a, b; c", 'a "quote"', "two\nlines", "it's", "[1]", "back\\slash", "\u96e8", "x\ty"]
TOOLS = [{"name": "find", "description": "Finds."}]
CONTAINERS = ("a.jsonl", "a.json", "pandas.json", "a.json.gz", "a.csv", "pandas.csv", "a.tsv", "a.parquet", "a.xlsx")
TOKENIZER = letter_tokenizer()


def draw_chat(rng, has_tools):
    """(system, [(question, arguments of a call or None, its result, answer)])"""

    def text():
        return " ".join(["The", *rng.choices(WORDS, k=rng.randint(1, 3))])

    turns = [
        (text(), {rng.choice("xy"): text()} if has_tools else None, text(), text()) for _ in range(rng.randint(1, 3))
    ]
    return rng.choice(["", text()]), turns


def messages(chat, say, call, result, roles=("user", "assistant")):
    found = []
    for question, arguments, observed, answer in chat[1]:
        found += [say(roles[0], question), *([call(arguments), result(observed)] if arguments else [])]
        found.append(say(roles[1], answer))
    return found


def plain(role, text):
    return {"role": role, "content": text}


def with_tools(chat, key, value):
    return {key: value} if chat[1][0][1] else {}


def openai(chat):
    def call(arguments):
        function = {"name": "find", "arguments": json.dumps(arguments)}
        return {**plain("assistant", None), "tool_calls": [{"id": "c1", "type": "function", "function": function}]}

    said = messages(chat, plain, call, lambda text: {**plain("tool", text), "tool_call_id": "c1"})
    tools = with_tools(chat, "tools", [{"type": "function", "function": tool} for tool in TOOLS])
    return {"messages": [plain("system", chat[0])] * bool(chat[0]) + said, **tools}


def old_openai(chat):
    def call(arguments):
        return {"role": "assistant", "function_call": {"name": "find", "arguments": json.dumps(arguments)}}

    said = messages(chat, plain, call, lambda text: {**plain("function", text), "name": "find"})
    return {"Messages": said, "System Prompt": chat[0], **with_tools(chat, "functions", TOOLS)}


def sharegpt(chat):
    def say(role, text):
        return {"from": role, "value": text}

    said = messages(
        chat,
        say,
        lambda arguments: say("function_call", json.dumps({"name": "find", "arguments": arguments})),
        lambda text: say("observation", text),
        ("human", "gpt"),
    )
    return {"conversations": said, "system": chat[0], **with_tools(chat, "tools", json.dumps(TOOLS))}


def parts(chat):
    def say(role, text):
        return {"Role": role.upper(), "Content": [{"type": "text", "value": half} for half in (text[:2], text[2:])]}

    def call(arguments):
        return {"Role": "assistant", "Content": [{"type": "tool_use", "name": "find", "input": arguments}]}

    def result(text):
        return {"Role": "user", "Content": [{"type": "tool_result", "content": text}]}

    said = messages(chat, say, call, result)
    return {"messages": said, "system": chat[0], **with_tools(chat, "tools", TOOLS)}


def alpaca(chat):
    *history, (question, _, _, answer) = chat[1]
    pairs = [[turn[0], turn[3]] for turn in history]
    return {"INSTRUCTION": question, "input": "", "Output": answer, "history": pairs, "system": chat[0]}


def chosen(chat):
    said = openai(chat)["messages"]
    return {"chosen": said, "rejected": [*said[:-1], plain("assistant", "No.")]}


def write(path, rows):
    names = list(dict.fromkeys(name for row in rows for name in row))
    spell = repr if path.stem == "pandas" else json.dumps
    table = [names, *([v if isinstance(v := row[name], str) else spell(v) for name in names] for row in rows)]
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif path.suffix == ".xlsx":
        book = openpyxl.Workbook()
        for cells in [["My chats"], [], *table]:
            book.active.append(cells)
        book.save(path)
    elif path.suffix in (".csv", ".tsv"):
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file, delimiter="," if path.suffix == ".csv" else "\t").writerows(table)
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress(json.dumps(rows, indent=1).encode("utf-16")))
    elif path.suffix == ".json":
        by_column = {name: {str(at): row[name] for at, row in enumerate(rows)} for name in names}
        path.write_text(json.dumps(by_column if path.stem == "pandas" else {"version": 1, "data": rows}))
    else:
        write_jsonl(path, rows)
    return path


def read(path, **source):
    """(chats, warnings) of a source whose format is found."""
    found, told = with_found_formats(run_over({"a": {"files": [str(path)], **source}})).sources["a"], []
    samples = [sample for shard in find_shards(found, warn=told.append) for sample in shard.samples() if sample.text]
    return [json.loads(sample.text) if found.format == "chat" else sample.text for sample in samples], told


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_conventions_and_containers_give_the_same_tokens_and_targets(seed, tmp_path):
    def trained(name, convention):
        found = examples_of(TOKENIZER, *read(write(tmp_path / name, list(map(convention, chats))))[0], length=4096)
        return [(example.tokens.tolist(), example.answers) for example in found]

    rng, has_tools = random.Random(seed), seed % 2 == 1
    chats = [draw_chat(rng, has_tools) for _ in range(3)]
    expected = trained("a.jsonl", openai)
    assert [len(answers) for _, answers in expected] == [len(turns) * (1 + has_tools) for _, turns in chats]
    for convention in [openai, old_openai, sharegpt, parts, *([] if has_tools else [alpaca, chosen])]:
        for name in CONTAINERS:
            assert trained(name, convention) == expected, (convention.__name__, name)


ASKED, SAID = plain("user", "Who?"), plain("assistant", "Me.")
GPT = {"from": "gpt", "value": "Me."}


@pytest.mark.parametrize(("row", "texts", "says"), [
    ({"question": "1+1?", "answer": 2}, ["1+1?", "2"], ""),
    ({"question": "Who?", "answer": {"name": "Me"}}, ["Who?", '{"name": "Me"}'], ""),
    ({"instruction": "Who?", "input": "A", "context": ["B", "C"], "output": "Me."}, ["Who?\nA\nB\nC", "Me."], ""),
    ({"question": "Who?", "choices": ["You", "Me"], "answer": "B"}, ["Who?\nA. You\nB. Me", "B"], ""),
    ({"question": "Who?", "context": "A", "answers": {"text": ["Me.", "I"]}}, ["Who?\nA", "Me."], "only the first"),
    ({"prompt": "Who?", "completion": "Me.", "system": "Hm."}, ["Hm.", "Who?", "Me."], ""),
    ({"question": "Who?", "answer": "Me.", "topic": "x"}, ["Who?", "Me."], "the column 'topic' is ignored"),
    ({"prompt": "Who?", "chosen": "Me.", "rejected": "You."}, ["Who?", "Me."], "'rejected' is ignored"),
    ({"conversations": [ASKED], "chosen": GPT, "rejected": GPT}, ["Who?", "Me."], "'rejected' is ignored"),
    ({"chosen": "\n\nHuman: Who?\n\nAssistant: Me.", "rejected": "x"}, ["Who?", "Me."], "'rejected' is ignored"),
    ({"input": {"messages": [ASKED]}, "preferred_output": [SAID], "non_preferred_output": []}, ["Who?", "Me."], "non_"),
    ({"messages": [ASKED], "response": "Me."}, ["Who?", "Me."], ""),
    ({"messages": [ASKED, SAID], "response": "You."}, ["Who?", "Me."], "'response' is ignored"),
    ({"chat_messages": [{"sender": "human", "text": "Who?"}, {"sender": "assistant", "text": "Me."}]},
     ["Who?", "Me."], ""),
    ({"current_node": "c", "mapping": {
        "root": {"message": None, "parent": None},
        **{node: {"parent": parent, "message": {"author": {"role": role}, "content": {"parts": [text]}}}
           for node, parent, role, text in
           [("a", "root", "user", "Who?"), ("b", "a", "assistant", "Regenerated."), ("c", "a", "assistant", "Me.")]},
    }}, ["Who?", "Me."], ""),
])  # fmt: skip
def test_each_part_of_a_row_is_used_or_named(row, texts, says, tmp_path):
    (chat,), told = read(write_jsonl(tmp_path / "a.jsonl", [row]))
    assert [message["content"] for message in chat["messages"]] == texts
    assert len(told) == bool(says) and all(says in warning for warning in told)


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
@pytest.mark.parametrize("shape", [{"messages": [ASKED, SAID]}, {"prompt": "Who?", "completion": "Me."}])
def test_answers_marked_as_bad_are_left_out_and_counted(name, shape, tmp_path):
    chats, told = read(write(tmp_path / name, [{**shape, "label": label} for label in (False, True, False)]))
    assert len(chats) == 1 and told == ["answers that 'label' marks as bad are left out (2 times in 3 rows)"]


@pytest.mark.parametrize("mark", [{"weight": 0}, {"loss_weight": 0.0}, {"train": False}])
def test_a_message_can_be_marked_as_not_to_learn(mark, tmp_path):
    (chat,), _ = read(write_jsonl(tmp_path / "a.jsonl", [{"messages": [ASKED, {**SAID, **mark}, ASKED, SAID]}]))
    assert len(examples_of(TOKENIZER, chat)[0].answers) == 1


def test_a_key_that_the_first_row_lacks_is_read(tmp_path):
    rows = [{"question": "Who?", "answer": "Me."}, {"question": "Who?", "answer": "Me.", "system": "Hm."}]
    assert [len(chat["messages"]) for chat in read(write_jsonl(tmp_path / "a.jsonl", rows))[0]] == [2, 3]


@pytest.mark.parametrize("row", [
    {"source": "1+1?", "rationale": "Add.", "target": "2"}, {"Question": "1+1?", "Complex_CoT": "Add.", "Response": 2},
    {"problem": "1+1?", "solution": "Add.", "answer": "2"},
])  # fmt: skip
def test_chains_of_thought_are_read_as_chats_and_as_tasks(row, tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [row])
    assert read(path)[0][0]["messages"][1] == {**plain("assistant", "2"), "reasoning_content": "Add."}
    (tmp_path / "by-id.json").write_text(json.dumps({"first": row}))
    for file in (path, tmp_path / "by-id.json"):
        (sample,) = find_shards(SourceConfig(format="cot", files=[str(file)]))[0].samples()
        assert (sample.prompt, sample.text) == ("1+1?", "Add.\n2")


def test_a_table_of_texts_and_labels_needs_its_columns_named(tmp_path):
    path = write(tmp_path / "a.csv", [{"text": "My card?", "category": "card_arrival"}])
    texts, (warning,) = read(path)
    assert texts == ["My card?"] and warning.endswith("use --prompt-field text --text-field category")
    (chat,), told = read(path, prompt_field="text", text_field="category")
    assert [message["content"] for message in chat["messages"]] == ["My card?", "card_arrival"] and not told
    with pytest.raises(ConfigError, match="no field 'txt'"):
        read(path, prompt_field="txt", text_field="category")


def test_the_only_column_of_text_is_taken(tmp_path):
    path = write(tmp_path / "a.csv", [{"id": 1, "body": "Words."}])
    assert read(path) == (["Words."], ["the column 'id' is ignored"])


def test_most_of_the_data_decides_the_format_of_a_folder(tmp_path):
    Path(tmp_path / "README.md").write_text("About the set. " * 100)
    write_jsonl(tmp_path / "a.jsonl", [{"messages": [ASKED, SAID]}] * 3)
    chats, (warning,) = read(tmp_path)
    assert len(chats) == 3 and "README.md" in warning
    Path(tmp_path / "book.txt").write_text("A story. " * 100)
    texts, (warning,) = read(tmp_path)
    assert len(texts) == 2 and "a.jsonl" in warning


ROW = '{"question": "Who?", "answer": "Me, too."}'


@pytest.mark.parametrize(("name", "content"), [
    ("a.csv", 'Question, Answer\nWho?, "Me, too."\n'), ("a.csv", '```csv\nquestion;answer\nWho?;Me, too.\n```\n'),
    ("a.jsonl", f"```json\n// mine\n{ROW},\n```\n"), ("a.json", f"```json\n[\n{ROW}\n]\n```\n"),
])  # fmt: skip
def test_files_that_were_typed_or_pasted_are_read(name, content, tmp_path):
    (tmp_path / name).write_text(content)
    (chat,), told = read(tmp_path / name)
    assert [message["content"] for message in chat["messages"]] == ["Who?", "Me, too."] and not told
