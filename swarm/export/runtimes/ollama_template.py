"""Translates a Jinja chat template into the Go template that Ollama needs before version 0.30.

Jinja cannot be translated in general. Instead, a few chats are rendered as in training, and the text between their
messages is copied. Tools are included if calls are JSON inside <tool_call> tags.
"""

import itertools
import json
import re
from typing import Any

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.templates.named_templates import all_sources
from swarm.data.templates.thought_tags import THINK, think_block
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.template_traits import PROBE_CALL, TemplateTraits
from swarm.data.text.tokenizer import start_ids
from swarm.errors import ConfigError

_SLOT = re.compile(r"probe-\d-probe")
_TOOL = {"type": "function", "function": {"name": "probe_tool", "description": "a", "parameters": {"type": "object"}}}
_SPACED_JSON = (
    '{{ define "spaced" }}{{ $json := json . }}{{ $quoted := false }}{{ $escaped := false }}'
    "{{ range $at := len $json }}{{ $char := slice (slice $json $at) 0 1 }}{{ $char }}"
    "{{ if $escaped }}{{ $escaped = false }}{{ else if eq $char `\\` }}{{ $escaped = true }}"
    '{{ else if eq $char `"` }}{{ $quoted = not $quoted }}'
    '{{ else if and (not $quoted) (eq $char "," ":") }} {{ end }}{{ end }}{{ end }}'
)
"""Go writes JSON without the spaces that the model has seen in training"""
_GO_TOOLS = (
    '{{ range $i, $tool := .Tools }}{{ if $i }}\n{{ end }}{{ with .Function }}{"type": "function", "function": '
    '{"name": {{ json .Name }}, "description": {{ json .Description }}, "parameters": {"type": "object", "properties": '
    '{{ template "spaced" .Parameters.Properties }}'
    '{{ with .Parameters.Required }}, "required": {{ template "spaced" . }}{{ end }}}}}{{ end }}{{ end }}'
)
_GO_CALLS = (
    "{{ $calls := .ToolCalls }}{{ if and .Content $calls }}\n{{ end }}{{ if .ToolCalls }}<tool_call>\n"
    '{{ range $i, $call := $calls }}{{ if $i }}\n<tool_call>\n{{ end }}{"name": {{ json .Function.Name }}, '
    '"arguments": {{ template "spaced" .Function.Arguments }}}\n</tool_call>{{ end }}{{ end }}'
)
"""Ollama takes the text after the first `if .ToolCalls` as the tag that begins a call"""


def go_template(tokenizer: PreTrainedTokenizerBase, *, thinks: bool = False) -> tuple[str, bool]:
    """(the template, whether it also renders longer chats exactly). `thinks`: the model was trained on thoughts.
    Raises ConfigError."""
    if not tokenizer.chat_template:
        return "{{ .Prompt }}", True
    probe = _TemplateProbe(tokenizer)
    alone = probe.between("user")
    with_system = probe.between("system", "user")
    if not alone or not with_system:
        raise ConfigError(
            "the chat template cannot be translated for Ollama",
            do="update Ollama to 0.30 or later, or use --gguf with llama.cpp, or swarm serve",
            why="it repeats or reorders the messages",
        )
    opening, ask = alone
    turns = probe.between("user", "assistant", "user")
    answer, follow_up = turns[1:3] if turns else (ask, f"{tokenizer.eos_token}{opening}")
    longer = probe.between("system", *["user", "assistant"] * 2, "user")
    is_exact = longer == [*with_system[:2], *[answer, follow_up] * 2, ask] and turns == [
        opening,
        answer,
        follow_up,
        ask,
    ]
    tool_gaps = probe.tool_gaps()
    gaps = {"user assistant": answer, "assistant user": follow_up, "user user": "\n\n"} | tool_gaps
    thinks = thinks or THINK.end in all_sources(tokenizer)
    # Ollama learns the tags from this block, so it is there even for a template that drops earlier thoughts
    is_kept = "and $.IsThinkSet .Thinking" if TemplateTraits(tokenizer).keeps_think_tags else "false"
    parts = [
        _SPACED_JSON if tool_gaps else "",
        '{{ $first := "" }}',
        '{{ range .Messages }}{{ if ne .Role "system" }}{{ $first = or $first .Role }}{{ end }}{{ end }}',
        _first_of(probe.openings(has_tools=bool(tool_gaps))),
        '{{ $last := "" }}{{ range .Messages }}{{ if ne .Role "system" }}{{ $roles := print $last " " .Role }}',
        _first_of({f'eq $roles "{roles}"': _literal(text) for roles, text in gaps.items()}),
        _first_of({is_kept: think_block("{{ .Thinking }}")}) if thinks else "",
        "{{ .Content }}",
        _GO_CALLS if tool_gaps else "",
        "{{ $last = .Role }}{{ end }}{{ end }}",
        _first_of(probe.endings(has_tools=bool(tool_gaps))),
    ]
    return "".join(parts), is_exact and ask == with_system[2]


class _TemplateProbe:
    """Renders small chats. `openings` and `endings` map conditions in Go to the text for each."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._template = ChatTemplate(tokenizer)
        self._start = str(tokenizer.bos_token) if start_ids(tokenizer) else ""  # Ollama adds it

    def between(self, *roles: str, **options: Any) -> list[str]:
        """The text before, between and after these messages. Empty if they are refused, reordered or repeated. The
        role `call` is an assistant that calls a tool."""
        slots = [f"probe-{index}-probe" for index in range(len(roles))]
        call = {"role": "assistant", "tool_calls": [{"type": "function", "function": PROBE_CALL}]}
        messages = [
            {"role": role, "content": slots[at], **(call if role == "call" else {})} for at, role in enumerate(roles)
        ]
        try:
            text = self._template.question_text(messages, **options)
        except TemplateError:
            return []
        return _SLOT.split(text.removeprefix(self._start)) if _SLOT.findall(text) == slots else []

    def tool_gaps(self) -> dict[str, str]:
        """The text around the results of tools, by the roles on both sides. Empty if tools are in another format."""
        call = f"\n<tool_call>\n{json.dumps(PROBE_CALL)}\n</tool_call>"
        gaps = self.between("user", "call", "tool", "tool", "assistant", "user")
        listed = "".join(self.between("user", tools=[_TOOL, _TOOL])[:1])
        if not gaps or not gaps[2].startswith(call) or f"{json.dumps(_TOOL)}\n{json.dumps(_TOOL)}" not in listed:
            return {}
        return {
            "assistant tool": gaps[2].removeprefix(call),
            "tool tool": gaps[3],
            "tool assistant": gaps[4],
            "tool user": (self.between("user", "call", "tool", "user") or gaps)[3],
        }

    def openings(self, *, has_tools: bool) -> dict[str, str]:
        """All that precedes the first message after the system prompt."""
        found = {}
        for tools, system, greeting in itertools.product(range(has_tools, -1, -1), (1, 0), (1, 0)):
            gaps = self.between(*["system"] * system, *["assistant"] * greeting, "user", tools=[_TOOL] * tools or None)
            condition = "and true" + " .Tools" * tools + " .System" * system + ' (eq $first "assistant")' * greeting
            if gaps:
                texts = (_GO_TOOLS.join(map(_literal, gap.split(json.dumps(_TOOL)))) for gap in gaps[: 1 + system])
                found[condition] = "{{ .System }}".join(texts)
        return found

    def endings(self, *, has_tools: bool) -> dict[str, str]:
        """All that follows the last message. Nothing follows the assistant's, which the model then continues."""
        found = {}
        for roles in [("user",), ("user", "call", "tool")][: 1 + has_tools]:
            is_last = f'(eq $last "{roles[-1]}")'
            usual = "".join(self.between(*roles)[-1:])
            if (gaps := self.between(*roles, enable_thinking=False)) and gaps[-1] != usual:
                found[f"and {is_last} .IsThinkSet (not .Think)"] = _literal(gaps[-1])
            found[is_last] = _literal(usual)
        return found


def _first_of(branches: dict[str, str]) -> str:
    return "{{ " + "{{ else ".join(f"if {condition} }}}}{text}" for condition, text in branches.items()) + "{{ end }}"


def _literal(text: str) -> str:
    """Text that Go's template parser copies unchanged."""
    return f"{{{{ {json.dumps(text, ensure_ascii=False)} }}}}" if "{{" in text or text.endswith("{") else text
