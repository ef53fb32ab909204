"""The parts of a Word document that mammoth's plain text lacks: line breaks, formulas, notes and unread content."""

import re
import zipfile
from io import BytesIO
from xml.etree import ElementTree

_WORD = "{http://schemas.openxmlformats.org/wordprocessingml/2006/main}"
_MATH = "{http://schemas.openxmlformats.org/officeDocument/2006/math}"
_BODY, _NOTES = "word/document.xml", ("word/footnotes.xml", "word/endnotes.xml")
_SCRIPTS = {"sub": "_", "sup": "^", "lim": "_"}
_INTEGRAL = "\u222b"
_HAS_TEXT = re.compile(rb"<w:t[ >]")
_HAS_BREAK = re.compile(rb"[<:][bc]r[ />]")


def with_breaks_and_formulas(archive: zipfile.ZipFile) -> BytesIO | None:
    """A copy of the document whose line breaks are newlines, and whose formulas are text such as (x+1)/2. None if it
    has neither."""
    if not _has_formulas(archive) and not (_BODY in archive.namelist() and _HAS_BREAK.search(archive.read(_BODY))):
        return None
    body = ElementTree.fromstring(archive.read(_BODY))
    for line_break in [*body.iter(f"{_WORD}br"), *body.iter(f"{_WORD}cr")]:
        line_break.clear()
        line_break.tag, line_break.text = f"{_WORD}t", "\n"
    for formula in [*body.iter(f"{_MATH}oMathPara"), *body.iter(f"{_MATH}oMath")]:
        text = _written(formula)
        formula.clear()
        formula.tag = f"{_WORD}r"
        ElementTree.SubElement(formula, f"{_WORD}t").text = text
    copy = BytesIO()
    with zipfile.ZipFile(copy, "w") as written:
        for name in (name for name in archive.namelist() if "/media/" not in name):
            written.writestr(name, ElementTree.tostring(body) if name == _BODY else archive.read(name))
    return copy


def note_texts(archive: zipfile.ZipFile) -> str:
    """The footnotes and endnotes, one paragraph each."""
    parts = (ElementTree.fromstring(archive.read(name)) for name in _NOTES if name in archive.namelist())
    notes = (note for part in parts for note in part)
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


def _has_formulas(archive: zipfile.ZipFile) -> bool:
    return _BODY in archive.namelist() and re.search(rb"[<:]oMath\b", archive.read(_BODY)) is not None


def _written(element: ElementTree.Element) -> str:
    """The text of an element, with Office Math in linear form."""
    kind = element.tag.removeprefix(_MATH)
    if kind in ("t", f"{_WORD}t"):
        return element.text or ""
    if kind in (f"{_WORD}br", f"{_WORD}cr"):
        return "\n"
    written = [(child, _written(child)) for child in element]
    parts = {child.tag.removeprefix(_MATH): text for child, text in written}

    def setting(name: str, default: str) -> str:
        found = element.find(f"{_MATH}{kind}Pr/{_MATH}{name}")
        return default if found is None else found.get(f"{_MATH}val", default)

    def children(name: str, separator: str) -> str:
        return separator.join(text for child, text in written if child.tag == _MATH + name)

    if kind == "f":
        return f"{_grouped(parts.get('num', ''))}/{_grouped(parts.get('den', ''))}"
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
    return _SCRIPTS[kind] + _grouped(text) if kind in _SCRIPTS and text else text


def _grouped(text: str) -> str:
    return text if text.isdigit() or len(text) == 1 else f"({text})"
