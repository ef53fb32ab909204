"""The columns of chats in runs before format 4 (`LegacySource`). These rules must not change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from swarm.data.text.cell_values import normalise_key
from swarm.data.text.chat_columns import (
    CHATGPT_LEAF,
    CHATGPT_TREE,
    CHATS,
    CHOSEN,
    PAIRS,
    REASONINGS,
    REJECTED,
    ChatColumns,
    FreeColumns,
)

_QUESTIONS = ("instruction", "question", "prompt", "query", "problem", "input", "user", "human", "questions")
_CONTEXTS = ("input", "context", "passage", "question", "query")
_ANSWERS = (
    "corrected", "output", "response", "answer", "completion", "deepseek_solution", "generated_solution", "solution",
    "assistant", "reply", "target", "answers", "completions", "final_answer", "answerkey", "ground_truth",
)  # fmt: skip
_NO_COLUMN = "\0"


def find_legacy_columns(
    fields: Sequence[str], format_name: str, *, text_field: str, prompt_field: str | None
) -> ChatColumns | None:
    """As `find_chat_columns`."""
    found = _find(fields, text_field, prompt_field)
    if format_name == "pairs":
        return found and replace(found, verdict="", rejected=FreeColumns(fields, {}).take(*REJECTED))
    if format_name != "prompts":
        return found
    if found is not None or text_field != "text":
        return found and replace(found, verdict="")
    if prompt_field is None and not FreeColumns(fields, {}).take(*_QUESTIONS):
        return None
    found = _find([*fields, _NO_COLUMN], _NO_COLUMN, prompt_field)
    return found and replace(found, answer="", verdict="")


def _find(fields: Sequence[str], text_field: str, prompt_field: str | None) -> ChatColumns | None:
    free = FreeColumns(fields, {})
    take, has = free.take, free.has
    messages = prompt = answer = ""
    if prompt_field is not None:
        prompt, answer = take(prompt_field), take(text_field)
        if not (prompt and answer):
            return None
    elif text_field != "text" and (answer := take(text_field)):
        if normalise_key(answer) in CHATS:
            messages, answer = answer, ""
        else:
            prompt = take(*_QUESTIONS)
            messages = "" if prompt else take(*CHATS)
    elif has(CHATGPT_TREE, CHATGPT_LEAF):
        return ChatColumns(messages=take(CHATGPT_TREE), leaf=take(CHATGPT_LEAF), is_legacy=True)
    elif messages := take(*CHATS):
        answer = take(*CHOSEN, "completion", "response", "output")
    elif has("prompt", "completion"):
        prompt, answer = take("prompt"), take("completion")
    elif answer := take(*CHOSEN):
        prompt = take(*_QUESTIONS)
    elif any(map(has, _QUESTIONS)):
        prompt, answer = take(*_QUESTIONS), take(*_ANSWERS, *(["correct"] if has("options") else []))
    elif pair := next((pair for pair in PAIRS if has(*pair)), None):
        prompt, answer = take(pair[0]), take(pair[1])
    else:
        messages = take("chat")
    if not (messages or answer):
        return None
    extends = bool(prompt) and prompt_field is None  # a question and an answer that are named stay as they are
    return ChatColumns(
        answer,
        prompt,
        messages,
        contexts=tuple(filter(None, map(take, _CONTEXTS))) if extends else (),
        choices=take("choices", "options") if extends else "",
        reasoning=take(*REASONINGS) if extends else "",
        system=take("system", "system_prompt", "system_message", "system_instruction"),
        history=take("history"),
        tools=take("tools", "functions"),
        verdict=take("kto_tag", "label", "labels", "is_correct"),
        is_legacy=True,
    )
