"""Tells answers that have many right wordings from labels, numbers and data, and scores them by their overlap."""

import functools
import re
from collections import Counter
from collections.abc import Sequence

lazy from sacrebleu.metrics.chrf import CHRF

from swarm.data.rewards.answers import final_answer, marked_answer, normalize
from swarm.data.text.cell_values import parse_cell

CHECKABLE_CHARS = 200
"""A model cannot be expected to reproduce a longer final answer"""
FEWEST_WORDS, FEWEST_SENTENCE_WORDS = 4, 3
COPIED_SHARE = 0.25
"""If a model gives this share of free answers word for word, they have a single wording after all"""
_UNSPACED = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff"
_WORD = re.compile(rf"[{_UNSPACED}]{{2}}|(?<!\S)\W*[^\W\d{_UNSPACED}]")
"""The start of a word. In a script without spaces, two characters count as one"""
_SENTENCE_END = re.compile(r"[.!?\u0964\u3002\uff01\uff1f]\W*\Z")
_CODE = re.compile(r"[{}<>=|_\\]| --?[a-z]")


def is_free_text(rows: Sequence[tuple[str, str]]) -> bool:
    """Whether most answers of these (prompt, answer) are prose. One that answers several prompts is a label."""
    prompts = Counter(answer for _, answer in {(prompt, normalize(answer)) for prompt, answer in rows})
    return 2 * sum(prompts[normalize(answer)] == 1 and _is_prose(answer) for _, answer in rows) > len(rows)


def _is_prose(answer: str) -> bool:
    final = final_answer(answer)
    if not isinstance(parse_cell(final.removeprefix("```json").strip("`")), str):
        return False
    if len(final) > CHECKABLE_CHARS:
        return True
    fewest = FEWEST_SENTENCE_WORDS if _SENTENCE_END.search(final) else FEWEST_WORDS
    return marked_answer(answer) is None and not _CODE.search(final) and len(_WORD.findall(final)) >= fewest


def overlap(reply: str, references: Sequence[str]) -> float:
    """Return chrF against the nearest reference, from 0 to 100 (https://aclanthology.org/W15-3049)."""
    return float(_metric().sentence_score(reply, references).score)


@functools.cache
def _metric() -> CHRF:
    return CHRF()
