"""Maps the ways in which scripts and keyboards write the same answer to one form."""

import re
import unicodedata
from decimal import Decimal

_MEANINGFUL_FORMS = ("<super>", "<sub>", "<fraction>", "<circle>")
"""NFKC would turn two cubed into 23"""
_INVISIBLE = "\u00ad\u061c\u0640\u200b\u200c\u200e\u200f\u202a\u202b\u202c\u2060\u2066\u2067\u2068\u2069\ufe0f\ufeff"
"""Direction marks, and hints on how to join, stretch or break words"""
_PUNCTUATION = {
    "'": "\u02bc\u05f3\u2018\u2019\u201a",
    '"': "\u00ab\u00bb\u05f4\u201c\u201d\u201e\u300c\u300d\u300e\u300f",
    "-": "\u05be\u2010\u2212",
    ",": "\u060c\u066c",
    ".": "\u0589\u066b\u06d4\u0964\u1362",
    "%": "\u066a",
    "?": "\u061f",
    "": _INVISIBLE,
}
_TRANSLATION = {ord(character): plain for plain, characters in _PUNCTUATION.items() for character in characters}
_GROUPING_SPACE = re.compile(r"(?<=\d)[\u00a0\u2009\u202f](?=\d{3}(?!\d))")
_DECIMAL_COMMA = re.compile(r"(?<![\d,.(\[{])(\d{1,3}(?:[.,]\d{3})+|\d+),(\d{1,2}|(?<=\b0,)\d+)(?![,.]?\d)")
_LAKH_GROUPS = re.compile(r"(?<![\d,])\d{1,2}(?:,\d\d)+,\d{3}(?!,?\d)")
_UNITS = {2: "\u767e\ubc31", 3: "\u5343\ucc9c", 4: "\u4e07\u842c\ub9cc", 8: "\u4ebf\u5104\uc5b5"}
"""Powers of ten in Chinese, Japanese and Korean"""
_POWERS = {unit: power for power, units in _UNITS.items() for unit in units}
_SMALL = f"[{_UNITS[2]}{_UNITS[3]}]"
_LARGE = f"[{_UNITS[4]}{_UNITS[8]}]"
_AMOUNT = r"\d{1,12}(?:,\d{3}){0,3}(?:\.\d{1,12})?"
_MYRIADS = re.compile(rf"(?<![\d.])(?:{_AMOUNT} ?{_SMALL}?{_LARGE}{{1,2}}){{1,3}}(?:\d{_SMALL}){{0,2}}(?:\d{{2,4}})?")
"""A thousand counts only beside a myriad, since it also begins the words for kilogram and kilometer"""


def plain_form(text: str) -> str:
    """The text without differences in composition, width, digits, punctuation and invisible marks."""
    if text.isascii():
        return text
    text = _GROUPING_SPACE.sub(",", text)
    return unicodedata.normalize("NFC", "".join(map(_plain_character, text)).translate(_TRANSLATION))


def _plain_character(character: str) -> str:
    if character.isdecimal():
        return str(int(character))
    if character == "\uff0c":  # it separates clauses, so it must not join two numbers
        return ", "
    if unicodedata.decomposition(character).startswith(_MEANINGFUL_FORMS):
        return character
    return unicodedata.normalize("NFKC", character)


def with_plain_magnitudes(text: str) -> str:
    """Writes out East Asian myriads, and removes Indian digit grouping, as in 1,00,000."""

    def total(match: re.Match[str]) -> str:
        value = Decimal(0)
        for amount, units in re.findall(rf"({_AMOUNT}) ?(\D*)", match[0]):
            value += Decimal(amount.replace(",", "")).scaleb(sum(_POWERS[unit] for unit in units))
        return f"{value.normalize():f}"

    return _LAKH_GROUPS.sub(lambda match: match[0].replace(",", ""), _MYRIADS.sub(total, text))


def with_decimal_points(text: str) -> str:
    """Reads 3,5 as 3.5, and 1.234,5 as 1234.5. A comma before three digits remains a thousands separator."""
    return _DECIMAL_COMMA.sub(lambda match: f"{re.sub('[.,]', '', match[1])}.{match[2]}", text)
