"""Extracts the text of a PDF, and notices when the result is implausible."""

from __future__ import annotations

import contextlib
import logging
import re
import threading
from io import BytesIO
from pathlib import Path

from swarm.data.files.file_content import read_whole
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require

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


def pdfium_pages(path: Path, *, keeps_compounds: bool = True) -> list[str]:
    require("pypdfium2", path.name)
    import pypdfium2

    pages = []
    with _PDFIUM_LOCK:
        try:
            document = pypdfium2.PdfDocument(read_whole(path))
        except pypdfium2.PdfiumError as error:
            if error.err_code == pypdfium2.raw.FPDF_ERR_PASSWORD:
                raise _protected(path) from None
            raise
        with contextlib.closing(document):
            for page in document:
                with contextlib.closing(page), contextlib.closing(page.get_textpage()) as text:
                    pages.append(text.get_text_range())
    if keeps_compounds:
        pages = restore_hyphens(pages)
    return [page.replace("\r\n", "\n").replace("\ufffe", "").strip() for page in pages]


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


def pypdf_pages(path: Path) -> list[str]:
    """As runs before format 6 read them."""
    require("pypdf", path.name)
    import pypdf

    logging.getLogger("pypdf").setLevel(logging.CRITICAL)  # it logs each irregularity that it works around
    reader = pypdf.PdfReader(BytesIO(read_whole(path)))
    if reader.is_encrypted and not reader.decrypt(""):
        raise _protected(path)
    return [page.extract_text().strip() for page in reader.pages]


def why_implausible(text: str) -> str:
    """Empty if the text looks like language."""
    for symptom, (pattern, share) in _SYMPTOMS.items():
        if len(text) >= SHORTEST_JUDGED_CHARS and sum(map(len, re.findall(pattern, text))) > share * len(text):
            return symptom
    return ""


def _protected(path: Path) -> ConfigError:
    return ConfigError(f"{path} is protected by a password", do="save a copy without one")
