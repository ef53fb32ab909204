"""Rewrites the runs of a Word document so that their plain text is what Word shows."""

import zipfile
from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from swarm.data.files.office.list_numbers import ListNumbers, value_of
from swarm.data.files.office.raised_text import with_positions
from swarm.data.files.office.word_parts import WORD

_READ_AS = {
    **dict.fromkeys(("fldSimple", "dir", "bdo", "ruby", "rubyBase"), "smartTag"),
    "ptab": "tab",
    "softHyphen": "t",
}
"""The elements that are read as others. mammoth drops most of these, and reads the content of a smart tag. An optional
hyphen becomes an empty text."""
_OFF = ("0", "false", "off")


class ShownRuns:
    """Knows the styles of one document, and whether `rewrite` has left out hidden text."""

    def __init__(self, archive: zipfile.ZipFile, ignored_marks: Sequence[str]) -> None:
        self._ignored_marks = ignored_marks
        styles = _part(archive, "word/styles.xml").iter(f"{WORD}style")
        self._styles = {style.get(f"{WORD}styleId"): style for style in styles}
        self._numbers = ListNumbers(_part(archive, "word/numbering.xml"))
        self.has_hidden_text = False

    def rewrite(self, part: Element) -> Element:
        """Change the body or the notes of the document in place, and return them."""
        if "hidden_text" not in self._ignored_marks:
            for paragraph in list(part.iter(f"{WORD}p")):
                self._drop_hidden(paragraph)
        if "shown_text" not in self._ignored_marks:
            _make_readable(part)
            for paragraph in part.iter(f"{WORD}p"):
                self._write_out(paragraph)
        return part

    def _drop_hidden(self, paragraph: Element) -> None:
        for run in list(_runs(paragraph)):
            if self._properties(paragraph, run).get("vanish", "off") not in _OFF:
                self.has_hidden_text |= any(text.text for text in run.iter(f"{WORD}t"))
                run[:] = run.findall(f"{WORD}fldChar")  # mammoth needs both ends of a field

    def _write_out(self, paragraph: Element) -> None:
        """Put the positions of its runs and its number into the text."""
        positions = [(self._properties(paragraph, run).get("vertAlign"), run) for run in _runs(paragraph)]
        texts = [(position, text) for position, run in positions for text in run.findall(f"{WORD}t")]
        for position, alike in groupby(texts, itemgetter(0)):
            if position:
                first, *others = (text for _, text in alike)
                first.text = with_positions((position, text.text or "") for text in (first, *others))
                for text in others:
                    text.text = ""
        if any(text.text for _, text in texts) and (label := self._label(paragraph)):
            texts[0][1].text = f"{label} {texts[0][1].text or ''}"

    def _label(self, paragraph: Element) -> str:
        """The automatic number of a paragraph."""
        owners = [*self._lineage(value_of(paragraph, f"pPr/{WORD}pStyle")), paragraph]

        def setting(name: str) -> str:
            return next(filter(None, (value_of(one, f"pPr/{WORD}numPr/{WORD}{name}") for one in reversed(owners))), "0")

        return self._numbers.next(setting("numId"), int(setting("ilvl")))

    def _properties(self, paragraph: Element, run: Element) -> dict[str, str]:
        names = value_of(paragraph, f"pPr/{WORD}pStyle"), value_of(run, f"rPr/{WORD}rStyle")
        owners = [*(style for name in names for style in self._lineage(name)), run]
        settings = (one for owner in owners for one in owner.iterfind(f"{WORD}rPr/*"))
        return {one.tag.removeprefix(WORD): one.get(f"{WORD}val", "on") for one in settings}

    def _lineage(self, name: str) -> list[Element]:
        """A style, after those on which it is based."""
        styles: list[Element] = []
        while (style := self._styles.get(name)) is not None and style not in styles:
            styles.insert(0, style)
            name = value_of(style, "basedOn")
        return styles


def _part(archive: zipfile.ZipFile, name: str) -> Element:
    return ElementTree.fromstring(archive.read(name)) if name in archive.namelist() else Element("missing")


def _make_readable(part: Element) -> None:
    for name, other in _READ_AS.items():
        for element in list(part.iter(WORD + name)):
            element.tag = WORD + other
    for moved in list(part.iter(f"{WORD}moveFrom")):
        moved.clear()


def _runs(element: Element) -> Iterator[Element]:
    """The runs of a paragraph, without those of the paragraphs in its text boxes."""
    for child in element:
        if child.tag == f"{WORD}r":
            yield child
        if child.tag != f"{WORD}p":
            yield from _runs(child)
