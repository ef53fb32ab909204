"""A workbook is read as a spreadsheet shows it. A stored run goes on reading the stored values."""

import datetime

import openpyxl
import pytest
from openpyxl.cell.rich_text import CellRichText, TextBlock
from openpyxl.cell.text import InlineFont
from openpyxl.utils.datetime import CALENDAR_MAC_1904

from swarm.data.files.office.number_formats import NumberFormat
from swarm.errors import ConfigError
from tests.unit.data.files.test_saved_files import read

STORED = {"ignored_marks": ["shown_text", "hidden_text"]}
EVENING = 45296.75


def workbook(*values):
    book = openpyxl.Workbook()
    for value in ("text", *values):
        book.active.append([value])
    return book


def saved(book, folder):
    book.save(folder / "a.xlsx")
    return folder / "a.xlsx"


@pytest.mark.parametrize(
    ("code", "value", "shown"),
    [
        ("General", 0.1 + 0.2, "0.3"), ("General", 5.0, "5"), ("General", 0.00001, "0.00001"),
        ("General", -123456789012, "-123456789012"), ('General" m"', 2.5, "2.5 m"), ("@", 7, "7"),
        ("0", 2.5, "3"), ("0.00", 1.005, "1.01"), ("0.00", -0.001, "0.00"), ("0.0#", 2, "2.0"), (".00", 12.5, "12.50"),
        ("0.0%", 0.125, "12.5%"), ('0"%"', 15, "15%"), ("#,##0", 999.5, "1,000"), ("0,000", 12, "0,012"),
        ('"$"#,##0.00', -1234.5, "-$1,234.50"), (r"#,##0.00\ [$€-407]", 3, "3.00 €"), ('0.0,,"M"', 1234567, "1.2M"),
        (r"0.00_);[Red]\(0.00\)", -2, "(2.00)"), ('"a;{"0', 1, "a;{1"), ('"Yes";"Yes";"No"', 0, "No"), (";;;", 1, ""),
        ("00000", 501, "00501"), ("[<=9999999]###-####;(###) ###-####", 5551234567, "(555) 123-4567"),
        ("0.00E+00", 0.000999999, "1.00E-03"), ("##0.0E+0", 12345, "12.3E+3"),
        ("# ?/?", 1.75, "1 3/4"), ("# ?/8", 0.25, "2/8"), ("# ?/?", 2, "2"),
        ("dd.mm.yy", EVENING, "05.01.24"), ("[$-F800]dddd, mmmm d, yyyy", EVENING, "Friday, January 5, 2024"),
        ("d-mmm h:mm AM/PM", EVENING, "5-Jan 6:00 PM"), ('yyyy"年"m"月"', EVENING, "2024年1月"),
        ("mm:ss.00", 61.25 / 86400, "01:01.25"), ("[mm]:ss", 1 / 12, "120:00"), ("yyyy", 1e9, "1000000000"),
        ('[$-411]ggge"年"m"月"', EVENING, "2024-01-05"),
    ],
)  # fmt: skip
def test_a_number_is_written_by_its_format(code, value, shown):
    assert NumberFormat(code).number(value) == shown


CELLS = [
    (0.15, "0%", "15%", "0.15"),
    (12.5, '"$"#,##0.00', "$12.50", "12.5"),
    (-3, openpyxl.styles.numbers.BUILTIN_FORMATS[44], "$(3.00)", "-3"),
    (datetime.time(9, 30), "h:mm", "9:30", "09:30:00"),
    (datetime.timedelta(hours=26), "[h]:mm", "26:00", "1 day, 2:00:00"),
    (datetime.date(2024, 1, 5), "d mmm yyyy", "5 Jan 2024", "2024-01-05"),
    (datetime.date(2024, 1, 5), "mm-dd-yy", "2024-01-05", "2024-01-05"),  # the reader's own short date
    (True, "General", "TRUE", "true"),
    ("Ada", '"Dr. "@', "Dr. Ada", "Ada"),
    ("a_x000D_\nb", "0%", "a\nb", "a_x000D_\nb"),
    (CellRichText("5 m", TextBlock(InlineFont(vertAlign="superscript"), "2")), "General", "5 m²", "5 m2"),
]


@pytest.mark.parametrize("settings", [{}, {"epoch": CALENDAR_MAC_1904}, {"iso_dates": True}])
def test_a_cell_has_its_displayed_text(tmp_path, settings):
    values, codes, shown, stored = map(list, zip(*CELLS, strict=True))
    book = workbook(*values)
    for name, value in settings.items():
        setattr(book, name, value)
    for line, code in enumerate(codes, 2):
        book.active.cell(line, 1).number_format = code
    assert read(saved(book, tmp_path)) == (shown, "")
    assert read(tmp_path / "a.xlsx", **STORED) == (stored, "")


@pytest.mark.parametrize("state", ["hidden", "veryHidden"])
def test_hidden_sheets_and_rows_are_left_out_and_named(tmp_path, state):
    book = workbook("one", "filtered", "two")
    book.active.row_dimensions[3].hidden = True
    book.copy_worksheet(book.active).sheet_state = state
    texts, said = read(saved(book, tmp_path))
    assert texts == ["one", "two"]
    assert "the hidden sheet 'Sheet Copy' of a.xlsx is left out" in said and "hidden rows of sheet 'Sheet'" in said
    assert read(tmp_path / "a.xlsx", **STORED)[0] == ["one", "filtered", "two"] * 2


def test_a_hidden_column_is_left_out_and_named(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["question", "context", "answer"])
    book.active.append(["Why?", "A private remark.", "So."])
    book.active.column_dimensions["B"].hidden = True
    book.active.column_dimensions.group("E", "XFD", hidden=True)
    chats, said = read(saved(book, tmp_path), format="chat")
    assert chats == [["Why?", "So."]] and said.count("hidden") == 1
    assert "the hidden column B of sheet 'Sheet' of a.xlsx is left out" in said
    with pytest.raises(ConfigError, match=r"(?s)no field 'context'.*hidden column B"):
        read(tmp_path / "a.xlsx", text_field="context")


def test_a_workbook_whose_rows_are_all_hidden_says_so(tmp_path):
    book = workbook("one")
    book.active.sheet_state = "hidden"
    book.active = book.create_sheet()
    with pytest.raises(ConfigError, match=r"(?s)no visible rows.*hidden sheet 'Sheet'"):
        read(saved(book, tmp_path))


def test_a_sheet_of_notes_does_not_spoil_a_small_table(tmp_path):
    book = workbook("one", "two")
    book.create_sheet("Notes", 0).append(["Exported by Ada", "in May"])
    texts, said = read(saved(book, tmp_path))
    assert texts == ["one", "two"] and "sheet is left out" in said and "'Notes'" in said
