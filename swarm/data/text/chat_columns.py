"""Which columns of a table hold the parts of a chat, by the names that TRL, verl, axolotl, LLaMA-Factory, tuning
services and public data sets give them. Names match in any letter case, and the first of each list that a row has is
taken."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from swarm.data.text.cell_values import normalize_key
from swarm.data.text.messages import WEIGHT_KEYS

CHATGPT_TREE, CHATGPT_LEAF, CLAUDE_MESSAGES, GEMINI_MESSAGES = "mapping", "current_node", "chat_messages", "contents"
SEGMENTS = "segments"
CHATS = ("messages", "conversations", "conversation", CLAUDE_MESSAGES)
QUESTIONS = (
    "prompt", "instruction", "question", "query", "problem", "input", "user", "human", "questions", "input_text",
    "text_input",
)  # fmt: skip
CONTEXTS = ("instruction", "input", "context", "passage", "question", "query", "problem")
"""All of these columns are appended to the question, unless it contains them."""
CHOSEN = ("chosen", "preferred_output", "chosen_response")
REJECTED = ("rejected", "non_preferred_output", "rejected_response")
REPLIES = ("completion", "response", "output", "completions")
"""Columns that continue a list of messages."""
ANSWERS = (
    "corrected", "output", "response", "answer", "completion", "deepseek_solution", "generated_solution", "solution",
    "assistant", "reply", "target", "answers", "completions", "final_answer", "answerkey", "ground_truth",
    "output_text", "best_answer", "correct_answer", "long_answer", "responses",
)  # fmt: skip
VERL_TRUTH = "reward_model.ground_truth"
TRUTHS = (
    VERL_TRUTH, "ground_truth", "final_answer", "expected_answer", "reference_answer", "gold_answer", "correct_answer",
    "answer", "answerkey", "answers", "target", "solution",
)  # fmt: skip
"""What a reward compares with: a final answer comes before a worked one, and that before a model's response."""
PAIRS = (
    ("source", "target"), ("article", "summary"), ("document", "summary"), ("dialogue", "summary"),
    ("message_1", "message_2"), ("q", "a"),
)  # fmt: skip
"""Column names that mean question and answer only as a pair."""
REASONINGS = (
    "reasoning", "reasoning_content", "thinking", "thought", "rationale", "chain_of_thought", "cot", "complex_cot",
    "deepseek_reasoning", "explanation", "solution",
)  # fmt: skip
SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
TOOLS = ("tools", "functions", "toolconfig")
VERDICTS, LABELS = ("kto_tag", "is_correct"), ("label", "labels")
POSSIBLE_VERDICTS = (*LABELS, *WEIGHT_KEYS)
"""Such a column is a verdict only if all its values are."""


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
    rejected: str = ""
    """The worse answer of a preference pair."""
    not_asked: tuple[str, ...] = ()
    """Columns that would extend a question, beside a `prompt` that is complete by convention."""
    replaces_answer: bool = False
    """Whether `answer` takes the place of an answer with which `messages` ends."""
    default_system: str = ""
    """The system message of rows that have none."""
    ignored_marks: tuple[str, ...] = ()
    """Those of the source."""

    def names(self) -> list[str]:
        parts = (self.answer, self.prompt, self.messages, *self.contexts, self.choices, self.reasoning, self.system)
        return list(filter(None, (*parts, self.history, self.tools, self.verdict, self.leaf)))

    @property
    def is_completion(self) -> bool:
        """Whether a row is a text with its continuation, which no chat template changes."""
        is_pair = (normalize_key(self.prompt), normalize_key(self.answer)) == ("prompt", "completion")
        return is_pair and {*self.names()} <= {self.prompt, self.answer, self.verdict} and not self.default_system


def find_field(name: str, fields: Sequence[str]) -> str:
    """The field of this name, in the same or else in any letter case; "" if there is none."""
    wanted = normalize_key(name)
    return name if name in fields else next((field for field in fields if normalize_key(field) == wanted), "")


class FreeColumns:
    """The columns that have no part yet.

    `named`: the column of each part that the user has chosen; "" for none."""

    def __init__(self, fields: Sequence[str], named: Mapping[str, str]) -> None:
        self._free = [field for field in fields if field not in named.values()]
        self._named = named

    def has(self, *names: str) -> bool:
        return all(find_field(name, self._free) for name in names)

    def take(self, *names: str, part: str = "") -> str:
        """The column that is named for `part`, or else the first of `names` that is free; "" if there is none."""
        if part in self._named:
            return self._named[part]
        found = next(filter(None, (find_field(name, self._free) for name in names)), "")
        if found:
            self._free.remove(found)
        return found


def find_chat_columns(fields: Sequence[str], format_name: str, named: Mapping[str, str]) -> ChatColumns | None:
    """The columns of rows that have these `fields`; None if they are no chats. Only prompts can lack an answer.

    `named`: the field of each part that the run names (`COLUMN_PARTS`, with `chosen` as `answer`)."""
    free = FreeColumns(fields, named)
    is_scored = format_name in ("pairs", "prompts")
    if not named.keys() & {"prompt", "messages", "answer"} and free.has(CHATGPT_TREE, CHATGPT_LEAF):
        return ChatColumns(messages=free.take(CHATGPT_TREE), leaf=free.take(CHATGPT_LEAF))
    prompt, messages = _question_columns(free, named, prefers_prompt=is_scored or bool(named.get("answer")))
    answers = REPLIES if messages else ANSWERS if prompt else ()
    if format_name == "prompts":
        answer = free.take(*TRUTHS, *CHOSEN, *answers, "correct", "label", part="answer")
    else:
        completion = ["completion"] if normalize_key(prompt) == "prompt" and format_name != "pairs" else []
        correct = ["correct"] if free.has("options") else []
        answer = free.take(*completion, *CHOSEN, *answers, *correct, part="answer")
    if not (prompt or messages or answer):
        pair = next((pair for pair in PAIRS if free.has(*pair)), None)
        prompt, answer = map(free.take, pair) if pair else ("", "")
        messages = "" if pair else free.take("chat")
        answer = answer or (free.take(SEGMENTS) if format_name == "chat" and not messages else "")
    elif not (prompt or messages or named.get("answer")) and format_name == "prompts":
        prompt = free.take(*(question for question, name in PAIRS if name == normalize_key(answer)))
    if not (messages or (prompt if format_name == "prompts" and not named.get("answer") else answer)):
        return None
    # as in TRL, `prompt` holds all that is asked in pairs, in prompts for rewards, and before a `completion`
    is_whole = normalize_key(prompt) == "prompt" and (is_scored or normalize_key(answer) == "completion")
    extends = bool(prompt) and not is_whole and "prompt" not in named
    others = tuple(filter(None, map(free.take, CONTEXTS))) if prompt and "prompt" not in named else ()
    contexts = tuple(filter(None, [named["context"]])) if "context" in named else others if extends else ()
    return ChatColumns(
        answer,
        prompt,
        messages,
        contexts,
        not_asked=others if is_whole and "context" not in named else (),
        choices=free.take(*(("choices", "options") if extends else ()), part="choices"),
        reasoning=free.take(*(REASONINGS if extends else ()), part="reasoning"),
        system=free.take(*SYSTEMS, part="system"),
        history=free.take("history", part="history"),
        tools=free.take(*TOOLS, part="tools"),
        verdict="" if is_scored else free.take(*VERDICTS, *POSSIBLE_VERDICTS, part="label"),
        rejected=free.take(*REJECTED, part="rejected") if format_name == "pairs" else "",
        replaces_answer=is_scored or bool(named.get("answer")),
    )


def _question_columns(free: FreeColumns, named: Mapping[str, str], *, prefers_prompt: bool) -> tuple[str, str]:
    """(prompt, messages), of which at most one is a column."""
    if named.get("messages") or named.get("prompt"):
        return ("", named["messages"]) if named.get("messages") else (named["prompt"], "")
    if prefers_prompt and (prompt := free.take("prompt", part="prompt")):
        return prompt, ""
    if messages := free.take(*CHATS, part="messages"):
        return "", messages
    prompt = free.take(*QUESTIONS, part="prompt")
    return prompt, "" if prompt else free.take(GEMINI_MESSAGES, part="messages")
