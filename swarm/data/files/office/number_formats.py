"""Writes a number as a spreadsheet shows it under a format code such as `0.0%` or `d mmm yyyy` (ECMA-376, 18.8.31).

Names are English and the decimal separator is a point, since a workbook does not record the language of its reader.
"""

import contextlib
import datetime
import operator
import re
from collections.abc import Callable
from decimal import ROUND_HALF_UP, Context, Decimal
from fractions import Fraction
from typing import NamedTuple

Write = Callable[[float], str]
ISO_DATE = "yyyy-mm-dd"
WINDOWS_EPOCH = datetime.datetime(1899, 12, 30)
_FALSE_LEAP_DAY = 60
"""Excel counts a 29 February 1900."""
_MASKED = {code: 0xF0000 + code for code in range(128)}
"""Quoted text is moved to private code points while a code is parsed, so that it means nothing."""
_UNMASKED = {masked: code for code, masked in _MASKED.items()}
_LITERAL = re.compile(r'"([^"]*)"|\\(.)|\[\$([^]-]*)[^]]*\]|(_).|\*.')
_CONDITION = re.compile(r"\[([<>=]{1,2})(-?\d*\.?\d+)\]")
_SETTING = re.compile(r"\[(?![hms]+\])[^]]*\]", re.IGNORECASE)
_COMPARISONS = {
    "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "=": operator.eq, "<>": operator.ne,
}  # fmt: skip
_USUAL_CONDITIONS = {1: [""], 2: ["[>=0]", "[<0]"], 3: ["[>0]", "[<0]", ""]}
_DIGIT = re.compile("[0#?]")
_SCALING = re.compile(r"(?<=[0#?]),+(?![0#?,])")
_FRACTION = re.compile(r"(.*?)(?:([0#?,]+)([^0#?/]+))?[0#?]+ ?/ ?(?:([1-9]\d*)|([0#?]+))(.*)")
_DATE_PART = re.compile(r"(am/pm|a/p|\[[hms]+\]|y+|e+|m+|d+|h+|s+|(?<=[s\]])\.0+)")
_MONTHS = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September", "October", "November",
    "December",
)  # fmt: skip
_DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
_ROUNDING = Context(prec=1000, rounding=ROUND_HALF_UP)


class _Section(NamedTuple):
    applies: Callable[[float], bool]
    write: Write
    """Gets a number without its sign."""
    has_sign: bool


class NumberFormat:
    """A parsed format code. `epoch`: the day 0 of its workbook."""

    def __init__(self, code: str, epoch: datetime.datetime = WINDOWS_EPOCH) -> None:
        codes = _LITERAL.sub(_masked, code or "General").split(";")[:4]
        text = codes.pop() if len(codes) == 4 or "@" in codes[-1] else "@"
        self._around_text = [part.translate(_UNMASKED) for part in _SETTING.sub("", text).split("@")]
        codes = codes or ["General"]
        usual = ["", ""] if len(codes) == 2 and _CONDITION.search(codes[0]) else _USUAL_CONDITIONS[len(codes)]
        self._sections = [_section(one + condition, epoch) for one, condition in zip(codes, usual, strict=True)]

    def text(self, value: str) -> str:
        return value.join(self._around_text)

    def number(self, value: float) -> str:
        for section in self._sections:
            if section.applies(value):
                break
        text = section.write(abs(value)).strip()
        return f"-{text}" if value < 0 and section.has_sign and text != section.write(0).strip() else text


def _masked(literal: re.Match[str]) -> str:
    quoted, escaped, currency, gap = literal.groups()
    return (" " if gap else quoted or escaped or currency or "").translate(_MASKED)


def _section(code: str, epoch: datetime.datetime) -> _Section:
    write = _writer(_SETTING.sub("", code), epoch)
    if (condition := _CONDITION.search(code)) is None:
        return _Section(lambda value: True, write, has_sign=True)
    compare = _COMPARISONS.get(condition[1], operator.eq)
    limit = float(condition[2])
    is_for_negatives = condition[1] in ("<", "<=") and limit <= 0
    return _Section(lambda value: compare(value, limit), write, has_sign=not is_for_negatives)


def _writer(code: str, epoch: datetime.datetime) -> Write:
    if len(around := re.split("general", code, flags=re.IGNORECASE)) > 1:
        around = [part.translate(_UNMASKED) for part in around]
        return lambda value: _general(value).join(around)
    if _DATE_PART.search(code.lower()) and not _DIGIT.search(_DATE_PART.sub("", code.lower())):
        has_other_calendar = re.search("[gb]|aaa", code.lower())
        return _date_writer(ISO_DATE if has_other_calendar else code, epoch)
    if not _DIGIT.search(code):
        return lambda value: code.translate(_UNMASKED)
    if fraction := _FRACTION.fullmatch(code):
        return _fraction_writer(fraction)
    if len(parts := re.split("([eE])([+-])", code, maxsplit=1)) > 1:
        return _scientific_writer(*parts)
    return _decimal_writer(code)


def _general(value: float) -> str:
    """A spreadsheet keeps 15 digits. Excel abbreviates long numbers to fit the column, which loses what was typed."""
    text = str(value) if isinstance(value, int) else f"{value:.15G}"
    return f"{Decimal(text):f}" if "E-0" in text else text


def _in_template(literal: str) -> str:
    return literal.translate(_UNMASKED).replace("{", "{{").replace("}", "}}")


def _decimal_writer(code: str) -> Write:
    shift = 2 * code.count("%") - 3 * sum(map(len, _SCALING.findall(code)))
    code = _SCALING.sub("", code)
    code, commas = re.subn("(?<=[0#?]),(?=[0#?])", "", code)
    before, point, after = code.partition(".")
    before += "" if _DIGIT.search(before) else "#"
    whole, decimals = ("".join(_DIGIT.findall(part)) for part in (before, after))
    fewest_whole = len(whole.lstrip("#?"))
    fewest_decimals = len(decimals.rstrip("#?"))
    template = "{}".join(map(_in_template, _DIGIT.split(before + point + after)))
    unit = Decimal(1).scaleb(-len(decimals))

    def write(value: float) -> str:
        rounded = _ROUNDING.quantize(Decimal(_general(value)).scaleb(shift), unit)
        left, _, right = f"{rounded:f}".partition(".")
        left = left.lstrip("0").zfill(fewest_whole)
        right = right.rstrip("0").ljust(fewest_decimals, "0")
        if commas and len(left) > 3:
            left = f"{int(left):0{len(left) + (len(left) - 1) // 3},}"
        spare = len(whole) - len(left)
        if spare >= 0:
            digits = [""] * spare + list(left)
        else:  # the first place takes the digits that have none
            digits = [left[: 1 - spare], *left[1 - spare :]]
        return template.format(*digits, *right, *[""] * len(decimals))

    return write


def _scientific_writer(mantissa: str, letter: str, sign: str, exponent: str) -> Write:
    write_mantissa = _decimal_writer(mantissa)
    write_exponent = _decimal_writer(exponent)
    whole, decimals = (len(_DIGIT.findall(part)) for part in mantissa.partition(".")[::2])
    step = max(1, whole)  # as in ##0.0E+0, which has only powers of 1,000

    def write(value: float) -> str:
        exact = Decimal(_general(value))
        power = exact.adjusted() // step * step if value else 0
        if _ROUNDING.quantize(exact.scaleb(-power), Decimal(1).scaleb(-decimals)) >= 10**step:
            power += step
        shown_sign = "-" if power < 0 else sign.strip("-")
        return f"{write_mantissa(float(exact.scaleb(-power)))}{letter}{shown_sign}{write_exponent(abs(power))}"

    return write


def _fraction_writer(code: re.Match[str]) -> Write:
    prefix, whole, gap, fixed, free, suffix = (part.translate(_UNMASKED) for part in code.groups(""))

    def write(value: float) -> str:
        denominator = int(fixed or Fraction(value).limit_denominator(10 ** len(free) - 1).denominator)
        numerator = int(value * denominator + 0.5)
        units, numerator = divmod(numerator, denominator) if whole else (0, numerator)
        if whole and not numerator:
            return f"{prefix}{units}{suffix}"
        return f"{prefix}{f'{units}{gap}' if units else ''}{numerator}/{denominator}{suffix}"

    return write


def _date_writer(code: str, epoch: datetime.datetime) -> Write:
    pieces = re.split(_DATE_PART.pattern, code, flags=re.IGNORECASE)
    parts = [part.lower() for part in pieces[1::2]]
    decimals = max((len(part) - 1 for part in parts if part.startswith(".")), default=0)
    letters = ["", *(part.strip("[")[0] for part in parts), ""]
    has_halves = "a" in letters
    pieces[::2] = map(_in_template, pieces[::2])
    pieces[1::2] = [
        _date_field(part, is_minute=letters[at] == "h" or letters[at + 2] == "s") for at, part in enumerate(parts)
    ]
    template = "".join(pieces)

    def write(value: float) -> str:
        with contextlib.suppress(OverflowError):  # a spreadsheet shows no date after the year 9999
            seconds, ticks = divmod(int(value * 86_400 * 10**decimals + 0.5), 10**decimals)
            at = epoch + datetime.timedelta(epoch == WINDOWS_EPOCH and value < _FALSE_LEAP_DAY, seconds)
            hour = (at.hour - 1) % 12 + 1 if has_halves else at.hour
            elapsed = seconds // 3600, seconds // 60, seconds
            names = _MONTHS[at.month - 1], _DAYS[at.weekday()], "PM" if at.hour >= 12 else "AM"
            return template.format(at=at, hour=hour, yy=at.year % 100, ticks=ticks, elapsed=elapsed, names=names)
        return _general(value)

    return write


def _date_field(part: str, *, is_minute: bool) -> str:
    """The field of the template in `_date_writer` for a part of a code, such as `mmm`."""
    letter = part[0]
    width = min(len(part), 2)
    if letter == "[":
        return f"{{elapsed[{'hms'.index(part[1])}]:0{len(part) - 2}}}"
    if letter == ".":
        return f".{{ticks:0{len(part) - 1}}}"
    if letter == "a":
        return "{names[2]}" if part == "am/pm" else "{names[2]:.1}"
    if letter in "ye":
        return "{yy:02}" if part in ("y", "yy") else "{at.year}"
    if letter in "md" and len(part) > 2:
        length = ".3" if len(part) == 3 else ".1" if part == "mmmmm" else ""
        return f"{{names[{'md'.index(letter)}]:{length}}}"
    value = {"m": "at.minute" if is_minute else "at.month", "d": "at.day", "h": "hour", "s": "at.second"}[letter]
    return f"{{{value}:0{width}}}"
