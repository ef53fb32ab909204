"""The forms in which models write tool calls, as fields of transformers' response parser.

A call that is JSON is described by what the template writes around it. The other forms are listed. The parser keeps
those that read the template's own calls."""

import ast
import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

from transformers.utils.chat_parsing.content_parsers import parse_content

from swarm.data.text.template_traits import PROBE_CALL

Field = dict[str, Any]
Call = dict[str, Any]
"""A tool call, which has `name` and `arguments`"""

_NAME = r"(?P<name>[\w.-]+)"
_JSON = {"repeats": True, "content": "json"}
_NAMED = {**_JSON, "transform": {"function": {"name": "{name}", "arguments": "{content}"}}}
_VALUE = r"(?P<value>.*?)"
_CALLS = "\uff5ctool\u2581call"
_DSML = "\uff5cDSML\uff5c ?"


def _tagged(start: str, argument: str, end: str, **options: Any) -> Field:
    """A call with a tag for each argument. The tool's schema gives the values their types."""
    arguments = {"content": "xml-inline", "content_args": {"tag_pattern": argument, **options}}
    return {**_NAMED, **arguments, "open_pattern": rf"\s*{start}", "close_pattern": end}


TAGGED_JSON = {**_JSON, "open_pattern": r"\s*<tool_call>(?=\s*\{)", "close": "</tool_call>"}
"""Hermes and Qwen. Training writes it for all calls that the template has no place for"""
LISTED_FORMATS: list[Field] = [
    _tagged(  # Qwen3-Coder, Qwen 3.5 and Nemotron
        rf"<tool_call>\s*<function={_NAME}>", rf"<parameter=(?P<key>[^>]+)>\n{_VALUE}\n</parameter>", "</tool_call>"
    ),
    _tagged(  # GLM and Laguna
        rf"<tool_call>{_NAME}", rf"<arg_key>(?P<key>[^<]+)</arg_key>\s*<arg_value>{_VALUE}</arg_value>", "</tool_call>"
    ),
    _tagged(  # MiniCPM
        f'<function name="{_NAME}">',
        rf'<param name="(?P<key>[^"]+)">(?:<!\[CDATA\[)?{_VALUE}(?:\]\]>)?</param>',
        "</function>",
    ),
    _tagged(  # Muse
        rf'<atem:function_calls>\s*<atem:invoke name="{_NAME}">',
        f'<atem:parameter name="(?P<key>[^"]+)">{_VALUE}</atem:parameter>',
        "</atem:function_calls>",
    ),
    _tagged(  # DeepSeek V4
        rf'(?:<{_DSML}\w*calls>\s*)?<{_DSML}invoke name="{_NAME}">',
        rf'<{_DSML}parameter name="(?P<key>[^"]+)" string="(?P<is_text>\w+)">{_VALUE}</{_DSML}parameter>',
        rf"</{_DSML}invoke>\s*(?:</{_DSML}\w*calls>|(?=<{_DSML}invoke)|\Z)",
        value_parser_by={"group": "is_text", "parsers": {"false": {"name": "json"}}},
    ),
    {  # DeepSeek V3
        **_NAMED,
        "open_pattern": rf"\s*(?:<{_CALLS}s.begin.>)?<{_CALLS}.begin.>(?:function<.tool.sep.>)?{_NAME}"
        r"(?:\n```json|<.tool.sep.>)",
        "close_pattern": rf"(?:```)?<{_CALLS}.end.>(?:<{_CALLS}s.end.>)?",
    },
    {  # Gemma 4
        **_NAMED,
        "open_pattern": rf"<\|tool_call>call:{_NAME}",
        "close": "<tool_call|>",
        "content_args": {"string_delims": [['<|"|>', '<|"|>']], "unquoted_keys": True},
    },
    {  # gpt-oss names the function before the channel in its template, and after it when it writes by itself
        **_NAMED,
        "open_pattern": rf"(?:<\|channel\|>\w+)? to=functions\.{_NAME}[\w <|>]*?<\|message\|>",
        "close_pattern": r"<\|(?:call|end)\|>",
    },
    {  # Inkling
        **_JSON,
        "open_pattern": r"<\|message_model\|>[\w.-]+<\|content_invoke_tool_json\|>",
        "close": "<|end_message|>",
        "transform": {"function": {"name": "{content.name}", "arguments": "{content.args}"}},
    },
    {"open": "<|tool_call_start|>", "close": "<|tool_call_end|>", "content": "python-call-list"},  # LFM2
    {"open": "<function_calls>", "close": "</function_calls>"},  # OLMo 3, with a call in Python on each line
]


def probed_formats(written: str) -> Iterator[Field]:
    """Descriptions of the text in which a template has `written` the `PROBE_CALL`."""
    for found in re.finditer(r"[\[{]", written):
        try:
            value, end = json.JSONDecoder().raw_decode(written, found.start())
        except ValueError:
            continue
        before = written[: found.start()]
        after = written[end:]
        start, name, middle = before.partition(str(PROBE_CALL["name"]))
        if name and value == PROBE_CALL["arguments"]:
            yield {**_NAMED, **_between(start, _NAME + _spaced(middle), after)}
        elif before.strip() and (transform := _call_in(value)):
            yield {**_JSON, **transform, **_between(before, r"(?=\s*[\[{])", after)}


def _call_in(value: Any) -> Field:
    """The transform that takes the `PROBE_CALL` from a JSON object, or from a list of them. Empty if it is absent."""
    is_list = isinstance(value, list)
    call = value[0] if is_list and value else value
    items = call.items() if isinstance(call, dict) else ()
    scope = "" if is_list else "content."
    keys = {part: f"{{{scope}{key}}}" for part in PROBE_CALL for key, item in items if item == PROBE_CALL[part]}
    return {"transform": {"function": keys}, "transform_each": is_list} if len(keys) == len(PROBE_CALL) else {}


def _between(start: str, then: str, end: str) -> Field:
    """Where the call itself is all that marks it, as with Llama 3, it must be the whole reply."""
    if start.strip()[:1] in ("", "{"):
        return {"open_pattern": rf"\A{_spaced(start)}{then}", "close_pattern": rf"{_spaced(end)}\s*\Z"}
    opening = _spaced(start) + then
    following = opening.replace("?P<name>", "?:")
    return {"open_pattern": opening, "close_pattern": _spaced(end) if end.strip() else f"(?={following})"}


def _spaced(text: str) -> str:
    """A pattern for the text with any white space before and between its words."""
    return "".join(rf"\s*{re.escape(word)}" for word in text.split())


def calls_in(value: Any, tools: Any) -> list[Call]:
    """The calls in what a field has read. Raises ValueError, LookupError, TypeError or AttributeError if it is none."""
    if isinstance(value, str):
        value = parse_content(f"[{','.join(value.splitlines())}]", "python-call-list", {})
    functions = [call.get("function", call) for call in (value if isinstance(value, list) else [value])]
    return [_typed(str(one["name"]), one.get("arguments", {}), tools) for one in functions]


def _typed(name: str, arguments: Any, tools: Any) -> Call:
    """Some templates write lists and objects as Python does, which transformers leaves as text."""
    for tool in tools:
        function = tool.get("function", tool)
        properties = (function.get("parameters") or {}).get("properties", {}) if function["name"] == name else {}
        for key, schema in properties.items():
            with contextlib.suppress(ValueError, SyntaxError, LookupError, TypeError, RecursionError):
                if schema["type"] in ("array", "object"):
                    arguments[key] = json.loads(json.dumps(ast.literal_eval(arguments[key])))
    return {"name": name, "arguments": arguments}
