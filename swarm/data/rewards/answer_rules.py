"""The patterns by which answers are read: in any script, or in English as in runs before format 6."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from swarm.data.rewards.unicode_forms import plain_form

_MARKS = {
    kind: f"(?:{'|'.join(patterns)})"
    for kind, patterns in json.loads(Path(__file__).with_name("answer_marks.json").read_bytes()).items()
}
"""How languages introduce an answer. A label needs a colon, and unless it is a final one, the start of a sentence"""
_ANSWER_LINE = re.compile(
    r"(?:^|\s)####[ \t]*(.+)\s*\Z"  # only in the last line, since it is also a heading in Markdown
    rf"|(?:\b{_MARKS['phrases']}\b|{_MARKS['unspaced_phrases']}|\b{_MARKS['final_labels']}[*_]*:"
    rf"|(?:^|(?<=[.!] )|(?<=\u3002))[*_# ]*{_MARKS['labels']}[*_]* ?[:\uff1a])"
    r"(?:[*_]* ?[:\uff1a])?(?:\*\*(?=\s))?\s*(.+)",
    re.IGNORECASE | re.MULTILINE,
)
_ENCLOSED = re.compile(
    r"\*{1,2}([^*]+)\*{1,2}|`([^`]+)`|\"(.+)\"|'(.+)'|\u3010([^\u3011]+)\u3011|\u300a([^\u300b]+)\u300b|\$([^$]+)\$"
    r"|\\text(?:bf)?\{([^{}]+)\}|\(?([^\W\d_])\)|(.*[^.!])[.!\u3002]"
    rf"|(.+){_MARKS['polite_endings']}"
)
LETTER = "[A-J\u0391-\u0395\u0410-\u0415\u05d0-\u05d4\u0623\u0628\u062c\u062f]"
"""Of a choice, in Latin, Greek, Cyrillic, Hebrew or Arabic"""
_UNSPACED = "[\u0e00-\u0e7f\u3040-\u9fff\uac00-\ud7af]"
_SEPARATOR = rf"(?:[.):]\**(?: |(?={_UNSPACED}))|\u3001(?! ?{LETTER}\b))"
_CHOICE = re.compile(rf"[*(]*({LETTER}){_SEPARATOR}(?!.*(?:\b|(?<={_UNSPACED})){LETTER}{_SEPARATOR}).+")
"""A letter with the text of its option, as in "B. Paris", and no further option"""


@dataclass(frozen=True)
class AnswerRules:
    answer_line: re.Pattern[str]
    enclosed: re.Pattern[str]
    choice: re.Pattern[str]
    folded: Callable[[str], str]
    """removes differences in case and spacing"""
    plain: Callable[[str], str] = str
    """applied before `exact` and `number` look for the answer"""
    composed: Callable[[str], str] = str
    """applied to the texts that `regex` and `json` compare"""
    reads_local_numbers: bool = False
    """decimal commas, myriads and Indian digit groups"""


def _folded(text: str) -> str:
    return " ".join(unicodedata.normalize("NFC", text).casefold().split())


def _folded_in_any_script(text: str) -> str:
    text = _folded(plain_form(text)).replace("i\u0307", "i")  # the Turkish capital keeps its dot when it is folded
    return re.sub(f"(?<={_UNSPACED}), ", ",", text)


ANY_SCRIPT = AnswerRules(
    answer_line=_ANSWER_LINE,
    enclosed=_ENCLOSED,
    choice=_CHOICE,
    folded=_folded_in_any_script,
    plain=plain_form,
    composed=partial(unicodedata.normalize, "NFC"),
    reads_local_numbers=True,
)
ENGLISH = AnswerRules(
    answer_line=re.compile(
        r"(?:^|\s)####[ \t]*(.+)\s*\Z|(?:\banswer is\b|\bfinal answer[*_]*:|(?:^|(?<=[.!] ))[*_# ]*answer[*_]*:)"
        r"(?:[*_]*:)?(?:\*\*(?=\s))?\s*(.+)",
        re.IGNORECASE | re.MULTILINE,
    ),
    enclosed=re.compile(
        r"\*{1,2}([^*]+)\*{1,2}|`([^`]+)`|\"(.+)\"|'(.+)'|\u201c(.+)\u201d|\u2018(.+)\u2019|\$([^$]+)\$"
        r"|\\text(?:bf)?\{([^{}]+)\}|\(([a-z])\)|([a-z])\)|(.*[^.!])[.!\u3002]"
    ),
    choice=re.compile(r"[*(]*([A-J])[.):]\** (?!.*\b[A-J][.):] ).+"),
    folded=_folded,
)
