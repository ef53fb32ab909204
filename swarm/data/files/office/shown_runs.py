"""Rewrites the runs of a Word document so that their plain text is what Word shows."""

import zipfile
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from swarm.data.files.office.raised_text import with_positions
from swarm.data.files.office.word_parts import WORD

_STYLES = "word/styles.xml"
_READ_AS = {
    **dict.fromkeys(("fldSimple", "dir", "bdo", "ruby", "rubyBase"), "smartTag"),
    "ptab": "tab",
    "softHyphen": "t",
}
"""mammoth drops most of these, and reads the content of a smart tag. An optional hyphen becomes an empty text."""
_OFF = ("0", "false", "off")


class ShownRuns:
    """Knows the styles of one document, and whether `rewrite` has left out hidden text."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        styles = ElementTree.fromstring(archive.read(_STYLES)) if _STYLES in archive.namelist() else Element("styles")
        self._styles = {style.get(f"{WORD}styleId"): style for style in styles.iter(f"{WORD}style")}
        self.has_hidden_text = False

    def rewrite(self, part: Element) -> Element:
        """Change the body or the notes of the document in place, and return them."""
        for name, other in _READ_AS.items():
            for element in list(part.iter(WORD + name)):
                element.tag = WORD + other
        for moved in list(part.iter(f"{WORD}moveFrom")):
            moved.clear()
        for paragraph in list(part.iter(f"{WORD}p")):
            self._rewrite_paragraph(paragraph)
        return part

    def _rewrite_paragraph(self, paragraph: Element) -> None:
        inherited = self._of_style(paragraph.find(f"{WORD}pPr/{WORD}pStyle"))
        texts = []
        for run in _runs(paragraph):
            properties = inherited | self._of_style(run.find(f"{WORD}rPr/{WORD}rStyle")) | _properties(run)
            if properties.get("vanish", "off") not in _OFF:
                self.has_hidden_text |= any(text.text for text in run.iter(f"{WORD}t"))
                run[:] = run.findall(f"{WORD}fldChar")  # mammoth needs both ends of a field
            texts += [(properties.get("vertAlign"), text) for text in run.findall(f"{WORD}t")]
        for position, alike in groupby(texts, itemgetter(0)):
            if position:
                first, *others = (text for _, text in alike)
                first.text = with_positions((position, text.text or "") for text in (first, *others))
                for text in others:
                    text.text = ""

    def _of_style(self, reference: Element | None) -> dict[str, str]:
        """The properties of runs that a style has, or inherits."""
        styles: list[Element] = []
        while reference is not None:
            style = self._styles.get(reference.get(f"{WORD}val"))
            if style is None or style in styles:
                break
            styles.append(style)
            reference = style.find(f"{WORD}basedOn")
        return {name: value for style in reversed(styles) for name, value in _properties(style).items()}


def _properties(owner: Element) -> dict[str, str]:
    return {one.tag.removeprefix(WORD): one.get(f"{WORD}val", "on") for one in owner.iterfind(f"{WORD}rPr/*")}


def _runs(element: Element) -> Iterator[Element]:
    """The runs of a paragraph, without those of the paragraphs in its text boxes."""
    for child in element:
        if child.tag == f"{WORD}r":
            yield child
        if child.tag != f"{WORD}p":
            yield from _runs(child)
