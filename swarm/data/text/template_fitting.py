"""Rewrites the parts of a chat that its template would refuse or drop into a form that the template keeps.

Tools, calls and results that a template does not know are written as text, with the tags that Hermes and Qwen use.
"""

import json
from collections.abc import Sequence
from typing import Any

from swarm.data.templates.thought_tags import THINK, think_block
from swarm.data.text.cell_values import Note
from swarm.data.text.messages import REASONING, Message
from swarm.data.text.template_traits import TemplateTraits, with_reasoning

_TOOLS = "You can call these functions, each as a JSON object with name and arguments inside <tool_call> tags:"


def fit_chat(messages: list[Message], tools: Any, traits: TemplateTraits, note: Note) -> tuple[list[Message], Any]:
    """(messages, tools) for the template."""
    traits = traits.given(tools)
    messages = [_fit_reasoning(message, traits, note) for message in messages]
    if any(message.get("tool_calls") or message["role"] == "tool" for message in messages):
        messages = _fit_calls(messages, traits, note)
    messages = [
        {**message, "role": "system"} if message["role"] == "developer" and not traits.has_developer else message
        for message in messages
    ]
    if tools and not traits.has_tools:
        note("the chat template has no place for tools, so they are in the system prompt: do the same at inference")
        listed = "\n".join([_TOOLS, "<tools>", *map(_json, tools), "</tools>"])
        own = [message["content"] for message in messages[:1] if message["role"] == "system"]
        messages = [{"role": "system", "content": "\n\n".join([*own, listed])}, *messages[len(own) :]]
        tools = None
    return _fit_system(messages, traits), tools


def calls_as_text(content: str, calls: Sequence[dict[str, Any]]) -> str:
    return "\n".join(filter(None, [content, *(f"<tool_call>\n{_json(call)}\n</tool_call>" for call in calls)]))


def _fit_reasoning(message: Message, traits: TemplateTraits, note: Note) -> Message:
    """Reasoning goes into the content for templates that know none, and into its own keys for the others."""
    content = message["content"]
    reasoning = message.get(REASONING)
    if message["role"] != "assistant" or not (reasoning or THINK.end in content):
        return message
    plain = {key: value for key, value in message.items() if key != REASONING}
    if traits.keeps_think_tags:
        return {**plain, "content": think_block(reasoning) + content} if reasoning else plain
    if not reasoning:
        before, _, content = content.partition(THINK.end)
        reasoning = before.strip().removeprefix(THINK.start).strip("\n")
        content = content.lstrip("\n")
    if reasoning and traits.reasoning_options:
        note("the chat template writes reasoning only with enable_thinking=True: use that option with the model too")
    return with_reasoning({**plain, "content": content}, reasoning) if reasoning else {**plain, "content": content}


def _fit_calls(messages: list[Message], traits: TemplateTraits, note: Note) -> list[Message]:
    is_native = traits.argument_type is not None
    if is_native and any(len(message.get("tool_calls", ())) > 1 for message in messages):
        is_native = traits.has_parallel_calls
        if not is_native:
            note("the chat template writes one tool call per turn: chats with more are written with <tool_call> tags")
    if is_native:
        messages = _with_call_ids(messages, keep=traits.takes_any_call_id)
    fitted: list[Message] = []
    for index, message in enumerate(messages):
        if message.get("tool_calls"):
            fitted.append(_native_calls(message, traits, note) if is_native else _with_calls_as_text(message))
        elif message["role"] != "tool" or (
            traits.has_results_after_calls if is_native else traits.has_results_after_text
        ):
            fitted.append(message)
        else:
            earlier = [fitted.pop()["content"]] if index and messages[index - 1]["role"] == "tool" else []
            result = f"<tool_response>\n{message['content']}\n</tool_response>"
            fitted.append({"role": "user", "content": "\n".join([*earlier, result])})
    return fitted


def _with_call_ids(messages: list[Message], *, keep: bool) -> list[Message]:
    """Each call with an id, and each result with the id and name of its call. Mistral requires ids of 9 characters."""
    linked, count = [], 0
    waiting: dict[str, Message] = {}
    for message in messages:
        if message.get("tool_calls"):
            calls, waiting = [], {}
            for call in message["tool_calls"]:
                calls.append({**call, "id": (keep and call.get("id")) or f"call{count:05}"})
                waiting[call.get("id", calls[-1]["id"])] = calls[-1]
                count += 1
            message = {**message, "tool_calls": calls}
        elif message["role"] == "tool" and waiting:
            call = waiting.pop(message.get("tool_call_id", ""), None) or waiting.pop(next(iter(waiting)))
            message = {"name": call["function"]["name"], **message, "tool_call_id": call["id"]}
        linked.append(message)
    return linked


def _native_calls(message: Message, traits: TemplateTraits, note: Note) -> Message:
    if message["content"] and not traits.has_text_beside_calls:
        note("the chat template leaves out text that stands beside a tool call")
    if traits.argument_type is not str:
        return message
    calls = []
    for call in message["tool_calls"]:
        arguments = call["function"]["arguments"]
        text = arguments if isinstance(arguments, str) else _json(arguments)
        calls.append({**call, "function": {**call["function"], "arguments": text}})
    return {**message, "tool_calls": calls}


def _with_calls_as_text(message: Message) -> Message:
    plain = {key: value for key, value in message.items() if key != "tool_calls"}
    return {**plain, "content": calls_as_text(message["content"], [call["function"] for call in message["tool_calls"]])}


def _fit_system(messages: list[Message], traits: TemplateTraits) -> list[Message]:
    """System messages that the template would refuse or drop are prepended to the next user message."""
    fitted, before = [], ""
    for index, message in enumerate(messages):
        if message["role"] == "system" and not (traits.has_later_system if index else traits.has_system):
            before += message["content"] + "\n\n"
        elif before and message["role"] == "user":
            fitted.append({**message, "content": before + message["content"]})
            before = ""
        elif before and message["role"] == "assistant" and index == len(messages) - 1:
            fitted += [{"role": "user", "content": before.strip()}, message]
        else:
            fitted.append(message)
    return fitted


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
