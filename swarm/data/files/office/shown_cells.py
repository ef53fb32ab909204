"""The cells of a sheet as a spreadsheet shows them.

openpyxl has no public way to hidden rows and columns that does not hold the whole sheet in memory, so this module uses
its parser. It is imported only when a workbook is read.
"""

import datetime
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from openpyxl.cell.rich_text import TextBlock
from openpyxl.styles.numbers import BUILTIN_FORMATS, BUILTIN_FORMATS_MAX_SIZE
from openpyxl.utils import get_column_letter
from openpyxl.utils.datetime import to_excel
from openpyxl.worksheet._reader import WorkSheetParser

from swarm.data.files.office.number_formats import ISO_DATE, NumberFormat
from swarm.data.files.office.raised_text import with_positions
from swarm.data.text.cell_values import Note, cell_text

_CODES: dict[int, str] = BUILTIN_FORMATS | {
    **dict.fromkeys((14, *range(27, 32), *range(34, 37), *range(50, 59)), ISO_DATE),
    22: f"{ISO_DATE} h:mm",
    32: "h:mm",
    33: "h:mm:ss",
    44: r'_("$"* #,##0.00_);_("$"* \(#,##0.00\);_("$"* "-"??_);_(@_)',
    47: "mm:ss.0",
}
"""A workbook names these formats by number. The dates among them follow the country of the computer that shows them,
and openpyxl misspells 44 and 47."""
_TRUE = ("1", "true")


def sheet_lines(sheet: Any, where: str, note: Note, ignored_marks: Sequence[str]) -> Iterator[tuple[int, list[str]]]:
    """The number and the cells of each visible row. The cells of hidden columns are empty."""
    book = sheet.parent
    named = set[int]()
    as_shown, hides = (mark not in ignored_marks for mark in ("shown_text", "hidden_text"))
    writer_of = functools.cache(lambda style: _shown_writer(book, style) if as_shown else _stored_text)
    with sheet._get_source() as source:
        parser = WorkSheetParser(source, sheet._shared_strings, data_only=True, epoch=book.epoch, rich_text=as_shown)
        if not as_shown:
            parser.date_formats = book._date_formats
            parser.timedelta_formats = book._timedelta_formats
        is_hidden = functools.cache(lambda column: hides and _is_hidden_column(parser, column))
        for line, cells in parser.parse():
            filled = {cell["column"]: cell for cell in cells if cell["value"] is not None}
            if parser.row_dimensions.pop(str(line), {}).get("hidden") in _TRUE and filled and hides:
                note(f"the hidden rows of {where} are left out")
                continue
            texts = [""] * max(filled, default=0)
            for column, cell in filled.items():
                if not is_hidden(column):
                    texts[column - 1] = writer_of(cell["style_id"])(cell["value"])
                elif column not in named:
                    named.add(column)
                    note(f"the hidden column {get_column_letter(column)} of {where} is left out")
            yield line, texts


def _is_hidden_column(parser: Any, column: int) -> bool:
    groups = (group for group in parser.column_dimensions.values() if group.get("hidden") in _TRUE)
    return any(int(group["min"]) <= column <= int(group["max"]) for group in groups)


def _shown_writer(book: Any, style: int | str) -> Callable[[Any], str]:
    number = book._cell_styles[style].numFmtId if style in range(len(book._cell_styles)) else 0
    is_custom = number >= BUILTIN_FORMATS_MAX_SIZE
    code = book._number_formats[number - BUILTIN_FORMATS_MAX_SIZE] if is_custom else _CODES.get(number, "General")
    return functools.partial(_shown_text, NumberFormat(code, book.epoch), book.epoch)


def _shown_text(number_format: NumberFormat, epoch: datetime.datetime, value: Any) -> str:
    if isinstance(value, (list, tuple)):
        value = with_positions((run.font.vertAlign if isinstance(run, TextBlock) else None, str(run)) for run in value)
    if isinstance(value, str):
        return number_format.text(value.replace("_x000D_", ""))  # how Excel stores a carriage return
    if isinstance(value, bool):
        return str(value).upper()
    return number_format.number(value if isinstance(value, (int, float)) else to_excel(value, epoch))


def _stored_text(cell: object) -> str:
    """The value of a cell, whatever its format."""
    is_date = isinstance(cell, datetime.datetime) and cell.time() == datetime.time()
    return str(cell).partition(" ")[0] if is_date else cell_text(cell)
