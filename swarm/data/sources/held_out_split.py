"""Splits text into a training set and a held-out set, on which no peer trains.

The side of a sample depends only on the SHA-256 of its prompt, or of its text if it has none. So all peers agree on it
without communication, whichever files they have and in whatever order, and all copies of a prompt are on one side.
A long document is split by position instead, and a small text is corrected as a whole (`held_out_percents`)."""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.text_documents import SHORTEST_PART
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.shards import find_eval_shards, knows_held_out

HELD_OUT_PIECES, SHORTEST_PIECE_CHARS = 32, 500
"""The most pieces that are held out of a split document, and their minimum length."""
LONG_DOCUMENT_CHARS = 2**26
"""Longer documents have more pieces instead of larger ones."""
WHOLE_DOCUMENT_BYTES = 2**15
"""A longer document is split, since it could decide the held-out share alone."""
BALANCED_BYTES = 2**25
BALANCED_DOCUMENTS = 2**17
"""In a text that is larger than either, the hashes alone give the right share."""
MEASURED_ROW_BYTES = 2**28
"""The same for rows with prompts, which may have megabytes each."""
SHORT_ANSWER_CHARS = 100
"""Unrelated chats may open with the same greeting, instruction or example, to which the answer is short."""
UNEVEN_ROWS, UNEVEN_FACTOR = 20, 2
"""Chance alone does not hold out this many rows more than this multiple of the wanted share."""
UNEVEN_CHARS = 2**15

UNKNOWN_HELD_OUT = (
    "nothing is held out, because the documents that this run has trained on cannot be told from the others. To "
    "measure the model, use new text: swarm evaluate --data FILE"
)
MOSTLY_TRAINED = "most sentences of the validation data are also in training text"

ReadSamples = Callable[[], Iterable[Sample]]
TOLERANCE = 1.4
"""A held-out share that is within this factor of the intended one needs no correction."""
FEWEST_DOCUMENTS = 10
"""Fewer documents do not represent a text, which may have several languages."""
SHORT_DOCUMENT_BYTES = 256
"""A piece of a shorter document measures little, so it stays whole if the share allows it."""
SHORTEST_SENTENCE_CHARS = 30
SHORTEST_PASSAGE_CHARS = 200
"""Unrelated texts share shorter ones, such as the opening of a fairy tale."""
LONGEST_SENTENCE_CHARS = 1_000
FOLDED_CHARS = 2**16
_WHOLE_WORDS = re.compile(rf".{{1,{FOLDED_CHARS}}}\S*", re.DOTALL)
_SENTENCE = re.compile(r"[^\r\n.!?\u3002]+[\r\n.!?\u3002]*|[\r\n.!?\u3002]+")
_BETWEEN_EQUAL_LETTERS = re.compile(r"(\w) (?=\1)")
"""Cuts text without punctuation at the same places, wherever a copy of it begins."""


class CopiedPassages:
    """Finds passages of the validation text inside training documents, as when valid.txt was cut from train.txt."""

    def __init__(self, validation: Iterable[str], warn: Callable[[str], None]) -> None:
        sentences = (sentence.strip() for text in validation for sentence in _sentences(text))
        self._known = {hash(sentence) for sentence in sentences if len(sentence) >= SHORTEST_SENTENCE_CHARS}
        self._trained: set[int] = set()
        self._warn = warn
        self._warned: set[str] = set()

    def split(self, text: str) -> list[tuple[str, bool]]:
        """The pieces of a training document, each with whether the validation text has it."""
        if not self._known:
            return [(text, False)]
        sentences = list(_sentences(text))
        if self._known.isdisjoint(map(hash, map(str.strip, sentences))):
            return [(text, False)]
        runs = [self._judge(list(run)) for _, run in groupby(sentences, key=self._is_new)]
        if 2 * len(self._trained) > len(self._known):
            self._warn_once(f"{MOSTLY_TRAINED}, so it scores too well")
        return [("".join(part for part, _ in run), is_copy) for is_copy, run in groupby(runs, key=lambda run: run[1])]

    def _is_new(self, sentence: str) -> bool:
        return len(sentence.strip()) >= SHORTEST_SENTENCE_CHARS and hash(sentence.strip()) not in self._known

    def _judge(self, run: list[str]) -> tuple[str, bool]:
        known = [sentence for sentence in map(str.strip, run) if hash(sentence) in self._known]
        is_copy = sum(map(len, known)) >= SHORTEST_PASSAGE_CHARS
        if is_copy:
            self._warn_once("left out passages of the training text that are also in the validation data")
        else:
            self._trained.update(map(hash, known))
        return "".join(run), is_copy

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)


def _sentences(text: str) -> Iterator[str]:
    for sentence in _SENTENCE.findall(text):
        start = 0
        if len(sentence) > LONGEST_SENTENCE_CHARS:
            for cut in _BETWEEN_EQUAL_LETTERS.finditer(sentence):
                yield sentence[start : cut.end()]
                start = cut.end()
        yield sentence[start:]


class SplitSample(NamedTuple):
    sample: Sample
    is_held_out: bool
    is_first: bool
    """Whether it starts a document or a document's held-out part. The parts of a long document are consecutive."""


def content_key(sample: Sample, *, of_opening: bool = False) -> bytes:
    """A key that is the same for samples with the same prompt, apart from case and spacing, or else with the same text.

    `of_opening`: a chat counts only up to its first long answer, so that its continuations have the same key."""
    prompt = _questions(json.loads(sample.text), of_opening) if sample.kind == "chat" else sample.prompt
    return _digest(_folded(prompt) or sample.text.strip())


def _folded(text: str) -> str:
    """Return the text in lower case and with single spaces. A list of all words of a long text would take 15 times its
    memory."""
    if len(text) <= FOLDED_CHARS:
        return " ".join(text.casefold().split())
    parts = (" ".join(found[0].casefold().split()) for found in _WHOLE_WORDS.finditer(text))
    return " ".join(filter(None, parts))


def _questions(chat: dict[str, Any], of_opening: bool) -> str:
    if "completion" in chat:
        return str(chat["prompt"])
    said = []
    for message in chat["messages"]:
        if message["role"] != "assistant":
            said.append(message["content"])
        elif of_opening and said and len(message["content"]) > SHORT_ANSWER_CHARS and message.get("weight") != 0:
            break
    return " ".join(said)


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()


@dataclass(frozen=True)
class HeldOutRule:
    """Which samples of a source are not trained on."""

    percent: float
    by_name: bool = False
    """Always for the standard library, whose files differ a little between versions of Python."""
    eval_shards: Sequence[Shard] | None = None
    """The validation files. If there are any, they take the place of `percent`."""
    by_size: bool = False
    """Whether `percent` is a share of the size of plain text, instead of the number of its documents."""
    is_mixed: bool = False
    """Whether there may be plain text among rows with prompts."""
    on_copies: Callable[[str], None] | None = None
    """If given, passages of the validation files are cut out of plain text, and this receives the warnings."""

    @classmethod
    def of(
        cls,
        source: SourceConfig,
        *,
        cache: Path | None = None,
        files: LocalFiles | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> HeldOutRule:
        """Build the rule of a source. Raises the errors of `find_eval_shards`."""
        shards = find_eval_shards(source, cache=cache, files=files, warn=warn)
        if shards is None and not knows_held_out(source, files):
            warn(UNKNOWN_HELD_OUT)
            shards = []
        by_size = source.held_out_by == "size" and not source.stdlib and shards is None
        by_name = source.held_out_by == "name" or source.stdlib
        on_copies = warn if shards else None
        return cls(source.held_out_percent, by_name, shards, by_size, source.documents, on_copies)

    def pieces(self, sample: Sample) -> list[tuple[Sample, bool]]:
        """The parts of a non-empty sample, each with whether it is excluded from training."""
        if self.by_size and not sample.prompt and utf8_size(sample.text) > WHOLE_DOCUMENT_BYTES:
            return split_document(sample, self.percent)
        is_excluded = self.excludes(sample)
        if is_excluded or sample.prompt or self._passages is None:
            return [(sample, is_excluded)]
        return [(sample._replace(text=text), is_copy) for text, is_copy in self._passages.split(sample.text)]

    def excludes(self, sample: Sample) -> bool:
        """Whether a non-empty sample is held out, or is a copy of one in the validation files."""
        if self.eval_shards is not None:
            return content_key(sample) in self._eval_keys
        if self.by_name:
            return hash_rank(_digest(sample.name)) < 100 * self.percent
        is_part = not (self.by_size or sample.prompt) and len(sample.text) >= SHORTEST_PART  # its hash is another
        return not is_part and hash_rank(content_key(sample, of_opening=True)) < 100 * self.percent

    def eval_samples(self) -> Iterator[SplitSample]:
        """The samples of the validation files."""
        return _mark_documents([shard.samples for shard in self.eval_shards or ()], lambda *_: True)

    @cached_property
    def _passages(self) -> CopiedPassages | None:
        if self.on_copies is None:
            return None
        return CopiedPassages((sample.text for sample, *_ in self.eval_samples() if not sample.prompt), self.on_copies)

    @cached_property
    def _eval_keys(self) -> set[bytes]:
        return {content_key(found.sample) for found in self.eval_samples()}


def split_samples(
    shards: Sequence[ReadSamples], rule: HeldOutRule, warn: Callable[[str], None] = lambda text: None
) -> Iterator[SplitSample]:
    """Assign each non-empty sample to a side. Each of `shards` yields its samples when called.

    Without `rule.by_size`, documents are split only if a side of plain text would be empty otherwise."""
    if rule.eval_shards is not None:
        yield from rule.eval_samples()
        yield from _without_copies(shards, rule, warn)
    elif rule.by_size and (percents := _corrected_percents(shards, rule)) is not None:
        split = partial(_split_by_size, shards, rule, percents)
        yield from _warn_if_uneven(_with_long_rows_trained(split, rule), rule.percent, warn)
    elif (lengths := _document_chars(shards, rule)) is not None:
        yield from _split_documents(shards, lengths, rule.percent)
    elif rule.by_name or not all(found.is_held_out for found in _mark_documents(shards, rule.excludes)):
        split = partial(_mark_documents, shards, rule.excludes)
        yield from _warn_if_uneven(_with_long_rows_trained(split, rule), rule.percent, warn)
    else:  # as with many answers to a single prompt
        yield from _mark_documents(shards, lambda sample: False)


def split_document(sample: Sample, percent: float) -> list[tuple[Sample, bool]]:
    """(piece, whether it is held out). Pieces come from all over it, since its end may be a license or an index."""
    pieces = _cut_pieces(sample.text, start=0, length=len(sample.text), percent=percent)
    return [(sample._replace(text=text), is_held) for text, is_held in pieces]


def _corrected_percents(shards: Sequence[ReadSamples], rule: HeldOutRule) -> dict[bytes, float] | None:
    """See `held_out_percents`. None for rows with prompts, which cannot be split."""
    sizes: dict[bytes, int] = {}
    num_bytes = 0
    for sample in (sample for read in shards for sample in read() if sample.text):
        if sample.prompt and not rule.is_mixed:
            return None
        size = utf8_size(sample.text)
        num_bytes += size
        if not sample.prompt:
            sizes[content_key(sample)] = size
        if num_bytes > BALANCED_BYTES or len(sizes) > BALANCED_DOCUMENTS:
            return {}
    return held_out_percents(sizes, largest_whole=WHOLE_DOCUMENT_BYTES, percent=rule.percent)


def _split_by_size(
    shards: Sequence[ReadSamples], rule: HeldOutRule, percents: dict[bytes, float]
) -> Iterator[SplitSample]:
    for read in shards:
        last = None
        for sample in (sample for sample in read() if sample.text):
            percent = percents.get(content_key(sample)) if percents and not sample.prompt else None
            if percent is None:
                pieces = rule.pieces(sample)
            elif 0 < percent < 100:
                pieces = split_document(sample, percent)
            else:
                pieces = [(sample, percent > 0)]
            for piece, is_held in pieces:
                yield SplitSample(piece, is_held, (sample.name, is_held) != last)
                last = sample.name, is_held


def _with_long_rows_trained(split: Callable[[], Iterator[SplitSample]], rule: HeldOutRule) -> Iterator[SplitSample]:
    """A row with a prompt cannot be split, so a long one is trained on if it would make the held-out share too large.
    The text is measured only when such a row is held out, since that takes another pass."""
    excess: set[bytes] | None = None
    for found in split():
        if rule.by_size and found.is_held_out and _is_long_row(found.sample):
            if excess is None:
                excess = _excess_rows(split(), rule.percent)
            yield found._replace(is_held_out=content_key(found.sample, of_opening=True) not in excess)
        else:
            yield found


def _row_bytes(sample: Sample) -> int:
    return utf8_size(sample.text) + (0 if sample.kind == "chat" else utf8_size(sample.prompt))


def _is_long_row(sample: Sample) -> bool:
    return bool(sample.prompt) and _row_bytes(sample) > WHOLE_DOCUMENT_BYTES


def _excess_rows(samples: Iterable[SplitSample], percent: float) -> set[bytes]:
    """The keys of the longest held-out rows, without which the share is about right."""
    sizes: Counter[bytes] = Counter()
    has_short_row: set[bytes] = set()  # all rows of a prompt must stay on one side
    total = 0
    for sample, is_held, _ in samples:
        total += _row_bytes(sample)
        if is_held:
            key = content_key(sample, of_opening=True)
            sizes[key] += _row_bytes(sample)
            if not _is_long_row(sample):
                has_short_row.add(key)
        if total > MEASURED_ROW_BYTES:
            break
    held = sizes.total()
    excess = set()
    for size, key in sorted(((sizes[key], key) for key in sizes.keys() - has_short_row), reverse=True):
        is_only_validation = size == held and size <= total / 2
        if held <= UNEVEN_FACTOR * total * percent / 100 or is_only_validation:
            break
        excess.add(key)
        held -= size
    return excess


def _warn_if_uneven(
    samples: Iterable[SplitSample], percent: float, warn: Callable[[str], None]
) -> Iterator[SplitSample]:
    rows: Counter[bool] = Counter()
    chars: Counter[bool] = Counter()
    last = None
    for found in samples:
        rows[found.is_held_out] += found.sample.name != last
        last = found.sample.name
        chars[found.is_held_out] += len(found.sample.prompt) + len(found.sample.text)
        yield found
    most = UNEVEN_FACTOR * percent / 100
    advice = "To train on them, name other rows for validation: --eval-data FILE"
    if rows[True] > UNEVEN_ROWS + most * rows.total():
        warn(
            f"{rows[True]:,} of {rows.total():,} rows are held out, because many have the same prompt or text. {advice}"
        )
    elif chars[True] > UNEVEN_CHARS + most * chars.total():
        warn(
            f"{100 * chars[True] // chars.total()} % of the text is held out, because some rows are very long. {advice}"
        )


def _mark_documents(shards: Sequence[ReadSamples], holds_out: Callable[[Sample], bool]) -> Iterator[SplitSample]:
    """The parts of a long document, which have the same name, follow its first one."""
    for read in shards:
        last, is_held = None, False
        for sample in read():
            if sample.text:
                is_first = sample.name != last
                last = sample.name
                is_held = holds_out(sample) if is_first or sample.prompt else is_held
                yield SplitSample(sample, is_held, is_first)


def _without_copies(
    shards: Sequence[ReadSamples], rule: HeldOutRule, warn: Callable[[str], None]
) -> Iterator[SplitSample]:
    copies = total = 0
    for sample, is_copy, is_first in _mark_documents(shards, rule.excludes):
        pieces = [(sample, is_copy)] if sample.prompt or rule.on_copies is None else rule.pieces(sample)
        trained = [piece for piece, is_excluded in pieces if not is_excluded]
        copies += not trained
        total += 1
        for number, piece in enumerate(trained):
            yield SplitSample(piece, False, is_first or number > 0)
    if copies:
        warn(f"left out {copies:,} of {total:,} training rows, whose prompt or text is also in the validation data")


def _split_documents(
    shards: Sequence[ReadSamples], lengths: Counter[tuple[int, str]], percent: float
) -> Iterator[SplitSample]:
    done: Counter[tuple[int, str]] = Counter()
    last = None
    for number, read in enumerate(shards):
        for sample in read():
            key = number, sample.name
            length = lengths.get(key, LONG_DOCUMENT_CHARS)
            for text, is_held in _cut_pieces(sample.text, start=done[key], length=length, percent=percent):
                if text:
                    yield SplitSample(sample._replace(text=text), is_held, (key, is_held) != last)
                    last = key, is_held
            done[key] += len(sample.text)


def _cut_pieces(text: str, *, start: int, length: int, percent: float) -> Iterator[tuple[str, bool]]:
    """(piece, whether it is held out) of a `text` that begins at character `start` of a document of that `length`. The
    document has equal sections, and the middle of each is held out; of one that is too short for two, the end."""
    held = max(1, round(length * percent / 100))
    sections = max(1, min(held // SHORTEST_PIECE_CHARS, HELD_OUT_PIECES))
    period = max(1, length // sections)
    piece = held // sections
    before = (period - piece) // 2 if sections > 1 else period - piece
    at = 0
    while at < len(text):
        offset = (start + at - before) % period
        end = at + (piece if offset < piece else period) - offset
        yield text[at:end], offset < piece
        at = end


def _document_chars(shards: Sequence[ReadSamples], rule: HeldOutRule) -> Counter[tuple[int, str]] | None:
    """The length of each document by (shard, name) if documents must be split; None if whole ones are held out, which
    the first samples show. Reading stops at a very long document, so that training need not wait for its end."""
    chars: Counter[tuple[int, str]] = Counter()
    sides = set()
    for number, read in enumerate(shards):
        for sample, is_held, _ in _mark_documents([read], rule.excludes):
            sides.add(is_held)
            if len(sides) == 2 or sample.prompt:
                return None
            chars[number, sample.name] += len(sample.text)
            if chars[number, sample.name] > LONG_DOCUMENT_CHARS:
                del chars[number, sample.name]
                return chars
    return chars


def hash_rank(key: bytes) -> int:
    """A key's rank, from 0 to 9,999. Documents with the lowest ranks are held out."""
    return int.from_bytes(key, "big") % 10_000


def held_out_percents(sizes: Mapping[bytes, int], *, largest_whole: int, percent: float) -> dict[bytes, float]:
    """How much of each document is held out, by the hash of its text. `sizes`: the bytes of each distinct document.

    Large documents give their share. Of the others, only those with the lowest hashes give anything, so that most are
    trained on up to their end, and peers with similar files hold out similar documents."""
    share = percent / 100
    portion = max(share * sum(sizes.values()) / FEWEST_DOCUMENTS, SHORT_DOCUMENT_BYTES)
    small = [key for key, size in sizes.items() if size <= min(largest_whole, portion / share)]
    percents = dict.fromkeys(sizes, percent) | dict.fromkeys(small, 0.0)
    wanted = share * sum(sizes[key] for key in small)
    by_hash = {key: sizes[key] for key in small if hash_rank(key) < 100 * percent}
    if (
        wanted / TOLERANCE <= sum(by_hash.values()) <= wanted * TOLERANCE
        and max(by_hash.values(), default=0) <= portion
    ):
        return percents | dict.fromkeys(by_hash, 100.0)
    held = 0.0
    for key in sorted(small, key=lambda key: (hash_rank(key), key)):
        taken = min(sizes[key], portion)
        if held + taken > wanted * TOLERANCE:
            if held < wanted / TOLERANCE:
                percents[key] = 100 * (wanted - held) / sizes[key]
            break
        percents[key] = 100 * taken / sizes[key]
        held += taken
        if held >= wanted:
            break
    return percents
