"""The parts of a Word document that mammoth's plain text lacks: line breaks, formulas, notes and unread content."""

import re
import zipfile
from collections.abc import Callable
from io import BytesIO
from xml.etree import ElementTree

from swarm.data.files.office.raised_text import grouped

WORD = "{http://schemas.openxmlformats.org/wordprocessingml/2006/main}"
_MATH = "{http://schemas.openxmlformats.org/officeDocument/2006/math}"
_BODY, _NOTES = "word/document.xml", ("word/footnotes.xml", "word/endnotes.xml")
_SCRIPTS = {"sub": "_", "sup": "^", "lim": "_"}
_INTEGRAL = "\u222b"
_HAS_TEXT = re.compile(rb"<w:t[ >]")
Rewrite = Callable[[ElementTree.Element], ElementTree.Element]
"""A function that is applied first to each part of the document."""


def with_plain_runs(archive: zipfile.ZipFile, rewrite: Rewrite) -> BytesIO:
    """A copy of the document whose line breaks are newlines, and whose formulas are text such as (x+1)/2."""
    copy = BytesIO()
    with zipfile.ZipFile(copy, "w") as written:
        for name in (name for name in archive.namelist() if "/media/" not in name):
            content = archive.read(name)
            written.writestr(name, _plain_body(content, rewrite) if name == _BODY else content)
    return copy


def _plain_body(content: bytes, rewrite: Rewrite) -> bytes:
    body = rewrite(ElementTree.fromstring(content))
    for line_break in [*body.iter(f"{WORD}br"), *body.iter(f"{WORD}cr")]:
        line_break.clear()
        line_break.tag = f"{WORD}t"
        line_break.text = "\n"
    for formula in [*body.iter(f"{_MATH}oMathPara"), *body.iter(f"{_MATH}oMath")]:
        text = _written(formula)
        formula.clear()
        formula.tag = f"{WORD}r"
        ElementTree.SubElement(formula, f"{WORD}t").text = text
    return bytes(ElementTree.tostring(body))


def note_texts(archive: zipfile.ZipFile, rewrite: Rewrite) -> str:
    """The footnotes and endnotes, one paragraph each."""
    parts = (ElementTree.fromstring(archive.read(name)) for name in _NOTES if name in archive.namelist())
    notes = (note for part in parts for note in rewrite(part))
    return "\n\n".join(filter(None, (_written(note).strip() for note in notes)))


def parts_left_out(archive: zipfile.ZipFile) -> list[str]:
    """The kinds of content that the document has and its text lacks."""

    def has_text(pattern: str) -> bool:
        return any(re.fullmatch(pattern, name) and _HAS_TEXT.search(archive.read(name)) for name in archive.namelist())

    found = {
        "pictures, charts and embedded objects": any(
            re.match("word/(media|charts|embeddings)/.", name) for name in archive.namelist()
        ),
        "comments": has_text(r"word/comments\.xml"),
        "headers and footers": has_text(r"word/(header|footer)\d*\.xml"),
    }
    return [kind for kind, is_there in found.items() if is_there]


def _written(element: ElementTree.Element) -> str:
    """The text of an element, with Office Math in linear form."""
    kind = element.tag.removeprefix(_MATH)
    if kind in ("t", f"{WORD}t"):
        return element.text or ""
    if kind in (f"{WORD}br", f"{WORD}cr"):
        return "\n"
    written = [(child, _written(child)) for child in element]
    parts = {child.tag.removeprefix(_MATH): text for child, text in written}

    def setting(name: str, default: str) -> str:
        found = element.find(f"{_MATH}{kind}Pr/{_MATH}{name}")
        return default if found is None else found.get(f"{_MATH}val", default)

    def children(name: str, separator: str) -> str:
        return separator.join(text for child, text in written if child.tag == _MATH + name)

    if kind == "f":
        return f"{grouped(parts.get('num', ''))}/{grouped(parts.get('den', ''))}"
    if kind == "rad":
        return f"root({parts['deg']}, {parts.get('e', '')})" if parts.get("deg") else f"sqrt({parts.get('e', '')})"
    if kind == "d":
        return setting("begChr", "(") + children("e", setting("sepChr", "|")) + setting("endChr", ")")
    if kind in ("m", "eqArr", "mr"):
        return f"[{children('mr', '; ')}]" if kind == "m" else children("e", ", " if kind == "mr" else "; ")
    text = "".join(text for _, text in written)
    if kind == "nary":
        return f"{setting('chr', _INTEGRAL)}{parts.get('sub', '')}{parts.get('sup', '')} {parts.get('e', '')}"
    if kind == "func":
        return f"{parts.get('fName', '')} {parts.get('e', '')}"
    return _SCRIPTS[kind] + grouped(text) if kind in _SCRIPTS and text else text
