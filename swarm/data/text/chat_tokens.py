"""Token ids of written chats. Control tokens that were typed inside a message stay text, and a prompt has the tokens
that it has at inference, whatever follows it."""

import json
import re
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from tokenizers import Encoding, Tokenizer
from transformers import PreTrainedTokenizerBase

from swarm.data.base.sample import utf8_size
from swarm.data.templates.default_system import DEFAULT_SYSTEM
from swarm.data.templates.named_templates import all_sources, templates_of

BATCH_BYTES = 2**18
"""A tokenizer needs over 100 bytes of memory for each byte of text that it is given at once."""
BREAK = "\ufdd0"
"""A Unicode noncharacter. Inside the name of a token it keeps the tokenizer from matching it, and is then removed."""
_CONTENT_TAGS = re.compile(r"</?(think|tools|tool_call|tool_response)>")
"""Data sets write these tokens into content on purpose."""
_ANCHORS = ("\n", ".", "0")
Spans = tuple[tuple[int, int], ...]


class EncodedText(NamedTuple):
    ids: list[int]
    offsets: list[tuple[int, int]]


class ChatTokens:
    """Encodes rendered chats, and keeps control tokens inside messages as text.

    `plain_chat()`: an ordinary chat as the tokenizer's template writes it."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, plain_chat: Callable[[], str]) -> None:
        self._tokenizer = tokenizer
        self._plain_chat = plain_chat

    def escape(self, value: Any) -> Any:
        """A copy of `value` with a `BREAK` in each control token of its texts."""
        if isinstance(value, str):
            return self.control.sub(lambda found: found[0][0] + BREAK + found[0][1:], value)
        if isinstance(value, dict):
            return {self.escape(key): self.escape(item) for key, item in value.items()}
        return [self.escape(item) for item in value] if isinstance(value, list) else value

    def encode(self, text: str) -> EncodedText:
        (encoding,) = self._encodings([text])
        return EncodedText(encoding.ids, encoding.offsets)

    def encode_answers(self, text: str, answers: Spans) -> tuple[list[int], Spans]:
        """(token ids, `answers` in tokens instead of characters). No token spans a prompt and its answer."""
        return self.encode_chats([(text, answers)])[0]

    def encode_chats(self, chats: Sequence[tuple[str, Spans]]) -> list[tuple[list[int], Spans]]:
        """Apply `encode_answers` to each chat, with few calls of the tokenizer."""
        encodings = self._encodings([text for text, _ in chats])
        return [self._with_answers(*chat, encoding) for chat, encoding in zip(chats, encodings, strict=True)]

    def _encodings(self, texts: Sequence[str]) -> Iterator[Encoding]:
        options: dict[str, Any] = {"split_special_tokens": False, "return_attention_mask": False, "verbose": False}
        for batch in bounded_batches(texts):
            plain = [text for text in batch if BREAK not in text]
            found = iter(self._tokenizer(plain, add_special_tokens=False, **options).encodings if plain else ())
            for text in batch:
                yield self._spelling.encode(text, add_special_tokens=False) if BREAK in text else next(found)

    def _with_answers(self, text: str, answers: Spans, encoding: Encoding) -> tuple[list[int], Spans]:
        def offsets(token: int) -> tuple[int, int]:  # listing all of them would take longer than the template
            return encoding.token_to_chars(token) or (0, 0)

        def token_at(character: int) -> int:
            return bisect_left(range(len(encoding)), character, key=lambda token: offsets(token)[0])

        spans = tuple((token_at(first), token_at(last)) for first, last in answers)
        previous_ends = [offsets((first - 1) % len(encoding))[1] for first, _ in spans]
        cuts = [first for (first, _), end in zip(answers, previous_ends, strict=True) if _may_join(text, first, end)]
        if not cuts:
            return encoding.ids, spans
        ids, starts = [], []
        for begin, end in zip([0, *cuts], [*cuts, len(text)], strict=True):
            part = encode_continuation(text[begin:end], self.encode) if begin else self.encode(text[:end])
            ids += part.ids
            starts += [min(begin + start, end - 1) for start, _ in part.offsets]
        return ids, tuple((bisect_left(starts, first), bisect_left(starts, last)) for first, last in answers)

    @cached_property
    def control(self) -> re.Pattern[str]:
        """Tokens that mark texts and turns. Other added tokens are left alone: users add them to be learned."""
        tokenizer = self._tokenizer
        plain = self._plain_chat()
        source = all_sources(tokenizer)
        # An exported system prompt may name the user's labels.
        system_prompt = "".join(DEFAULT_SYSTEM.findall("\n".join(templates_of(tokenizer).values())))
        names = {tokenizer.bos_token, tokenizer.eos_token, tokenizer.pad_token, tokenizer.unk_token} | {
            token.content
            for token in tokenizer.added_tokens_decoder.values()
            if (token.special and token.content in source) or (token.content[:1] in "<[" and token.content in plain)
            if token.content in source or token.content not in system_prompt
        }
        control = [str(name) for name in names if name and len(name) > 2 and not _CONTENT_TAGS.fullmatch(name)]
        return re.compile("|".join(map(re.escape, sorted(control))) or "(?!)")

    @cached_property
    def _spelling(self) -> Tokenizer:
        """A copy of the tokenizer that removes each `BREAK` after it has matched its added tokens."""
        core = json.loads(self._tokenizer.backend_tokenizer.to_str())
        remove = {"type": "Replace", "pattern": {"String": BREAK}, "content": ""}
        core["normalizer"] = {"type": "Sequence", "normalizers": [remove, *filter(None, [core["normalizer"]])]}
        core["truncation"] = core["padding"] = None
        for token in core["added_tokens"]:
            token["normalized"] = False
        return Tokenizer.from_str(json.dumps(core))


def bounded_batches(texts: Sequence[str]) -> Iterator[list[str]]:
    """The texts in their order, in batches of at most `BATCH_BYTES`. A longer text is a batch by itself."""
    batch: list[str] = []
    size = 0
    for text in texts:
        size += utf8_size(text)
        if batch and size > BATCH_BYTES:
            yield batch
            batch, size = [], utf8_size(text)
        batch.append(text)
    if batch:
        yield batch


def encode_continuation(text: str, encode: Callable[[str], EncodedText]) -> EncodedText:
    """The tokens of a text that continues another one: without the space that SentencePiece puts before a text."""
    for anchor in _ANCHORS:
        before = encode(anchor).ids
        ids, offsets = encode(anchor + text)
        if before and ids[: len(before)] == before:
            return EncodedText(ids[len(before) :], [(max(0, a - 1), b - 1) for a, b in offsets[len(before) :]])
    return encode(text)


def _may_join(text: str, at: int, previous_end: int) -> bool:
    """Whether a token may span this position. Offsets are not enough, since some tokenizers trim spaces from them."""
    pair = text[at - 1 : at + 1]
    return len(pair) == 2 and (previous_end > at or pair[0] == " " or (pair[0].isspace() and pair[1].isspace()))
