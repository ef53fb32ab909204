"""Turns chats into training examples. Only the assistant's messages have a loss, and each follows its question.

A chat that is longer than a row is split between turns, and each part repeats the system prompt. A single turn that is
too long loses the end of its answer. If its prompt takes more than half of the row, it is left out, since the answer
may depend on any part of that prompt. With `cut_prompts`, the middle of its longest messages is removed instead.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice, pairwise
from typing import Any

import numpy as np
from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.base.sample import Ids, TrainingExample
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.examples.long_texts import TextCutter
from swarm.data.examples.objectives import AnswersObjective
from swarm.data.text.chat_rows import is_learned
from swarm.data.text.chat_template import ChatTemplate, ChatText
from swarm.data.text.messages import Message, Turns
from swarm.data.text.rendered_rows import RenderedRows
from swarm.data.text.tokenizer import tokenize_answers, tokenize_texts
from swarm.errors import ConfigError, one_line

OMISSION = " [...] "
MIN_MESSAGE_TOKENS = 32
TOKENIZER_BATCH = 64
"""Training waits for the rows of each epoch, and a call of the tokenizer costs more than encoding a short row"""
HOW_TO_KEEP = (
    "Longer rows need a model with more positions and the memory for them, or in stages a larger train.sequence_length"
)
_DIVIDED, _PROMPT_CUT, _ANSWER_CUT, _DROPPED = (
    "divided between turns", "without the middle of a prompt", "without the end of an answer",
    "with an answer left out, because its prompt does not fit",
)  # fmt: skip
_SHORT_TURN = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "a"}]
_Encoded = tuple[Ids, Ids] | list[TrainingExample] | TemplateError | None
"""A prompt and its completion, the examples of a whole chat, or why it is refused. None if it is far too long"""


class ChatExamples:
    """An ExampleMaker for sources with `format: chat`.

    `tokenizer` must have a chat template. `length` is the row length and `end` the end-of-text token. With
    `train_on_inputs`, all turns have a loss."""

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        *,
        length: int,
        end: int,
        train_on_inputs: bool = False,
        cut_prompts: bool = True,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._tokenizer = tokenizer
        self._length = length
        self._warn = warn
        self._template = ChatTemplate(tokenizer, note=self._warn_once)
        self._completions = AnswersObjective(length, end)
        self._train_on_inputs = train_on_inputs
        self._cut_prompts = cut_prompts
        self._rendered = RenderedRows(tokenizer, self._template, self._warn_once)
        self._cutter = TextCutter(tokenizer, length)
        self._warned: set[str] = set()

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample]:
        """Turn chats into training examples. Raises ConfigError if the template rejects all chats, or if no cut makes
        one fit. Warns once about chats that it rejects, and once about chats that are too long."""
        refusals: list[TemplateError] = []
        cuts: Counter[str] = Counter()
        num_long = num_made = 0
        for chat, encoded in self._read(groups):
            cut = set[str]()
            try:
                if isinstance(encoded, TemplateError):
                    raise encoded
                if isinstance(encoded, tuple):
                    examples = self._of_completion(chat, *encoded, rng, cut)
                else:
                    examples = self._of_chat(chat, encoded, cut)
            except TemplateError as error:
                refusals.append(error)
                continue
            cuts.update(cut)
            num_long += bool(cut)
            num_made += bool(examples)
            yield from examples
        if refusals and len(refusals) == len(groups):
            raise ConfigError(
                "the tokenizer's chat template refuses these chats",
                why=one_line(refusals[-1]),
                do="check their roles and order, or use a tokenizer with another template",
            )
        if refusals:
            what = "chats that the tokenizer's chat template refuses are left out"
            self._warn_once(f"{what} ({len(refusals):,} of {len(groups):,} read): {one_line(refusals[0])}", kind=what)
        if num_long:
            what = f"{num_long:,} of {len(groups):,} chats read are longer than a row ({self._length:,} tokens)"
            why = ", ".join(f"{count:,} {how}" for how, count in sorted(cuts.items()))
            if self._cut_prompts and not num_made:
                raise ConfigError(what, why=why, do="raise train.sequence_length")
            self._warn_once(f"{what}: {why}. {HOW_TO_KEEP}", kind=str(sorted(cuts)))

    def _warn_once(self, text: str, kind: str = "") -> None:
        if (kind or text) not in self._warned:
            self._warned.add(kind or text)
            self._warn(text)

    def _read(self, groups: Sequence[SampleGroup]) -> Iterator[tuple[dict[str, Any], _Encoded]]:
        for start in range(0, len(groups), TOKENIZER_BATCH):
            chats = [self._parse(group.samples[-1].text) for group in groups[start : start + TOKENIZER_BATCH]]
            completions = self._encode_completions([chat for chat in chats if "completion" in chat])
            others = self._encode_chats([chat for chat in chats if "completion" not in chat])
            for chat in chats:
                yield chat, next(completions if "completion" in chat else others)

    def _parse(self, text: str) -> dict[str, Any]:
        chat = self._rendered.restore(json.loads(text))
        return self._cutter.cut_all(chat) if "messages" in chat and len(text) > self._length else chat

    def _encode_completions(self, chats: list[dict[str, Any]]) -> Iterator[_Encoded]:
        pairs = []
        for chat in chats:
            prompt = chat["prompt"]
            completion = chat["completion"]
            if prompt and not self._train_on_inputs:  # otherwise it continues in further rows
                prompt = self._cutter.cut(prompt)
                completion = self._cutter.cut(completion)
            pairs.append((prompt, completion))
        prompts = tokenize_texts([prompt for prompt, _ in pairs], self._tokenizer)
        return zip(prompts, tokenize_answers(pairs, self._tokenizer), strict=True)

    def _encode_chats(self, chats: list[dict[str, Any]]) -> Iterator[_Encoded]:
        written: list[list[ChatText] | TemplateError | None] = []
        for chat in chats:
            try:
                texts = self._template.write({"messages": chat["messages"], "tools": chat.get("tools")})
                written.append(None if any(self._cutter.is_far_too_long(text) for text, _ in texts) else texts)
            except TemplateError as error:
                written.append(error)
        examples = iter(self._examples([text for texts in written if isinstance(texts, list) for text in texts]))
        for found in written:
            yield list(islice(examples, len(found))) if isinstance(found, list) else found

    def _of_completion(
        self, chat: dict[str, Any], prompt: Ids, answer: Ids, rng: np.random.RandomState, cut: set[str]
    ) -> list[TrainingExample]:
        is_given = bool(chat["prompt"]) and not self._train_on_inputs
        if is_given and "learnt" in chat:
            return self._of_segments(chat, answer, cut)
        kept = max(self._length // 2, self._length - 1 - len(answer))
        if is_given and len(prompt) > kept:
            cut.add(_PROMPT_CUT if self._cut_prompts else _DROPPED)
            if not self._cut_prompts:
                return []
            prompt = np.concatenate([prompt[: kept // 2], prompt[kept // 2 - kept :]])
        ids = np.concatenate([prompt, answer])
        if is_given and len(ids) >= self._length:
            cut.add(_ANSWER_CUT)
            return [TrainingExample(ids[: self._length], 0, ((len(prompt), self._length),))]
        return self._completions.examples(ids, rng, prompt=len(prompt) if is_given else 0)

    def _of_segments(self, chat: dict[str, Any], answer: Ids, cut: set[str]) -> list[TrainingExample]:
        """A completion whose prompt has passages to learn as well. It loses its end if it is too long."""
        edges = [0, *(edge for span in chat["learnt"] for edge in span), len(chat["prompt"])]
        first, *later = (self._cutter.cut(chat["prompt"][start:end]) for start, end in pairwise(edges))
        parts = tokenize_texts([first], self._tokenizer)
        parts += tokenize_answers(list(pairwise([first, *later])), self._tokenizer)
        parts.append(np.append(answer, self._completions.end))
        ends = [min(end, self._length) for end in accumulate(map(len, parts))]
        answers = tuple((start, end) for start, end in zip(ends[::2], ends[1::2], strict=True) if start < end)
        if sum(map(len, parts)) > self._length:
            cut.add(_ANSWER_CUT if answers else _DROPPED)
        return (
            [TrainingExample(np.concatenate(parts)[: answers[-1][1]].astype(np.int32), 0, answers)] if answers else []
        )

    def _of_chat(
        self, chat: dict[str, Any], examples: list[TrainingExample] | None, cut: set[str]
    ) -> list[TrainingExample]:
        if examples is None or not self._fit(examples):
            tools = chat.get("tools")
            turns = Turns(chat["messages"])
            if len(turns) > 1:
                cut.add(_DIVIDED)
            examples = [one for part in self._divide(turns, tools) for one in self._of_turns(turns, *part, tools, cut)]
        if self._train_on_inputs:
            return [example._replace(answers=((0, len(example.tokens)),)) for example in examples]
        return examples

    def _divide(self, turns: Turns, tools: Any) -> Iterator[tuple[int, int]]:
        """Ranges of turns that are expected to fit into a row together with the turn before them."""
        prefix = turns.excerpt(0, 0)
        once, twice = (_longest(self._encode(prefix + _SHORT_TURN * count, tools)) for count in (1, 2))
        shared = max(0, 2 * once - twice)
        sizes = [max(1, _longest(self._encode(turns.excerpt(n, n + 1), tools)) - shared) for n in range(len(turns))]
        first, used = 0, shared
        for number, size in enumerate(sizes):
            if number > first and used + size > self._length:
                yield first, number
                first = number
                used = shared + sizes[number - 1]
            used += size
        yield first, len(turns)

    def _of_turns(self, turns: Turns, first: int, last: int, tools: Any, cut: set[str]) -> list[TrainingExample]:
        for context in (1, 0) if first else (0,):
            examples = self._encode(turns.excerpt(first, last, context=context), tools)
            if self._fit(examples):
                return examples
        if last - first == 1:
            return self._shortened(turns.excerpt(first, last), examples, tools, cut)
        middle = (first + last) // 2
        return self._of_turns(turns, first, middle, tools, cut) + self._of_turns(turns, middle, last, tools, cut)

    def _shortened(
        self, messages: list[Message], examples: list[TrainingExample], tools: Any, cut: set[str]
    ) -> list[TrainingExample]:
        """Shorten `messages`, which have one answer with a loss. `examples` is their current encoding."""
        tokens = examples[-1].tokens
        given, _ = examples[-1].answers[0]
        wanted = max(self._length // 2, self._length - (len(tokens) - given))
        omitted = 0
        if given > wanted and not self._cut_prompts:
            cut.add(_DROPPED)
            return []
        for _ in range(3):  # the count is not exact, since tokens merge differently around a cut
            if given <= wanted:
                break
            omitted += given - wanted
            shorter = self._without_middles(messages, omitted)
            example = self._encode(shorter, tools)[-1]
            tokens = example.tokens
            given, _ = example.answers[0]
            if shorter != messages:
                cut.add(_PROMPT_CUT)
        if given >= self._length:
            cut.add(_DROPPED)
            return []
        if len(tokens) > self._length:
            cut.add(_ANSWER_CUT)
        return [TrainingExample(tokens[: self._length], 0, ((given, min(len(tokens), self._length)),))]

    def _without_middles(self, messages: list[Message], count: int) -> list[Message]:
        """Remove about `count` tokens from the middle of the longest messages that have no loss."""
        encode = self._template.tokens.encode
        offsets = [[] if is_learned(message) else encode(message["content"]).offsets for message in messages]
        sizes = sorted(map(len, offsets), reverse=True)
        gap = len(encode(OMISSION).ids)
        most = max((sum(sizes[:n]) - count) // n - gap for n in range(1, len(sizes) + 1))
        half = max(MIN_MESSAGE_TOKENS, most) // 2
        shorter = []
        for message, spans in zip(messages, offsets, strict=True):
            text = message["content"]
            if len(spans) > 2 * half + gap:
                text = text[: spans[half][0]].rstrip() + OMISSION + text[spans[-half][0] :].lstrip()
            shorter.append({**message, "content": text})
        return shorter

    def _encode(self, messages: list[Message], tools: Any) -> list[TrainingExample]:
        return self._examples(self._template.write({"messages": messages, "tools": tools}))

    def _examples(self, texts: list[ChatText]) -> list[TrainingExample]:
        encoded = self._template.tokens.encode_chats(texts)
        return [TrainingExample(np.asarray(ids, dtype=np.int32), 0, answers) for ids, answers in encoded]

    def _fit(self, examples: list[TrainingExample]) -> bool:
        return _longest(examples) <= self._length


def _longest(examples: list[TrainingExample]) -> int:
    return max((len(example.tokens) for example in examples), default=0)
