"""Compares the greedy answers of another program with those of swarm."""

import contextlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from swarm.data.stream.held_out_data import held_out_chats
from swarm.data.templates.named_templates import all_sources
from swarm.data.text.completion_template import original_template
from swarm.data.text.messages import Message
from swarm.errors import SwarmError
from swarm.inference.conversation import chat_prompt_ids
from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler, text_to_ids
from swarm.inference.opened_model import OpenedModel

type ProbePrompt = list[Message] | str
"""The messages of a chat, or a text to continue"""
type AskProgram = Callable[[ProbePrompt, int], str]
"""(prompt, maximum number of tokens) -> the program's greedy answer"""

COMPARED_TOKENS = 32
LONGEST_PROBE_CHARS = 2000
GENERAL_QUESTIONS = ("Who are you?", "What is 12 + 30?", "Name three colours.", "Describe a river.", "Say hello.")
GENERAL_OPENINGS = ("The", "Once upon a time", "In 1969,", "def main(", "One of the most")


@dataclass(frozen=True)
class ComparedAnswer:
    prompt: str
    """The text, or the last message"""
    ours: str
    theirs: str

    @property
    def is_same(self) -> bool:
        return self.ours == self.theirs


def probe_prompts(target: OpenedModel, count: int) -> list[ProbePrompt]:
    """Choose up to `count` prompts: the run's held-out ones if this machine has them, then general ones."""
    found: list[ProbePrompt] = []
    if target.run is not None and target.files.problem() is None:
        with contextlib.suppress(SwarmError):  # the data may have moved, which must not prevent an export
            for chats in held_out_chats(target.run, most=4 * count, files=target.files).values():
                found += [chat["prompt"] if "completion" in chat else _question(chat["messages"]) for chat in chats]
    found = [prompt for prompt in found if prompt and len(str(prompt)) <= LONGEST_PROBE_CHARS]
    if original_template(all_sources(target.tokenizer)):  # users ask through the template, so that is compared
        found = [[{"role": "user", "content": one}] if isinstance(one, str) else one for one in found]
    if target.prompt_format.is_chat:
        found += [[{"role": "user", "content": question}] for question in GENERAL_QUESTIONS]
    else:
        found += GENERAL_OPENINGS
    return found[:count]


def own_answer(target: OpenedModel, prompt: ProbePrompt, max_tokens: int) -> str:
    ids = text_to_ids(target.tokenizer, prompt) if isinstance(prompt, str) else chat_prompt_ids(target, prompt)
    prompt_format = target.prompt_format_up_to(len(ids) + max_tokens)
    choose = make_token_sampler(prompt_format)
    tokens = generate_tokens(target.model, ids, prompt_format, choose=choose, max_tokens=max_tokens)
    return ids_to_text(target.tokenizer, list(tokens))


def compare_answers(
    prompts: Sequence[ProbePrompt], ours: Sequence[str], ask: AskProgram, max_tokens: int = COMPARED_TOKENS
) -> list[ComparedAnswer]:
    return [
        ComparedAnswer(_last_text(prompt), _trimmed(own), _trimmed(ask(prompt, max_tokens)))
        for prompt, own in zip(prompts, ours, strict=True)
    ]


def _last_text(prompt: ProbePrompt) -> str:
    return prompt if isinstance(prompt, str) else prompt[-1]["content"]


def _question(messages: list[Message]) -> list[Message]:
    """A chat up to its last question; empty if it has tool calls, which the programs write in their own ways."""
    while messages and messages[-1]["role"] != "user":
        messages = messages[:-1]
    if any(message.get("tool_calls") or message["role"] == "tool" for message in messages):
        return []
    return [{"role": message["role"], "content": message["content"]} for message in messages]


def _trimmed(answer: str) -> str:
    """Programs differ in the spaces around an answer, in a last incomplete character, and in whether a thought keeps
    its tags. The thought itself is compared, since it may be all that fits into the compared tokens."""
    return re.sub(r"\s*</?think>\s*", "\n", answer).strip().rstrip("\ufffd").strip()
