"""Converts rows of data sets to samples. `FORMATS` in swarm/config/data.py defines the columns of each format; add new
formats there."""

import contextlib
import hashlib
import json
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from swarm.config.data import CHAT_FORMATS, FORMATS, TASK_COLUMNS, TASK_FORMATS, one_of
from swarm.data.base.sample import CHAT, Sample
from swarm.data.text.cell_values import Note, cell_text, ignore_note, normalize_key, parse_verdict
from swarm.data.text.chat_columns import (
    ANSWERS,
    CHATS,
    CHOSEN,
    GEMINI_MESSAGES,
    LABELS,
    QUESTIONS,
    REJECTED,
    ChatColumns,
    FreeColumns,
    find_chat_columns,
    find_field,
)
from swarm.data.text.chat_rows import as_json, to_chat
from swarm.data.text.layouts import TREE_COLUMNS, Derived, derive_layout, derive_nested, same_column
from swarm.data.text.messages import REASONING
from swarm.data.text.post_training_rows import prompt_text, to_pair, to_prompt
from swarm.errors import ConfigError

TASK_NAME_COLUMNS = ("task_name", "_task_name", "task", "dataset")
"""The first of these columns that a row has names its task."""
_NAMED_LABELS = ("label_text", "label_name", *LABELS)
LABEL_COLUMNS = (*_NAMED_LABELS, "category", "class", "intent", "sentiment")
LABELED_COLUMNS = ("text", "sentence", *QUESTIONS)
"""Tasks can also be rows with one column of each of these two lists."""
ANSWER_COLUMNS = (*LABEL_COLUMNS, *ANSWERS, "summary")
"""Beside a column `text`, these hold its answer."""
UNRANKED_PAIRS = (("response_a", "response_b"), ("response_0", "response_1"))
MAX_FIELDS_SHOWN = 20
_METADATA = re.compile(
    r"(.*_)?(id|idx|index|uuid|url|date|time|timestamp|at|meta|metadata)|n|no|nr|#|unnamed:.*|none,.*|__.*|"
)
"""Names of columns that hold neither a text nor an answer."""
_PROVENANCE = re.compile(
    r"(.*_)?(source|dump|crawl|snapshot|subset|domain|lang|language|title|author|licen[cs]e|path|file|filename|name"
    r"|added|created|year|version|hash|count|length|size|tokens|perplexity)"
)
"""Names of columns that describe a document of a corpus."""
MOST_LABEL_COLUMNS = 3
"""A table with more columns beside its text and its ids is a corpus with metadata, unless one is a label."""
LABEL_HINT = re.compile(r"to learn '(?P<answer>[^']+)' as the answer to '(?P<prompt>[^']+)'")
"""Finds the columns that `Columns.remark` suggests."""
SCORED = "_score_eval"
_REQUIRED_PARTS = ("answer", "prompt", "messages", "rejected")
_OPPOSITES = (
    ("chosen", "rejected"), ("accepted", "rejected"), ("preferred", "rejected"), ("preferred", "dispreferred"),
    ("winner", "loser"), ("good", "bad"),
)  # fmt: skip
_NOUNS = ("response", "answer", "completion", "output", "text", "summary", "messages", "conversation")
_PAIR_FORMS = ("{}", *(form for noun in _NOUNS for form in (f"{noun}_{{}}", f"{{}}_{noun}")))
_CHOICE = re.compile(r"((?:option|choice|answer|ending|sol|ans|op)_?|(?=\D))([a-j\d])")
_SYNONYMS = {
    ("passage", "context"): ("article", "paragraph", "story", "document", "support", "body", "passages", "contexts"),
    ("choices", "options"): ("endings", "candidates", "answer_choices", "multiple_choice_targets"),
    ("answer", *ANSWERS): ("answer_key", "correct_option", "gold_answer", "reference_answer", "expected_answer"),
}
"""Maps the usual names of a part to those that mean the same beside a question."""


def is_scored_task(path: str) -> bool:
    """Whether this file of P3 belongs to a task that lists every choice, right and wrong ones, to measure a model. The
    right ones are in the task of the same name without `SCORED`, too."""
    return any(part.partition(".")[0].endswith(SCORED) for part in path.split("/"))


@dataclass(frozen=True)
class Columns:
    """The column that holds each part of a sample; "" for a part that no column holds."""

    text: str
    prompt: str = ""
    task: str = ""
    definition: str = ""
    row_id: str = ""
    is_correct: str = ""
    """The column that is false in rows of P3 with a wrong answer."""
    chat: ChatColumns | None = None
    is_task: bool = False
    """Whether the question and answer of `chat` are read as a task."""
    kept: tuple[str, ...] = ()
    """All columns of a prompt, which a reward function may read."""
    remark: str = field(default="", compare=False)
    """A warning that names the ignored columns."""

    derived: Mapping[str, Derived] = field(default_factory=dict, compare=False)
    """The columns among the others that the file does not have itself."""
    missing: tuple[str, ...] = ()
    """Optional columns that the run names and these rows lack."""

    def parts(self) -> list[str]:
        """The columns that hold a part, derived ones included."""
        chat = () if self.chat is None else (*self.chat.names(), self.chat.rejected, *self.chat.not_asked)
        parts = (*chat, self.text, self.prompt, self.task, self.definition, self.row_id, self.is_correct)
        return [name for name in parts if name]

    def names(self) -> list[str]:
        """The columns to read from the file."""
        reads = (self.derived[name].reads if name in self.derived else (name,) for name in self.parts())
        return list(self.kept or dict.fromkeys(name for names in reads for name in names))

    @property
    def joins_rows(self) -> bool:
        """Whether each row is one message of a tree (see `join_trees`)."""
        reads = self.derived["messages"].reads if "messages" in self.derived else ()
        return {*TREE_COLUMNS} <= {*reads} and "replies" not in reads


class OtherFormat(ConfigError):
    """The rows have the format `format_name` instead of the one in the run config."""

    def __init__(self, what: str, format_name: str, *, why: str) -> None:
        super().__init__(what, why=why, do=f"use `sources` in the run config, with format: {format_name}")
        self.format_name = format_name


class MissingColumn(ConfigError):
    """The rows lack a column that their format needs."""

    def __init__(self, what: str, fields: Sequence[str], *, why: str, do: str) -> None:
        super().__init__(what, why=why, do=do)
        candidates = _without_metadata(fields)
        is_name = len(candidates) == 1 and re.fullmatch(r"\w{1,40}", candidates[0]) is not None
        self.only_candidate = candidates[0] if is_name else ""
        """The only column that can hold text, if there is exactly one."""


def find_columns(
    format_name: str,
    fields: Sequence[str],
    where: str,
    *,
    text_field: str,
    prompt_field: str | None = None,
    named: Mapping[str, str] | None = None,
    system_prompt: str = "",
    ignored_marks: Sequence[str] = (),
) -> Columns:
    """The columns to read of rows that have these `fields`. `where` names the file or row in errors. The keywords are
    those of a `SourceConfig`, whose `columns` are `named`.

    Raises ConfigError, which lists the fields, if the format needs one that is not there."""
    if format_name in TASK_FORMATS and not _has_usual_task_columns(fields):
        columns = _find_task_columns(fields, where, text_field, prompt_field, named or {})
    else:
        if format_name == "natural-instructions" and not find_field("definition", fields):
            format_name = "p3"
        columns = _find_derived_columns(
            format_name, fields, where, text_field, prompt_field, named or {}, ignored_marks
        )
    if columns.chat is not None:
        chat = replace(columns.chat, default_system=system_prompt, ignored_marks=tuple(ignored_marks))
        columns = replace(columns, chat=chat, kept=tuple(fields) if format_name == "prompts" else ())
    used = columns.names()
    ignored = [name for name in fields if name not in used and f"{name}_pretokenized" not in used]
    return replace(columns, remark=_describe_ignored(ignored, columns, fields)) if ignored else columns


def _has_usual_task_columns(fields: Sequence[str]) -> bool:
    return any(all(find_field(name, fields) for name in pair) for pair in TASK_COLUMNS)


def _find_task_columns(
    fields: Sequence[str], where: str, text_field: str, prompt_field: str | None, named: Mapping[str, str]
) -> Columns:
    """Tasks in any layout of chats, or as a text with its label."""
    task = FreeColumns(fields, {}).take(*TASK_NAME_COLUMNS)
    definition = find_field("definition", fields)
    with contextlib.suppress(ConfigError):
        columns = _find_derived_columns("chat", fields, where, text_field, prompt_field, named)
        if columns.chat is not None and (columns.chat.prompt or columns.chat.messages):
            chat = replace(columns.chat, system="", history="", tools="")
            return replace(columns, task=task, definition=definition, chat=chat, is_task=True)
    free = FreeColumns(fields, {})
    label = free.take(*LABEL_COLUMNS)
    text = free.take(*LABELED_COLUMNS)
    if not (label and text):
        raise ConfigError(
            f"{where}: these are not tasks",
            why=f"they need a question and its answer; {_fields_are(fields)}",
            do="name the columns inputs and targets, prompt and completion, or text and label",
        )
    return Columns(label, text, task, definition)


def _find_derived_columns(
    format_name: str,
    fields: Sequence[str],
    where: str,
    text_field: str,
    prompt_field: str | None,
    named: Mapping[str, str],
    ignored_marks: Sequence[str] = (),
) -> Columns:
    """`_find_columns` among the file's own columns, the nested ones that the run names, and those of its layout."""
    parts = {"answer" if part == "chosen" else part: name for part, name in named.items()}
    if prompt_field is not None:
        parts.setdefault("prompt", prompt_field)
    if text_field != "text" or (prompt_field not in (None, "text") and find_field("text", fields)):
        is_chat = normalize_key(text_field) in (*CHATS, GEMINI_MESSAGES) and prompt_field is None
        parts.setdefault("messages" if is_chat else "answer", text_field)
    derived = {} if parts.keys() & {"messages", "answer"} else derive_layout(fields, format_name)
    if not derived and "prompt_parts" not in ignored_marks:
        taken = {find_field(name, fields) for name in parts.values()}
        derived = {name: one for name, one in derive_spellings(fields).items() if taken.isdisjoint(one.reads)}
    consumed = {name for one in derived.values() for name in one.reads}
    for part, path in parts.items():
        nested = derive_nested(path, fields, is_required=part in _REQUIRED_PARTS)
        if nested is not None and not find_field(path, fields):
            derived[path] = nested
    found = list(dict.fromkeys([*(name for name in fields if name not in consumed), *derived]))
    missing = {part: name for part, name in parts.items() if name and not find_field(name, found)}
    if required := [missing[part] for part in _REQUIRED_PARTS if part in missing]:
        do = "name a column that the rows have with --text-field, --prompt-field or --column; a nested one as a.b"
        raise MissingColumn(f"{where}: no field {required[0]!r}", fields, why=_fields_are(fields), do=do)
    parts = {part: name and find_field(name, found) for part, name in parts.items()}
    chat = find_chat_columns(found, format_name, parts)
    if format_name == "text" and chat is not None and chat.names() == [GEMINI_MESSAGES]:
        chat = None  # search indexes have plain text in this column, so its first value decides
    columns = _find_columns(format_name, found if chat else fields, where, text_field, prompt_field, chat)
    used = {name: one for name, one in derived.items() if name in columns.parts()}
    return replace(columns, derived=used, missing=tuple(missing.values()))


def _describe_ignored(ignored: Sequence[str], columns: Columns, fields: Sequence[str]) -> str:
    names = _listed([repr(name) for name in ignored])
    remark = f"the column {names} is ignored" if len(ignored) == 1 else f"the columns {names} are ignored"
    candidates = _without_metadata(ignored)
    if columns.chat is not None and FreeColumns(ignored, {}).take(*REJECTED):
        return f"{remark}: to learn the preferences, use --lora without --chat (format: pairs)"
    if columns.chat is not None or columns.prompt or not candidates:
        return remark
    if find_chat_columns(fields, "chat", {}) is not None:
        return f"{remark}: to learn the rows as chats, use --chat (format: chat)"
    free = FreeColumns(candidates, {})
    if len(candidates) > MOST_LABEL_COLUMNS:
        answer = free.take(*_NAMED_LABELS)
    else:
        answer = free.take(*ANSWER_COLUMNS) or candidates[0][:60]
    if not answer or (_PROVENANCE.fullmatch(normalize_key(answer)) and normalize_key(answer) not in ANSWER_COLUMNS):
        return remark
    options = f"--prompt-field {shlex.quote(columns.text)} --text-field {shlex.quote(answer)}"
    return f"{remark}: to learn {answer!r} as the answer to {columns.text!r}, use {options}"


def _fields_are(fields: Sequence[str]) -> str:
    return f"the fields are: {_listed(fields)}"


def _without_metadata(fields: Sequence[str]) -> list[str]:
    return [name for name in fields if not _METADATA.fullmatch(normalize_key(name))]


def _listed(names: Sequence[str]) -> str:
    shown = ", ".join(str(name)[:60] for name in names[:MAX_FIELDS_SHOWN])
    return f"{shown}, ..." if len(names) > MAX_FIELDS_SHOWN else shown or "none"


def _find_columns(
    format_name: str,
    fields: Sequence[str],
    where: str,
    text_field: str,
    prompt_field: str | None,
    chat: ChatColumns | None,
) -> Columns:
    """`chat`: the columns of these rows as chats, if they can be read so."""
    wanted = FORMATS[format_name]
    if format_name == "text" and prompt_field is None and (text := find_field(text_field, fields)):
        return Columns(text)
    if format_name == "prompts" and chat is None:
        raise ConfigError(
            f"{where}: these are not prompts",
            why=_fields_are(fields),
            do="name the columns of the prompt and the answer with --prompt-field and --text-field",
        )
    if format_name == "pairs" and not (chat and chat.answer and chat.rejected):
        raise ConfigError(
            f"{where}: these are not preference pairs",
            why=_fields_are(fields),
            do="give each row the columns prompt, chosen and rejected, or name them with --column",
        )
    if not wanted.prompt_and_answer:
        if chat is not None and format_name in CHAT_FORMATS:
            return Columns("", chat=chat)
        raise _no_columns(format_name, fields, where, text_field, prompt_field, is_chat=chat is not None)
    pairs = ([find_field(name, fields) for name in pair] for pair in wanted.prompt_and_answer)
    pair, definition = next(filter(all, pairs), None), wanted.definition and find_field(wanted.definition, fields)
    task = next(filter(None, (find_field(name, fields) for name in TASK_NAME_COLUMNS)), "")
    if pair is None or (wanted.definition and not definition):
        needed = " and ".join(wanted.prompt_and_answer[-1])
        needed = f"{wanted.definition}, {needed}" if wanted.definition else needed
        raise ConfigError(
            f"{where}: these are not rows of format {format_name}",
            why=f"they need {needed}; the columns found are: {_listed(fields)}",
            do=f"choose the format that they have ({one_of(FORMATS)}), or rename the columns",
        )
    prompt, answer = pair
    row_id, is_correct = (name if name in fields else "" for name in (wanted.row_id, "is_correct"))
    return Columns(answer, prompt, task, definition, row_id, is_correct)


def _no_columns(
    format_name: str, fields: Sequence[str], where: str, text_field: str, prompt_field: str | None, *, is_chat: bool
) -> ConfigError:
    """The error for rows without the columns of a text or chat."""
    found = _fields_are(fields)
    if is_chat:
        return OtherFormat(f"{where}: no text, but chats or instructions", "chat", why=found)
    keys = {*map(normalize_key, fields)}
    if any({*pair} <= keys for pair in TASK_COLUMNS) and prompt_field is None:
        name = "natural-instructions" if "definition" in keys else "p3"
        return OtherFormat(f"{where}: no text, but tasks", name, why=found)
    pair = "question and answer with --prompt-field and --text-field (in a run config: prompt_field, text_field)"
    if prompt_field is None and any({*names} <= keys for names in UNRANKED_PAIRS):
        return ConfigError(
            f"{where}: these are preference pairs",
            why=f"no column is called chosen; {found}",
            do="put the better answer of each row into a column `chosen`, or name it: --column chosen=A rejected=B",
        )
    if format_name == "chat" and prompt_field is None and text_field == "text":
        why = f"they need messages, or a prompt and an answer; {found}"
        return ConfigError(f"{where}: these are not chats", why=why, do=f"name the columns of {pair}")
    missing = prompt_field if prompt_field is not None and find_field(text_field, fields) else text_field
    do = f"name the column of the text with --text-field, or those of {pair}"
    return MissingColumn(f"{where}: no field {missing!r}", fields, why=found, do=do)


def to_sample(
    columns: Columns, row: dict[str, Any], where: str, *, name: str, task: str, note: Note = ignore_note
) -> Sample:
    """Turn a row into a sample. `name` and `task` are defaults for rows without such columns. The text is empty if the
    row has no correct answer. `note` receives remarks on what is not learned. Raises ConfigError for a value that is
    not text."""
    if columns.remark:
        note(columns.remark)
    for column in columns.missing:
        note(f"rows without {column!r} are read without it")
    written = row
    try:
        row = row | {column: one.value(row, note) for column, one in columns.derived.items()}
    except ConfigError as error:
        raise ConfigError(f"{where}: {error.what}", why=error.why, do=error.do) from None
    if columns.chat is not None and columns.kept:
        prompt = to_prompt(columns.chat, row, where, note)
        if columns.joins_rows:
            written = {column: value for column, value in written.items() if column != "replies"}
        return Sample(name, as_json(prompt and {**prompt, "row": written}), CHAT)
    if columns.chat is not None and columns.chat.rejected:
        pair = to_pair(columns.chat, row, where, note)
        # with `held_out_by: name`, all pairs of one prompt belong on one side too
        name = name if pair is None else f"pair {hashlib.sha256(prompt_text(pair).encode()).hexdigest()[:16]}"
        return Sample(name, as_json(pair), CHAT)
    if columns.chat is not None:
        chat = to_chat(columns.chat, row, where, note)
        if not columns.is_task:
            return Sample(name, chat, CHAT)
        sample = _as_task(chat, name, clean_text(cell_text(row.get(columns.task)), where, columns.task) or task)
        return sample._replace(definition=clean_text(cell_text(row.get(columns.definition)), where, columns.definition))
    if columns.is_correct and parse_verdict(row.get(columns.is_correct)) is False:
        note(f"answers that {columns.is_correct!r} marks as bad are left out")
        return Sample(name, "")
    if not columns.prompt:
        value = row.get(columns.text)
        if isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
            why = f"{columns.text!r} is a list of messages"
            raise OtherFormat(f"{where}: no text, but a chat", "chat", why=why)
        return Sample(name, clean_text(value, where, columns.text))

    def get(column: str) -> str:
        value = row.get(column)
        if isinstance(value, list):  # several right answers: the first
            value = value[0] if value else None
        return clean_text(cell_text(value) if isinstance(value, (int, float)) else value, where, column)

    definition = get(columns.definition) if columns.definition else ""
    task = get(columns.task) if columns.task else task
    if columns.row_id and row.get(columns.row_id):
        name = f"{task}/{row[columns.row_id]}"  # the id alone is unique in its task at most
    return Sample(name, get(columns.text), get(columns.prompt), task, definition)


def _as_task(chat_json: str, name: str, task: str) -> Sample:
    """A question whose answer is its chain of thought, followed by the result."""
    if not chat_json:
        return Sample(name, "")
    chat = json.loads(chat_json)
    if "completion" in chat:
        return Sample(name, chat["completion"], chat["prompt"], task)
    *asked, said = chat["messages"]
    answer = "\n".join(filter(None, [said.get(REASONING), said["content"]]))
    return Sample(name, answer, "\n".join(message["content"] for message in asked), task)


def clean_text(value: object, where: str, column: str) -> str:
    """A field's value as text that can be stored as UTF-8. null is an empty text: data sets have many.

    Raises ConfigError for anything else that is not a string."""
    if value is None:
        return ""
    if isinstance(value, str):
        return value.encode("utf-8", "replace").decode()  # JSON can spell half a surrogate pair, from a cut emoji
    raise ConfigError(
        f"{where}: {column!r} is not text",
        why=f"it is a {type(value).__name__}",
        do="name a column of strings with --text-field (text_field)",
    )


def derive_spellings(fields: Sequence[str]) -> dict[str, Derived]:
    """The usual columns that some of these `fields` stand for, by name.

    They are used only for a part that no column of chat_columns.py holds."""
    free = FreeColumns(fields, {})
    derived = _pair(fields)
    if free.take(*QUESTIONS):
        for usual, others in _SYNONYMS.items():
            if not any(map(free.has, usual)):
                column = free.take(*others)
                found = same_column(column) if column else _choices(fields) if "choices" in usual else None
                derived |= {usual[0]: found} if found else {}
    return derived


def _pair(fields: Sequence[str]) -> dict[str, Derived]:
    """Two columns whose names differ only in a word such as chosen and rejected."""
    columns = {normalize_key(name): name for name in fields}
    for words in () if columns.keys() & CHOSEN and columns.keys() & REJECTED else _OPPOSITES:
        for better, worse in (map(form.format, words) for form in _PAIR_FORMS):
            if better in columns and worse in columns:
                return {"chosen": same_column(columns[better]), "rejected": same_column(columns[worse])}
    return {}


def _choices(fields: Sequence[str]) -> Derived | None:
    """Columns that count up, such as A to D or option1 and option2. Each choice keeps the label of its column."""
    matches = {name: match for name in fields if (match := _CHOICE.fullmatch(normalize_key(name)))}
    labels = sorted((match[2].upper(), name) for name, match in matches.items())
    counted = "".join(label for label, _ in labels)
    if len(counted) < 2 or not any(order.startswith(counted) for order in ("ABCDEFGHIJ", "0123456789", "123456789")):
        return None
    return Derived((*matches,), lambda row, note: {key: row[name] for key, name in labels if cell_text(row.get(name))})
