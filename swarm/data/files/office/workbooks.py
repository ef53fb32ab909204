"""The rows of an xlsx workbook."""

import warnings
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from swarm.data.files.file_content import MAX_WHOLE_BYTES
from swarm.data.files.file_rows import HEADER_LINES, Pick, Row, column_indices, find_header, numbered_header
from swarm.data.files.office.containers import library_errors, read_zip
from swarm.data.text.cell_values import Note, ignore_note
from swarm.data.text.row_formats import OtherFormat
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require
lazy from swarm.data.files.office.shown_cells import sheet_lines

Lines = Iterator[tuple[int, list[str]]]


def read_workbook(
    path: Path, pick: Pick, *, is_numbered: bool = False, ignored_marks: Sequence[str] = (), note: Note = ignore_note
) -> Iterator[Row]:
    """The rows of every sheet. `note` receives what is hidden, and each sheet that lacks the wanted columns."""
    require("openpyxl", path.name)
    import openpyxl

    number = 0
    problems = []
    hidden = dict[str, None]()

    def note_hidden(remark: str) -> None:
        hidden[remark] = None
        note(remark)

    with library_errors(path):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about styles and extensions, which do not matter here
            content = read_zip(path, MAX_WHOLE_BYTES)
            as_shown = "shown_text" not in ignored_marks
            book = openpyxl.load_workbook(content, read_only=True, data_only=True, rich_text=as_shown)
        for sheet in book.worksheets:
            name = f"sheet {sheet.title!r} of {path.name}"
            if sheet.sheet_state != "visible" and "hidden_text" not in ignored_marks:
                note_hidden(f"the hidden {name} is left out")
                continue
            lines = sheet_lines(sheet, name, note_hidden, ignored_marks)
            try:
                for where, row in _sheet_rows(lines, pick, f"{path}, sheet {sheet.title!r}", is_numbered):
                    yield where, number, row
                    number += 1
            except ConfigError as error:
                problems.append(error)
    if not number and (problems or hidden):
        raise _no_rows(path, problems, list(hidden))
    for problem in problems:
        note(f"a sheet is left out: {problem.summary}")


def _no_rows(path: Path, problems: list[ConfigError], hidden: list[str]) -> ConfigError:
    """Changes the error, since its type tells the detection of formats what the file may be."""
    problems = problems or [ConfigError(f"{path} has no visible rows", do="unhide what is to be learnt")]
    error = next((error for error in problems if isinstance(error, OtherFormat)), problems[0])
    error.why = "; ".join(filter(None, [error.why, *hidden[:3]]))
    return error


def _sheet_rows(lines: Lines, pick: Pick, where: str, is_numbered: bool) -> Iterator[tuple[str, dict[str, Any]]]:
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
