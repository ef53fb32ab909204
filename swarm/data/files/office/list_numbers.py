"""The numbers that Word shows before the items of a list and before headings, and does not store in their text."""

import re
from xml.etree.ElementTree import Element

from swarm.data.files.office.word_parts import WORD

LARGEST_SPELLED = 3_999
_ROMAN = {
    "m": 1000, "cm": 900, "d": 500, "cd": 400, "c": 100, "xc": 90, "l": 50, "xl": 40, "x": 10, "ix": 9, "v": 5, "iv": 4,
    "i": 1,
}  # fmt: skip


class ListNumbers:
    """Counts the numbered paragraphs of a document. `numbering`: its part word/numbering.xml."""

    def __init__(self, numbering: Element) -> None:
        self._kinds = {one.get(f"{WORD}abstractNumId"): one for one in numbering.iter(f"{WORD}abstractNum")}
        self._lists = {one.get(f"{WORD}numId"): one for one in numbering.iter(f"{WORD}num")}
        self._counts: dict[str, dict[int, int]] = {}
        """The counts of each kind of list, by level. The lists of one kind continue each other, unless one names a
        start."""
        self._begun: set[tuple[str, int]] = set()

    def next(self, list_id: str, level: int) -> str:
        """The label of the next paragraph of a list, such as "2.1"; empty for a bullet."""
        if (own := self._lists.get(list_id)) is None:
            return ""
        kind = value_of(own, "abstractNumId")
        definitions = [*self._kinds.get(kind, own).iter(f"{WORD}lvl"), *own.iter(f"{WORD}lvl")]
        levels = {int(one.get(f"{WORD}ilvl", 0)): one for one in definitions}
        if level not in levels:
            return ""
        starts = {depth: int(value_of(one, "start") or 0) for depth, one in levels.items()}
        earlier = self._counts.get(kind, {})
        counts = {depth: earlier.get(depth, starts[depth]) for depth in levels if depth < level}
        counts[level] = earlier.get(level, starts[level] - 1) + 1
        if (list_id, level) not in self._begun:
            self._begun.add((list_id, level))
            restart = value_of(own, f"lvlOverride[@{WORD}ilvl='{level}']/{WORD}startOverride")
            counts[level] = int(restart or counts[level])
        self._counts[kind] = counts
        numerals = {
            f"%{depth + 1}": _numeral(count, value_of(levels[depth], "numFmt")) for depth, count in counts.items()
        }
        label = "" if value_of(levels[level], "numFmt") == "bullet" else value_of(levels[level], "lvlText")
        return re.sub(r"%\d", lambda place: numerals.get(place[0], ""), label)


def value_of(owner: Element, path: str) -> str:
    """The value of a setting; empty if it is not there."""
    found = owner.find(WORD + path)
    return "" if found is None else found.get(f"{WORD}val", "")


def _numeral(count: int, style: str) -> str:
    """The numerals of other scripts are written as digits."""
    text = ""
    if style.endswith("Letter") and 0 < count <= LARGEST_SPELLED:
        text = chr(ord("a") + (count - 1) % 26) * ((count + 25) // 26)
    elif style.endswith("Roman") and 0 < count <= LARGEST_SPELLED:
        for letters, worth in _ROMAN.items():
            times, count = divmod(count, worth)
            text += letters * times
    elif style != "none":
        text = f"{count:02}" if style == "decimalZero" else str(count)
    return text.upper() if style.startswith("upper") else text
