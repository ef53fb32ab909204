"""Files that are not plain text: spreadsheets, Word documents, PDFs and notebooks."""

import contextlib
import datetime
import functools
import json
import re
import threading
import warnings
import zipfile
from collections.abc import Callable, Iterator
from io import BytesIO
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from swarm.data.files.file_content import MAX_WHOLE_BYTES, ending, explain, open_utf8, read_whole, too_large
from swarm.data.files.file_rows import HEADER_LINES, Pick, Row, column_indices, find_header, numbered_header
from swarm.data.files.text_cache import stamp_of
from swarm.data.files.word_parts import note_texts, parts_left_out, with_breaks_and_formulas
from swarm.data.text.cell_values import Note, cell_text, ignore_note
from swarm.data.text.row_formats import OtherFormat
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
_PDFIUM_LOCK = threading.Lock()
"""PDFium is not thread-safe, even for different documents."""


def read_workbook(path: Path, pick: Pick, *, is_numbered: bool = False) -> Iterator[Row]:
    """The rows of every sheet. A sheet without the wanted columns is one bad row."""
    require("openpyxl", path.name)
    import openpyxl

    number, problems = 0, []
    with _library_errors(path):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about styles and extensions, which do not matter here
            book = openpyxl.load_workbook(_read_zip(path, MAX_WHOLE_BYTES), read_only=True, data_only=True)
        for sheet in book.worksheets:
            sheet.reset_dimensions()  # some programs write wrong ones
            try:
                for where, row in _sheet_rows(sheet, pick, f"{path}, sheet {sheet.title!r}", is_numbered):
                    yield where, number, row
                    number += 1
            except ConfigError as error:
                problems.append(error)
    if problems and not number:
        raise next((error for error in problems if isinstance(error, OtherFormat)), problems[0])
    yield from ((str(path), number, error) for error in problems)


def _sheet_rows(sheet: Any, pick: Pick, where: str, is_numbered: bool) -> Iterator[tuple[str, dict[str, Any]]]:
    lines = enumerate(([_spreadsheet_text(cell) for cell in cells] for cells in sheet.values), 1)
    filled = ((line, cells) for line, cells in lines if any(map(str.strip, cells)))
    first = list(islice(filled, HEADER_LINES))
    if not first:
        return
    candidates = [[name.strip() for name in cells] for _, cells in first]
    if is_numbered:
        start, header = numbered_header(candidates)
    else:
        start = find_header(candidates, pick, where) + 1
        header = candidates[start - 1]
    wanted = column_indices(header, pick, where)
    for line, cells in chain(first[start:], filled):
        yield f"{where}, row {line}", {name: cells[i] if i < len(cells) else "" for name, i in wanted.items()}


def _spreadsheet_text(cell: object) -> str:
    is_date = isinstance(cell, datetime.datetime) and cell.time() == datetime.time()
    return str(cell).partition(" ")[0] if is_date else cell_text(cell)


class Extracted(NamedTuple):
    text: str
    left_out: tuple[str, ...] = ()
    """A remark on each kind of content that the text lacks."""
    defect: str = ""
    """Why the text is not language, if it is not."""


def extract_text(path: Path, note: Note = ignore_note, *, may_be_garbled: bool = False) -> str:
    """The text of a file whose type is in `EXTRACTORS`. Raises ConfigError and OSError."""
    text, left_out, defect = _extract(path, stamp_of(path))
    if defect:
        do = "use its source, or try ocrmypdf --force-ocr"
        error = ConfigError(f"the text of {path.name} looks wrong", why=defect, do=do)
        if not may_be_garbled:
            raise error
        note(f"{error.summary}: {do}")
    for remark in left_out:
        note(remark)
    return text


@functools.lru_cache(CACHED_DOCUMENTS)
def _extract(path: Path, stamp: str) -> Extracted:
    """Cached, because a start reads its files several times and a PDF can take seconds."""
    with _library_errors(path):
        found = EXTRACTORS[ending(path)](path)
        return found._replace(text=found.text.encode("utf-8", "replace").decode().replace("\0", ""))


def _notebook_text(path: Path) -> Extracted:
    notebook = json.loads(read_whole(path, open_utf8))
    cells = notebook["cells"] if "cells" in notebook else notebook["worksheets"][0]["cells"]
    sources = ("".join(cell.get("source", cell.get("input", ""))).strip("\n") for cell in cells)
    has_outputs = any(cell.get("outputs") for cell in cells)
    return Extracted("\n\n".join(filter(None, sources)), ("the outputs of notebooks are left out",) * has_outputs)


def _docx_text(path: Path) -> Extracted:
    require("mammoth", path.name)
    import mammoth

    content = _read_zip(path, MAX_DOCX_XML_BYTES)
    with zipfile.ZipFile(content) as archive:
        kinds = parts_left_out(archive)
        notes = note_texts(archive)
        text = mammoth.extract_raw_text(with_breaks_and_formulas(archive) or content).value
    return Extracted(f"{text}{notes}".strip(), tuple(f"the {kind} of Word documents are left out" for kind in kinds))


def _pdf_text(path: Path) -> Extracted:
    pages = pdfium_pages(path)
    if not any(pages):
        raise ConfigError(f"{path} has no text", why="its pages may be scans", do="add it, for example with ocrmypdf")
    text = "\n\n".join(pages).strip()
    remarks = [] if all(pages) else ["pages of PDFs that have no text, such as scans, are left out"]
    return Extracted(text, tuple(remarks), why_implausible(text))


EXTRACTORS: dict[str, Callable[[Path], Extracted]] = {".ipynb": _notebook_text, ".docx": _docx_text, ".pdf": _pdf_text}


def _read_zip(path: Path, limit: int) -> BytesIO:
    """Raises ConfigError if the parts other than pictures unpack to more than `limit` bytes."""
    content = BytesIO(read_whole(path))
    with zipfile.ZipFile(content) as archive:
        if sum(part.file_size for part in archive.infolist() if "/media/" not in part.filename) > limit:
            raise too_large(f"the unpacked text of {path}", limit, do="split it, or save it as .txt or .csv")
    return content


@contextlib.contextmanager
def _library_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:  # parsers of these formats raise every type of error for a damaged file
        raise explain(path, error) from None


def pdfium_pages(path: Path) -> list[str]:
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
