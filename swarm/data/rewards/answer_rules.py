"""The patterns by which answers are read, in any script."""

import json
import re
import unicodedata
from pathlib import Path

from swarm.data.rewards.unicode_forms import plain_form

_MARKS = {
    kind: f"(?:{'|'.join(patterns)})"
    for kind, patterns in json.loads(Path(__file__).with_name("answer_marks.json").read_bytes()).items()
}
"""How languages introduce an answer. A label needs a colon, and unless it is a final one, the start of a sentence"""
ANSWER_LINE = re.compile(
    r"(?:^|\s)####[ \t]*(.+)\s*\Z"  # only in the last line, since it is also a heading in Markdown
    rf"|(?:\b{_MARKS['phrases']}\b|{_MARKS['unspaced_phrases']}|\b{_MARKS['final_labels']}[*_]*:"
    rf"|(?:^|(?<=[.!] )|(?<=\u3002))[*_# ]*{_MARKS['labels']}[*_]* ?[:\uff1a])"
    r"(?:[*_]* ?[:\uff1a])?(?:\*\*(?=\s))?\s*(.+)",
    re.IGNORECASE | re.MULTILINE,
)
ENCLOSED = re.compile(
    r"\*{1,2}([^*]+)\*{1,2}|`([^`]+)`|\"(.+)\"|'(.+)'|\u3010([^\u3011]+)\u3011|\u300a([^\u300b]+)\u300b|\$([^$]+)\$"
    r"|\\text(?:bf)?\{([^{}]+)\}|\(?([^\W\d_])\)|(.*[^.!])[.!\u3002]"
    rf"|(.+){_MARKS['polite_endings']}"
)
LETTER = "[A-J\u0391-\u0395\u0410-\u0415\u05d0-\u05d4\u0623\u0628\u062c\u062f]"
"""Of a choice, in Latin, Greek, Cyrillic, Hebrew or Arabic"""
_UNSPACED = "[\u0e00-\u0e7f\u3040-\u9fff\uac00-\ud7af]"
_SEPARATOR = rf"(?:[.):]\**(?: |(?={_UNSPACED}))|\u3001(?! ?{LETTER}\b))"
CHOICE = re.compile(rf"[*(]*({LETTER}){_SEPARATOR}(?!.*(?:\b|(?<={_UNSPACED})){LETTER}{_SEPARATOR}).+")
"""A letter with the text of its option, as in "B. Paris", and no further option"""


def folded(text: str) -> str:
    """The text without differences in Unicode form, case and spacing."""
    text = " ".join(composed(plain_form(text)).casefold().split())
    text = text.replace("i\u0307", "i")  # the Turkish capital keeps its dot when it is folded
    return re.sub(f"(?<={_UNSPACED}), ", ",", text)


def composed(text: str) -> str:
    return unicodedata.normalize("NFC", text)
