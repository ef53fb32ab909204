"""Which columns of a table hold the parts of a chat, by the names that TRL, axolotl, LLaMA-Factory, OpenAI and public
data sets give them. Names match in any letter case, and the first of each list that a row has is taken."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from swarm.data.text.cell_values import normalise_key

CHATGPT_TREE, CHATGPT_LEAF, CLAUDE_MESSAGES = "mapping", "current_node", "chat_messages"
CHATS = ("messages", "conversations", "conversation", CLAUDE_MESSAGES)
QUESTIONS = ("instruction", "question", "prompt", "query", "problem", "input", "user", "human", "questions")
CONTEXTS = ("input", "context", "passage", "question", "query")
"""All of these columns are appended to the question."""
CHOSEN = ("chosen", "preferred_output", "chosen_response")
ANSWERS = (
    "corrected", "output", "response", "answer", "completion", "deepseek_solution", "generated_solution", "solution",
    "assistant", "reply", "target", "answers", "completions", "final_answer", "answerkey", "ground_truth",
)  # fmt: skip
PAIRS = (
    ("source", "target"), ("article", "summary"), ("document", "summary"), ("dialogue", "summary"),
    ("message_1", "message_2"), ("q", "a"),
)  # fmt: skip
"""Column names that mean question and answer only as a pair."""
REASONINGS = (
    "reasoning", "reasoning_content", "thinking", "thought", "rationale", "chain_of_thought", "cot", "complex_cot",
    "deepseek_reasoning", "explanation", "solution",
)  # fmt: skip
SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction")
VERDICTS = ("kto_tag", "label", "labels", "is_correct")


@dataclass(frozen=True)
class ChatColumns:
    """The column that holds each part of a chat; "" for a part that no column holds."""

    answer: str = ""
    prompt: str = ""
    messages: str = ""
    contexts: tuple[str, ...] = ()
    choices: str = ""
    reasoning: str = ""
    system: str = ""
    history: str = ""
    tools: str = ""
    verdict: str = ""
    """The column that says whether the answer is good."""
    leaf: str = ""
    """The column with the id of the last message, if `messages` is a tree."""

    def names(self) -> list[str]:
        parts = (self.answer, self.prompt, self.messages, *self.contexts, self.choices, self.reasoning, self.system)
        return list(filter(None, (*parts, self.history, self.tools, self.verdict, self.leaf)))

    @property
    def is_completion(self) -> bool:
        """Whether a row is a text with its continuation, which no chat template changes."""
        is_pair = (normalise_key(self.prompt), normalise_key(self.answer)) == ("prompt", "completion")
        return is_pair and {*self.names()} <= {self.prompt, self.answer, self.verdict}


def find_field(name: str, fields: Sequence[str]) -> str:
    """The field of this name, in the same or else in any letter case; "" if there is none."""
    wanted = normalise_key(name)
    return name if name in fields else next((field for field in fields if normalise_key(field) == wanted), "")


def find_chat_columns(fields: Sequence[str], *, text_field: str, prompt_field: str | None) -> ChatColumns | None:
    """The columns of rows that have these `fields`; None if they are no chats. Columns that the run names come first:
    those of the answer and the prompt, or that of the messages."""
    free = list(fields)

    def take(*names: str) -> str:
        found = next(filter(None, (find_field(name, free) for name in names)), "")
        if found:
            free.remove(found)
        return found

    def has(*names: str) -> bool:
        return all(find_field(name, free) for name in names)

    messages = prompt = answer = ""
    if prompt_field is not None:
        prompt, answer = take(prompt_field), take(text_field)
        if not (prompt and answer):
            return None
    elif text_field != "text" and (answer := take(text_field)):
        if normalise_key(answer) in CHATS:
            messages, answer = answer, ""
        else:
            prompt = take(*QUESTIONS)
            messages = "" if prompt else take(*CHATS)
    elif has(CHATGPT_TREE, CHATGPT_LEAF):
        return ChatColumns(messages=take(CHATGPT_TREE), leaf=take(CHATGPT_LEAF))
    elif messages := take(*CHATS):
        answer = take(*CHOSEN, "completion", "response", "output")
    elif has("prompt", "completion"):
        prompt, answer = take("prompt"), take("completion")
    elif answer := take(*CHOSEN):
        prompt = take(*QUESTIONS)
    elif any(map(has, QUESTIONS)):
        prompt, answer = take(*QUESTIONS), take(*ANSWERS, *(["correct"] if has("options") else []))
    elif pair := next((pair for pair in PAIRS if has(*pair)), None):
        prompt, answer = take(pair[0]), take(pair[1])
    else:
        messages = take("chat")
    if not (messages or answer):
        return None
    extends = bool(prompt) and prompt_field is None  # a question and an answer that are named stay as they are
    return ChatColumns(
        answer, prompt, messages, contexts=tuple(filter(None, map(take, CONTEXTS))) if extends else (),
        choices=take("choices", "options") if extends else "", reasoning=take(*REASONINGS) if extends else "",
        system=take(*SYSTEMS), history=take("history"), tools=take("tools", "functions"), verdict=take(*VERDICTS),
    )
