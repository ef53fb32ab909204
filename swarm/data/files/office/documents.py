"""The text of Word documents, PDFs and notebooks."""

import contextlib
import functools
import json
import re
import threading
import zipfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from swarm.data.files.file_content import ending, open_utf8, read_whole
from swarm.data.files.office.containers import library_errors, read_zip
from swarm.data.files.office.shown_runs import ShownRuns
from swarm.data.files.office.word_parts import note_texts, parts_left_out, with_plain_runs
from swarm.data.files.text_cache import stamp_of
from swarm.data.text.cell_values import Note, ignore_note
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require

MAX_DOCX_XML_BYTES = 2**25
"""Enough for thousands of pages. The parser holds the whole document in memory as a tree."""
CACHED_DOCUMENTS = 256
SHORTEST_JUDGED_CHARS = 100
_SPACED_LETTER = r"[A-Za-z\u00c0-\u06ff]"
"""The scripts from Latin to Arabic, which put spaces between words."""
_SYMPTOMS = {
    "many characters are unknown": (r"[\x00-\x08\x0e-\x1f\ue000-\uf8ff\ufffd]", 0.05),
    "the spaces between words are missing": (_SPACED_LETTER + "{30,}", 0.3),
    "words are split into letters": (rf"(?:\b{_SPACED_LETTER} ){{6,}}", 0.3),
    # these Hebrew and Arabic letters occur only at the end of a word
    "words are reversed": (r"(?<!\S)[\u05da\u05dd\u05df\u05e3\u05e5\u0629]\w+", 0.05),
}
"""A pattern for each, and the share of the text from which it counts."""
_BROKEN_WORD = re.compile(r"\b(\w+)\ufffe(?=(\w+))")
"""PDFium puts U+FFFE in place of a hyphen at the end of a line."""
_COMPOUND_STARTS = ("well", "self", "half", "cross")
_SUFFIXES = ("ness", "less", "ing", "ings", "ish", "ed", "es", "way")
SHORTEST_COMPOUND_PART = 4
_OCR = "ocrmypdf --redo-ocr"
"""Without the option, it refuses a page that has a stamp."""
_PDFIUM_LOCK = threading.Lock()
"""PDFium is not thread-safe, even for different documents."""
MAX_SCAN_CHARS = 500
"""A scanned page can have this much typed text, such as a stamp, a header or a page number."""
MAX_OWN_SCAN_CHARS = 100
"""This much of that text can be in lines that no other page has."""
COVERED_SHARE = 0.5
"""Pictures cover at least this share of a scanned page. Many scans have margins."""


class Extracted(NamedTuple):
    text: str
    left_out: tuple[str, ...] = ()
    """A remark on each kind of content that the text lacks."""
    defect: str = ""
    """Why the text is not language, if it is not."""


def extract_text(path: Path, note: Note = ignore_note, ignored_marks: Sequence[str] = ()) -> str:
    """The text of a file whose type is in `EXTRACTORS`. Raises ConfigError and OSError."""
    text, left_out, defect = _extract(path, stamp_of(path), tuple(ignored_marks))
    if defect:
        do = "use its source, or try ocrmypdf --force-ocr"
        error = ConfigError(f"the text of {path.name} looks wrong", why=defect, do=do)
        if "lost_files" not in ignored_marks:
            raise error
        note(f"{error.summary}: {do}")
    for remark in left_out:
        note(remark)
    return text


@functools.lru_cache(CACHED_DOCUMENTS)
def _extract(path: Path, stamp: str, ignored_marks: Sequence[str]) -> Extracted:
    """Cached, because a start reads its files several times and a PDF can take seconds."""
    with library_errors(path):
        found = EXTRACTORS[ending(path)](path, ignored_marks)
        return found._replace(text=found.text.encode("utf-8", "replace").decode().replace("\0", ""))


def _notebook_text(path: Path, ignored_marks: Sequence[str]) -> Extracted:
    notebook = json.loads(read_whole(path, open_utf8))
    cells = notebook["cells"] if "cells" in notebook else notebook["worksheets"][0]["cells"]
    sources = ("".join(cell.get("source", cell.get("input", ""))).strip("\n") for cell in cells)
    has_outputs = any(cell.get("outputs") for cell in cells)
    return Extracted("\n\n".join(filter(None, sources)), ("the outputs of notebooks are left out",) * has_outputs)


def _docx_text(path: Path, ignored_marks: Sequence[str]) -> Extracted:
    require("mammoth", path.name)
    import mammoth

    with zipfile.ZipFile(read_zip(path, MAX_DOCX_XML_BYTES)) as archive:
        runs = ShownRuns(archive, ignored_marks)
        body = mammoth.extract_raw_text(with_plain_runs(archive, runs.rewrite)).value
        text = body + note_texts(archive, runs.rewrite)
        remarks = [f"the {kind} of Word documents are left out" for kind in parts_left_out(archive)]
    if runs.has_hidden_text:
        remarks.append(f"the hidden text of {path.name} is left out")
    return Extracted(text.strip(), tuple(remarks))


def _pdf_text(path: Path, ignored_marks: Sequence[str]) -> Extracted:
    pages = pdfium_pages(path, without_scans="shown_text" not in ignored_marks)
    if not any(pages):
        raise ConfigError(f"{path} has no text", why="its pages may be scans", do=f"add it, for example with {_OCR}")
    text = "\n\n".join(pages).strip()
    remarks = (
        [] if all(pages) else [f"pages of PDFs that are scans or have no text are left out; {_OCR} adds their text"]
    )
    return Extracted(text, tuple(remarks), why_implausible(text))


EXTRACTORS: dict[str, Callable[[Path, Sequence[str]], Extracted]] = {
    ".ipynb": _notebook_text,
    ".docx": _docx_text,
    ".pdf": _pdf_text,
}
"""Each gets the path, and the `ignored_marks` of its source."""


def pdfium_pages(path: Path, *, without_scans: bool) -> list[str]:
    require("pypdfium2", path.name)
    import pypdfium2

    pages = []
    with _PDFIUM_LOCK:
        try:
            document = pypdfium2.PdfDocument(read_whole(path))
        except pypdfium2.PdfiumError as error:
            if error.err_code == pypdfium2.raw.FPDF_ERR_PASSWORD:
                raise ConfigError(f"{path} is protected by a password", do="save a copy without one") from None
            raise
        with contextlib.closing(document):
            for page in document:
                with contextlib.closing(page), contextlib.closing(page.get_textpage()) as text:
                    pages.append(text.get_text_range())
            for number in scanned_pages(document, pages) if without_scans else ():
                pages[number] = ""
    return [page.replace("\r\n", "\n").replace("\ufffe", "").strip() for page in restore_hyphens(pages)]


def restore_hyphens(pages: list[str]) -> list[str]:
    """Keep the hyphen of a compound that a line end has broken. The document's own spelling decides, if it has one."""
    text = " ".join(pages).lower()
    words = set(re.findall(r"[\w\ufffe]+", text))
    compounds = set(re.findall(r"\b(\w+)-(?=(\w+))", text))

    def is_compound(first: str, second: str) -> bool:
        parts = first.lower(), second.lower()
        if parts in compounds or "".join(parts) in words:
            return parts in compounds
        if first[-1].isdigit() or second[0].isdigit() or (first[-1].islower() and second[0].isupper()):
            return True
        are_words = all(len(part) >= SHORTEST_COMPOUND_PART and part in words for part in parts)
        return parts[1] not in _SUFFIXES and (are_words or parts[0] in _COMPOUND_STARTS)

    return [_BROKEN_WORD.sub(lambda word: word[1] + "-" * is_compound(word[1], word[2]), page) for page in pages]


def why_implausible(text: str) -> str:
    """Why the text does not look like language, or an empty string if it does."""
    for symptom, (pattern, share) in _SYMPTOMS.items():
        if len(text) >= SHORTEST_JUDGED_CHARS and sum(map(len, re.findall(pattern, text))) > share * len(text):
            return symptom
    return ""


def scanned_pages(document: Any, texts: Sequence[str]) -> Iterator[int]:
    """Yield the indices of the pages of a pypdfium2 `document` that pictures cover, and that have almost no text."""
    lines = [{re.sub(r"\d+", "0", line).strip() for line in text.splitlines()} for text in texts]
    counts = Counter(line for page in lines for line in page)
    for number, text in enumerate(texts):
        own_chars = sum(len(line) for line in lines[number] if counts[line] == 1)
        if 0 < len(text) <= MAX_SCAN_CHARS and own_chars <= MAX_OWN_SCAN_CHARS:
            with contextlib.closing(document[number]) as page:
                if _is_picture(page):
                    yield number


def _is_picture(page: Any) -> bool:
    """Invisible text is what OCR has read in the picture, however little it is."""
    from pypdfium2 import raw

    modes = {raw.FPDFTextObj_GetTextRenderMode(text) for text in page.get_objects([raw.FPDF_PAGEOBJ_TEXT])}
    covered = sum(map(_area, page.get_objects([raw.FPDF_PAGEOBJ_IMAGE])))
    width, height = page.get_size()
    return raw.FPDF_TEXTRENDERMODE_INVISIBLE not in modes and covered >= COVERED_SHARE * width * height


def _area(picture: Any) -> float:
    """A picture is a unit square, which its own matrix and those of the forms around it scale."""
    a, b, c, d, _, _ = picture.get_matrix().get()
    area = float(abs(a * d - b * c))
    if picture.container:
        area *= _area(picture.container)
    return area
