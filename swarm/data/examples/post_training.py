"""Training examples for DPO and GRPO, from the samples of text/post_training_rows.py."""

import json
import os
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from typing import Any

import numpy as np
from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.examples.answer_rows import Continuation, pack_groups, packed_length
from swarm.data.examples.chat_examples import HOW_TO_KEEP
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.examples.long_texts import LONGEST_ROW, TextCutter
from swarm.data.examples.row_packing import PackedRow
from swarm.data.text.chat_rows import is_learned
from swarm.data.text.chat_template import ChatTemplate, ChatText
from swarm.data.text.rendered_rows import RenderedRows
from swarm.data.text.tokenizer import tokenize_answers, tokenize_texts
from swarm.errors import ConfigError, one_line

Pair = tuple[Continuation, Continuation]
"""(chosen, rejected)"""


class AnswerEncoder:
    """Tokenizes prompts and answers as they are in supervised training and at inference.

    A prompt or an answer with far more than `length` tokens may lose its middle, and is still too long."""

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        *,
        length: int = LONGEST_ROW,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.cutter = TextCutter(tokenizer, length)
        self._tokenizer = tokenizer
        self._warn = warn
        self._warned = set[str]()
        self.template = ChatTemplate(tokenizer, note=self.warn_once)
        self._rendered = RenderedRows(tokenizer, self.template, self.warn_once)

    def warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)

    def pair(self, record: dict[str, Any]) -> Pair | None:
        """Encode a preference pair. The prompt is the messages that both chats begin with. None, with a warning, if a
        chat cannot be used."""
        both = zip(record.get("messages", ()), record["rejected"].get("messages", ()), strict=False)
        shared = len(list(takewhile(lambda messages: messages[0] == messages[1], both)))
        chosen, rejected = self._encode([record, record["rejected"]], given=shared)
        return (chosen, rejected) if chosen and rejected else None

    def prompt(self, record: dict[str, Any]) -> Continuation | None:
        """The prompt with its answer, or with a placeholder. None, with a warning, if it cannot be used."""
        answer = record["answer"] or "?"
        if "completion" in record:
            return self._encode([{**record, "completion": answer}], given=0)[0]
        messages = [*record["messages"][:-1], {"role": "assistant", "content": answer}]
        return self._encode([{**record, "messages": messages}], given=len(messages) - 1)[0]

    def last_answer(self, chat: dict[str, Any]) -> Continuation | None:
        """The last answer of a chat, after all that precedes it. None, with a warning, if it cannot be used."""
        answers = [index for index, one in enumerate(chat.get("messages", ())) if is_learned(one)]
        return self._encode([chat], given=answers[-1] if answers else 0)[0]

    def _encode(self, chats: list[dict[str, Any]], *, given: int) -> list[Continuation | None]:
        """`given`: the number of messages that belong to the prompt. A cut keeps where the answers first differ."""
        chats = [self._rendered.restore(chat) for chat in chats]
        written = [self._write(chat, given) for chat in chats]
        common = _common_length([one.text[one.answers[0][0] :] for one in written if one and one.answers])
        return [
            None if one is None else self._tokenize(one, common, is_completion="completion" in chat)
            for chat, one in zip(chats, written, strict=True)
        ]

    def _write(self, chat: dict[str, Any], given: int) -> ChatText | None:
        if "completion" in chat:
            text = chat["prompt"] + chat["completion"]
            return ChatText(text, ((len(chat["prompt"]), len(text)),))
        messages = [{**one, "weight": 0} for one in chat["messages"][:given]] + chat["messages"][given:]
        try:
            texts = self.template.write({"messages": messages, "tools": chat.get("tools")})
        except TemplateError as error:
            self.warn_once(f"chats that the tokenizer's chat template refuses are left out: {one_line(error)}")
            return None
        return texts[-1] if texts else ChatText("", ())

    def _tokenize(self, written: ChatText, common: int, *, is_completion: bool) -> Continuation | None:
        places = [place for first, _ in written.answers[:1] for place in (first, first + common)]
        text, answers = self.cutter.cut_around(written, places)
        if is_completion:
            asked = text[: answers[0][0]]
            said = text[answers[0][0] :]
            (prompt,) = tokenize_texts([asked], self._tokenizer)
            (answer,) = tokenize_answers([(asked, said)], self._tokenizer)
            ids = [*prompt.tolist(), *answer.tolist(), self._tokenizer.eos_token_id]
            start = len(prompt)
        else:
            ids, spans = self.template.tokens.encode_answers(text, answers)
            start = spans[0][0] if spans else 0
        if not 0 < start < len(ids):
            self.warn_once("rows without a prompt, or without an answer of their own, are left out")
            return None
        return Continuation(tuple(ids[:start]), tuple(ids[start:]))


def _common_length(texts: list[str]) -> int:
    """As `os.path.commonprefix`, which takes seconds for a long text."""
    lengths = range(1, min(map(len, texts), default=0) + 1)
    return bisect_left(lengths, True, key=lambda length: not texts[-1].startswith(texts[0][:length]))


class PairRows:
    """An ExampleMaker for DPO. It packs its rows itself, since a pair must stay in one row."""

    def __init__(
        self,
        tokenizer: PreTrainedTokenizerBase,
        *,
        length: int,
        end: int,
        warn: Callable[[str], None],
        longest_row: int = 0,
        cut_prompts: bool = True,
    ) -> None:
        self._encoder = AnswerEncoder(tokenizer, length=max(length, longest_row), warn=warn)
        self._usual_length = length
        self._length = max(length, longest_row)
        self._pad = end
        self._cut_prompts = cut_prompts
        self._has_warned = False

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[PackedRow]:
        """Turn preference pairs into packed rows. Raises ConfigError if none of these pairs can be learned."""
        encoded = (self._encoder.pair(json.loads(group.samples[-1].text)) for group in groups)
        whole = [pair for pair in encoded if pair is not None]
        pairs = list(filter(None, map(self._shortened, whole)))
        if pairs != whole and not self._has_warned:
            self._has_warned, num_long = True, sum(packed_length(pair) > self._length for pair in whole)
            num_equal = sum(chosen == rejected for chosen, rejected in pairs)
            equal = f", which leaves {num_equal:,} with equal answers that teach nothing" if num_equal else ""
            lost = "the middle of their prompt or the end" if self._cut_prompts else "the end"
            left_out = f"; {len(whole) - len(pairs):,} are left out for their prompt" if len(pairs) < len(whole) else ""
            self._encoder.warn_once(
                f"{num_long:,} of {len(whole):,} pairs read are longer than a row ({self._length:,} tokens), and lose "
                f"{lost} of their answers{equal}{left_out}. {HOW_TO_KEEP}"
            )
        if groups and not whole:
            raise ConfigError(
                "none of these pairs can be learnt",
                why="they have no prompt, or the chat template refuses them",
                do="check the roles and the order of their messages",
            )
        return pack_groups(pairs, length=self._usual_length, pad=self._pad)

    def _shortened(self, pair: Pair) -> Pair | None:
        """A pair that is too long loses the middle of its prompt, down to half of the row, and then its ends. None if
        its prompt may not be cut.

        What both answers begin with cancels in the loss. It counts as part of the prompt, so the difference is kept."""
        if packed_length(pair) <= self._length:
            return pair
        (prompt, chosen), (_, rejected) = pair
        shared = len(os.path.commonprefix([chosen[:-1], rejected[:-1]]))  # noqa: RUF071
        prompt = prompt + chosen[:shared]
        chosen = chosen[shared:]
        rejected = rejected[shared:]
        kept = max(self._length // 2, self._length - 1 - len(chosen) - len(rejected))
        if len(prompt) > kept:
            if not self._cut_prompts:
                return None
            prompt = prompt[: kept // 2] + prompt[kept // 2 - kept :]
        room = self._length - 1 - len(prompt)
        most = max(room // 2, room - min(len(chosen), len(rejected)))
        return Continuation(prompt, chosen[:most]), Continuation(prompt, rejected[:most])


class PromptRows:
    """An ExampleMaker for GRPO. Each prompt counts as one row, whose tokens are placeholders until it is sampled.

    So the work of a peer is weighted by its prompts, and not by the length of the answers."""

    def __init__(self, *, length: int, end: int) -> None:
        self._empty = PackedRow(np.full(length, end, dtype=np.int32), ((0, length),))

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[PackedRow]:
        return (self._empty._replace(record=group.samples[-1].text) for group in groups)
