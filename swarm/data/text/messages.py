"""Messages and tools of any convention, in the form that chat templates of `transformers` take.

    {"role": "assistant", "content": "..", "reasoning_content": "..", "weight": 0,
     "tool_calls": [{"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}]}

Only `role` and `content` are always there. Functions raise ConfigError, to which the caller adds the place of the row.
"""

import re
from collections.abc import Sequence
from typing import Any

from swarm.data.text.cell_values import Note, cell_text, normalize_key, parse_cell, parse_verdict
from swarm.errors import ConfigError

Message = dict[str, Any]
REASONING = "reasoning_content"
_CALL = "function_call"
_SPELLINGS = {
    "user": ("user", "human", "prompter"),
    "assistant": ("assistant", "gpt", "model", "bot", "ai", "chatgpt", "bard", "bing", "chatbot"),
    "system": ("system",),
    "developer": ("developer",),
    "tool": (
        "tool", "function", "observation", "ipython", "function_response", "tool_response", "tool_result",
        "function_call_output",
    ),
    _CALL: (_CALL, "tool_call"),
}  # fmt: skip
_ROLES = {spelling: role for role, spellings in _SPELLINGS.items() for spelling in spellings}
ROLE_KEYS = ("role", "from", "sender", "speaker", "author")
CONTENT_KEYS = ("content", "value", "text", "parts", "output", "refusal")
WEIGHT_KEYS = ("weight", "loss_weight", "train", "training", "trainable", "loss", "loss_mask", "step_loss_mask")
_MASK_KEYS = ("masked", "mask")
MARK_KEYS = (*WEIGHT_KEYS, "label", *_MASK_KEYS)
REASONING_KEYS = (REASONING, "reasoning", "thinking")
CALL_PARTS = ("tool_call", "tool_use", "tooluse", _CALL, "functioncall")
_MEDIA_PART = re.compile(r"(input_|output_)?(image|audio|video|file|document)(_url|_file)?|(inline|file)_?data")
TEXT_PARTS = ("text", "input_text", "output_text", "refusal")
_SPEAKER = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant|USER|ASSISTANT|SYSTEM|FUNCTION RESPONSE): ")
SYSTEM_ROLES = ("system", "developer")
_WHOLE = "a message is learnt whole"
_USE_SEGMENTS = "use weight: 0 or 1, or write the row as segments with a text and a label"


def is_message(value: object) -> bool:
    """Whether a value has a known role and says something, unlike other JSON that an answer may consist of."""
    if not isinstance(value, dict):
        return False
    says = not by_key(value).keys().isdisjoint((*CONTENT_KEYS, "tool_calls", _CALL, "arguments"))
    return says and role_of(value) is not None


def role_of(item: dict[str, Any]) -> str | None:
    """The usual spelling of a message's role, if it has a known one."""
    return _ROLES.get(normalize_key(_pop(by_key(item), *ROLE_KEYS, "type")))


def part_kind(keys: dict[str, Any]) -> Any:
    """What a part of a message is, by its type or else by its key."""
    return keys.get("type", "text" if keys.keys() & {"text", "value"} else next(iter(keys), "text"))


def is_media_part(part: object) -> bool:
    return isinstance(part, dict) and _MEDIA_PART.fullmatch(str(part_kind(by_key(part)))) is not None


def is_plain(item: object) -> bool:
    """Whether this is a message in the usual form, with nothing but its role and a text."""
    if not isinstance(item, dict) or len(item) != 2:
        return False
    return isinstance(item.get("content"), str) and item.get("role") in ("user", "assistant", "system")


def pop_mark(keys: dict[str, Any]) -> bool | None:
    """Remove the marks of a message or a segment, and return whether it is to be learned; None if it has none."""
    marks = [parse_verdict(keys.pop(key)) for key in (*WEIGHT_KEYS, "label") if key in keys]
    masks = [parse_verdict(keys.pop(key)) for key in _MASK_KEYS if key in keys]
    if False in marks or True in masks:
        return False
    return True if True in marks or False in masks else None


def read_segments(value: object) -> list[tuple[str, bool]] | None:
    """(text, whether it is learned) of each item of a list such as [{"label": false, "text": ..}], which is one text
    without a chat template. None for any other value."""
    items = parse_cell(value)
    if not isinstance(items, list) or not all(isinstance(item, dict) and not is_message(item) for item in items):
        return None
    segments = [(keys.get("text", ""), pop_mark(keys)) for keys in map(by_key, items)]
    if all(mark is None for _, mark in segments) or not any(text for text, _ in segments):
        return None
    return [(cell_text(text), mark is not False) for text, mark in segments]


def read_messages(items: Sequence[object], note: Note) -> list[Message]:
    messages: list[Message] = []
    for item in items:
        if not isinstance(item, dict):
            raise ConfigError(
                "a message has no role",
                why=f"it is a {type(item).__name__}",
                do='write each as {"role": "user", "content": "..."}',
            )
        if is_plain(item):
            messages.append({"role": item["role"], "content": item["content"]})
            continue
        keys = by_key(item)
        role = _role(_pop(keys, *ROLE_KEYS, "type"))
        new = _read_message(role, keys, note)
        if role == _CALL and messages and messages[-1]["role"] == "assistant":  # several calls of one turn
            messages[-1].setdefault("tool_calls", []).extend(new[0].get("tool_calls", []))
            messages[-1]["content"] += new[0]["content"]
        else:
            messages += new
    return messages


def read_transcript(text: str) -> list[Message]:
    """The messages of a text such as "Human: Hi\\n\\nAssistant: Hello"; none if it does not begin with a speaker."""
    before, *parts = _SPEAKER.split(text)
    said = [] if before else zip(parts[::2], parts[1::2], strict=True)
    return [{"role": _role(role), "content": words.strip().removesuffix(" <|endoftext|>")} for role, words in said]


def read_tools(value: object) -> list[Any]:
    """Descriptions of tools, each as {"type": "function", "function": {"name": .., "parameters": ..}}."""
    tools = []
    for tool in (tool for entry in _dictionaries(value, "the list of tools") for tool in _unwrapped_tools(entry)):
        if "function" not in tool and "name" in tool:
            function = {("parameters" if key == "input_schema" else key): tool[key] for key in tool if key != "type"}
            tool = {"function": function}
        tools.append({"type": "function", **tool})
    return tools


def _unwrapped_tools(entry: dict[str, Any]) -> list[dict[str, Any]]:
    """Gemini and Bedrock wrap their tools in further objects."""
    keys = by_key(entry)
    if inner := _pop(keys, "functiondeclarations", "function_declarations", "tools"):
        return [tool for one in _dictionaries(inner, "the list of tools") for tool in _unwrapped_tools(one)]
    if not isinstance(spec := keys.get("toolspec"), dict):
        return [entry]
    schema = spec.get("inputSchema")
    parameters = parse_cell(schema.get("json", schema)) if isinstance(schema, dict) else {}
    return [{**{key: value for key, value in spec.items() if key != "inputSchema"}, "parameters": parameters}]


def _read_message(role: str, keys: dict[str, Any], note: Note) -> list[Message]:
    """One message, after the results of tools that its content holds."""
    message: Message = {"role": "assistant" if role == _CALL else role, "content": ""}
    results: list[Message] = []
    contents = [keys.pop(key) for key in CONTENT_KEYS if key in keys]
    content = next((content for content in contents if content not in ("", [])), "")
    if role == _CALL and "name" in keys and not content:
        keys = {"tool_calls": keys}
    elif role == _CALL:
        thought, end, calls = cell_text(content).rpartition("</think>")
        message["content"], keys["tool_calls"] = thought + end, re.sub(r"</?tool_call>", "", calls)
    elif isinstance(content, list) and content and all(_is_part(part, role) for part in content):
        marks = {pop_mark(by_key(part)) is False for part in content if isinstance(part, dict)}
        if role == "assistant" and len(marks) > 1:
            raise ConfigError("a part of a message is not to be learnt", why=_WHOLE, do=_USE_SEGMENTS)
        if marks == {True}:
            message["weight"] = 0
        for part in content:
            _add_part(part, message, results)
    else:
        message["content"] = cell_text(content)
    if reasoning := cell_text(_pop(keys, *REASONING_KEYS)):
        message[REASONING] = reasoning
    for call in _dictionaries(_pop(keys, "tool_calls", _CALL), "a tool call"):
        message.setdefault("tool_calls", []).append(_read_call(call))
    if pop_mark(keys) is False:
        message["weight"] = 0
    if "train_detail" in keys:
        raise ConfigError("a message has train_detail", why=_WHOLE, do=_USE_SEGMENTS)
    if (call_id := _pop(keys, "tool_call_id", "call_id")) is not None:
        message["tool_call_id"] = cell_text(call_id)
    for key in keys.keys() - {"name", "type", "id", "tool_calls", _CALL}:
        note(f"the key {key[:40]!r} of messages is ignored, unless the chat template uses it")
    return results if results and not message["content"] else [*results, {**keys, **message}]


def _is_part(part: object, role: str) -> bool:
    """The result of a tool may be any list, and is then kept as JSON."""
    if role == "tool":
        return isinstance(part, dict) and part.get("type") in TEXT_PARTS
    return isinstance(part, (str, dict))


def _add_part(part: str | dict[str, Any], message: Message, results: list[Message]) -> None:
    keys = {"text": part} if isinstance(part, str) else by_key(part)
    kind = part_kind(keys)
    keys.pop("type", None)
    if kind in TEXT_PARTS and keys.get("thought") is True:  # Gemini
        kind = "thinking"
    if kind in TEXT_PARTS:
        message["content"] += cell_text(_pop(keys, "text", "value", "content", "refusal"))
    elif kind in ("reasoning", "thinking"):
        message[REASONING] = message.get(REASONING, "") + cell_text(_pop(keys, kind, "text", "value"))
    elif kind == "reasoningcontent":  # Bedrock: {"reasoningText": {"text": ..}}
        thought = keys.get(kind)
        while isinstance(thought, dict):
            thought = _pop(by_key(thought), "reasoningtext", "text")
        message[REASONING] = message.get(REASONING, "") + cell_text(thought)
    elif kind == "toolresult" and isinstance(found := keys.get(kind), dict):
        texts = (_pop(by_key(one), "text", "json") for one in _dictionaries(found.get("content"), "a result"))
        result = {"content": "".join(map(cell_text, texts)), "tool_call_id": found.get("toolUseId")}
        results += _read_message("tool", by_key(result), lambda remark: None)
    elif kind in CALL_PARTS:
        calls = _dictionaries(_pop(keys, kind, "value") or keys, "a tool call")
        message.setdefault("tool_calls", []).extend(map(_read_call, calls))
    elif kind in ("tool_result", "functionresponse"):
        result = {"content": _pop(keys, "content", "value", kind), "tool_call_id": keys.get("tool_use_id")}
        results += _read_message("tool", by_key(result), lambda remark: None)
    else:
        raise ConfigError(
            "a part of the chat is not text",
            why=f"it is of type {str(kind)[:40]!r}",
            do="only text is trained: leave the part or the row out",
        )


def _read_call(call: dict[str, Any]) -> dict[str, Any]:
    keys = by_key(call)
    function = parse_cell(keys.get("function"))
    function = by_key(function) if isinstance(function, dict) else keys
    if not isinstance(name := function.get("name"), str):
        raise ConfigError("a tool call has no name", do='write it as {"name": "...", "arguments": {...}}')
    arguments = parse_cell(_pop(function, "arguments", "parameters", "args", "input")) or {}
    call_id = _pop(keys, "call_id", "id", "tooluseid")
    found = {"type": "function", "function": {"name": name, "arguments": arguments}}
    return found if call_id is None else {"id": cell_text(call_id), **found}


def _dictionaries(value: object, what: str) -> list[dict[str, Any]]:
    """The dictionaries in `value`: a list or a single one, each of which may be JSON text."""
    parsed = parse_cell(value) if cell_text(value).strip() else []
    items = [parse_cell(item) for item in parsed] if isinstance(parsed, list) else [parsed]
    if not all(isinstance(item, dict) for item in items):
        raise ConfigError(f"{what} is not a JSON object", why=f"it begins {cell_text(value)[:40]!r}", do="correct it")
    return items


def _role(spelling: object) -> str:
    role = _ROLES.get(normalize_key(spelling))
    if role is None:
        raise ConfigError(
            "a message has no role" if spelling is None else f"a message of {str(spelling)[:60]!r}",
            why=f"the roles are {', '.join(_SPELLINGS)}",
            do="give it one of these roles, or leave the row out",
        )
    return role


def by_key(item: dict[str, Any]) -> dict[str, Any]:
    return {normalize_key(key): value for key, value in item.items() if value is not None}


def _pop(keys: dict[str, Any], *names: str) -> Any:
    return next((keys.pop(name) for name in names if name in keys), None)


class Turns:
    """A turn is a question with its answer, or a further step of the assistant, such as one after a tool's result."""

    def __init__(self, messages: list[Message]) -> None:
        self._messages = messages
        start = next((at for at, message in enumerate(messages) if message["role"] not in SYSTEM_ROLES), len(messages))
        self._starts = [start]
        self._questions = [slice(0, 0)]
        question = slice(start, start)
        has_answer = False
        for at in range(start, len(messages)):
            role = messages[at]["role"]
            if has_answer and role != "tool":
                self._starts.append(at)
                self._questions.append(question if role == "assistant" else slice(0, 0))
                has_answer = False
            if role == "assistant" and at > self._starts[-1]:
                question = slice(self._starts[-1], at)
            has_answer = has_answer or role == "assistant"
        self._starts.append(len(messages))

    def __len__(self) -> int:
        return len(self._questions)

    def excerpt(self, first: int, last: int, *, context: int = 0) -> list[Message]:
        """The system prompt and the turns [first, last), after up to `context` earlier ones that are not learned."""
        begin = max(0, first - context)
        starts = self._starts
        given = self._messages[: starts[0]] + self._messages[self._questions[begin]]
        given += [{**message, "weight": 0} for message in self._messages[starts[begin] : starts[first]]]
        return given + self._messages[starts[first] : starts[last]]
