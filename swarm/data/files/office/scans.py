"""Finds the pages of a PDF that are scans, although a stamp, a header or a page number is typed on them."""

import contextlib
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

MOST_CHARS, MOST_OWN_CHARS = 500, 100
"""The text of a scan: all of it, and the lines that no other page has."""
COVERED_SHARE = 0.5
"""Of a page. Many scans have margins."""


def scanned_pages(document: Any, texts: Sequence[str]) -> Iterator[int]:
    """The indices of the pages that pictures cover, and that have almost no text. `document` is of pypdfium2."""
    lines = [{re.sub(r"\d+", "0", line).strip() for line in text.splitlines()} for text in texts]
    counts = Counter(line for page in lines for line in page)
    for number, text in enumerate(texts):
        own_chars = sum(len(line) for line in lines[number] if counts[line] == 1)
        if 0 < len(text) <= MOST_CHARS and own_chars <= MOST_OWN_CHARS:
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
    return float(abs(a * d - b * c) * (_area(picture.container) if picture.container else 1))
