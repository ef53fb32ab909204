"""Finds the number or formula with which a text answers, and compares two of them by value.

Plain numbers are compared exactly. Everything else goes to math-verify, which may take arbitrarily long and uses
signals for its timeouts. `is_same_math` therefore belongs in the reward process (worker.py).
"""

import functools
import re
from fractions import Fraction
from typing import Any, NamedTuple

lazy import math_verify

MAX_FORMULA_CHARS, MAX_DIGITS = 1_000, 1_000
DECIMALS = 6
"""A decimal with this many correct places equals a periodic fraction, as in math-verify"""

_DIGITS = r"(?:(?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d+)?|(?<![\w.])\.\d+)"
_SIGN = r"(?:(?<![\w)])|(?<=[\u0e00-\u0e4f\u3040-\u9fff]))-"
"""After a word it is a hyphen, except in Thai, Japanese and Chinese, which have no spaces"""
_NUMBER = (
    rf"(?P<sign>{_SIGN})?[$\u20ac\u00a3]?(?P<late_sign>(?<=[$\u20ac\u00a3])-)?(?:(?P<whole>\d+) (?=\d+/\d))?"
    rf"(?P<digits>{_DIGITS}(?:[eE][-+]?\d{{1,3}}(?!\d))?)(?: ?/ ?(?P<divisor>{_DIGITS}))?(?P<percent> ?%)?"
)
_TERM = r"(?:[^\s$]*(?:[\\^\u221a\u03c0]|sqrt\(|\d:\d)[^\s$]*|-?\d+[nxyz]\b)"
_MATH = re.compile(
    r"\$\$(?P<display>.+?)\$\$|\\\[(?P<bracketed>.+?)\\\]|\\\((?P<inline>.+?)\\\)"
    r"|\$(?P<dollars>[^\s$](?:[^$\n]*[^\s$])?)\$(?![\d<])"  # as in Pandoc, so that two prices are no formula
    r"|(?<!\S)(?P<bare>(?:[\w.]+ (?:[-+] |(?=\\(?:times|cdot)))|\d+ (?=\\\w)|)"
    rf"(?:\\(?:times|cdot) )?{_TERM}(?: [-+] [^\s$]+)*)"
    rf"|{_NUMBER}",
    re.DOTALL,
)
_WORD = re.compile(r"(?<![-+=] )(?<!\S)[*\"(]*[^\W\d_]{2,}[*\"),.:!?]*(?!\S)(?! [-+=])|[^\W\d_a-zA-Z\u0370-\u03ff]")
_LATEX_TEXT = re.compile(r"\\(?:text\w*|mbox|mathrm)\{[^{}]*\}")
_ARITHMETIC = re.compile(r"[\d.,() ]*[\d)] ?(?:(?:[-+*x\u00d7\u00f7]|\\times|\\cdot|\\div)[\d.,() ]+)+")
_SPELLINGS = {"\u2212": "-", "{,}": ",", ",\\!": ",", "\\$": "$", "\\%": "%", "**": ""}

_MAGNITUDES = {"thousand": 10**3, "million": 10**6, "billion": 10**9, "trillion": 10**12}


class Number(NamedTuple):
    value: Fraction
    is_percent: bool


def parse_number(text: str) -> Number | None:
    """The value of a text that is only an integer, a decimal, a fraction or a percentage, possibly with a currency."""
    match = re.fullmatch(_NUMBER, text) if len(text) <= MAX_DIGITS else None
    if match is None:
        return None
    digits, divisor = (Fraction((match[name] or "1").replace(",", "")) for name in ("digits", "divisor"))
    if not divisor:
        return None
    value = int(match["whole"] or 0) + digits / divisor
    return Number(-value if match["sign"] or match["late_sign"] else value, bool(match["percent"]))


def find_math(text: str, *, is_marked: bool) -> str | None:
    """The whole text if it has no words, and otherwise its last number or formula. A text that `is_marked` as the
    answer may continue with an explanation, so there it is the first one, or the result of its calculation."""
    text = _in_plain_spelling(text)
    several = [part.strip().strip("$") for part in re.split(r",? (?:and|or) |(?<=\$), ?(?=\$)", text)]
    if len(several) > 1 and not any(_WORD.search(part) or "$" in part or "\n" in part for part in several):
        return ", ".join(map(_result_of, several))
    found = [*_MATH.finditer(text)]
    is_delimited = len(found) == 1 and found[0][0] == text
    has_words = _WORD.search(_LATEX_TEXT.sub("", text)) is not None
    if not (has_words or is_delimited or "\n" in text or re.search(r"\$.*\$", text)):
        return _result_of(text) if re.search(r"[\w\\]", text) else None
    if not found:
        return None
    chosen = found[0 if is_marked else -1]
    if is_marked and (calculation := re.match(r"[^,.;]*(?:(?:[,.]\d)[^,.;]*)*=", text[chosen.end() :])):
        chosen = next((one for one in found if one.start() >= chosen.end() + calculation.end()), chosen)
    formula = next(filter(None, chosen.group("display", "bracketed", "inline", "dollars", "bare")), chosen[0])
    return _result_of(formula.strip().rstrip(".,;:"))


def _in_plain_spelling(text: str) -> str:
    for spelling, plain in _SPELLINGS.items():
        text = text.replace(spelling, plain)
    text = text.strip().removesuffix(".").removesuffix("\u3002")
    spaces = " " if re.fullmatch(r"-?\d{1,3}(?: \d{3})+", text) else r"\\,|[\u2009\u202f]"
    text = re.sub(rf"(?<=\d)(?:{spaces})(?=\d{{3}}\b)", ",", text)
    text = re.sub(r"(?<=\d )([cdkm]m|ft|in|units)\^\{?[23]\}?", r"\1", text)
    return re.sub(
        rf"\b(\d{{1,3}}(?:\.\d{{1,3}})?) ({'|'.join(_MAGNITUDES)})\b",
        lambda match: str(Fraction(match[1]) * _MAGNITUDES[match[2]]),
        text,
    )


def _result_of(formula: str) -> str:
    """The right side of "x = 5" or "2 + 3 = 5". Other equations are answers as a whole."""
    left, _, right = formula.rpartition("=")
    is_result = parse_number(right.strip()) and not re.search(r"[a-zA-Z<>].|.[a-zA-Z<>]", _without_operators(left))
    return right.strip() if is_result else formula


def _without_operators(formula: str) -> str:
    return re.sub(r"\\(?:times|cdot|div|[dt]?frac)|(?<=\d) ?x ?(?=\d)", "", formula).strip()


def is_same_math(found: str, wanted: str) -> bool:
    """Whether two results of `find_math` have the same value. "25%" equals both 25 and 0.25."""
    first = parse_number(found)
    second = parse_number(wanted)
    if first and second:
        scales = (1,) if first.is_percent == second.is_percent else (1, Fraction(100) ** (-1) ** first.is_percent)
        return any(_is_same_value(first.value * scale, second.value) for scale in scales)
    if second and _ARITHMETIC.fullmatch(found):  # otherwise a model could earn the reward by repeating the question
        return False
    if max(len(found), len(wanted)) > MAX_FORMULA_CHARS:
        return False
    return bool(math_verify.verify(_parse_formula(wanted), _parse_formula(found)))


def _is_same_value(first: Fraction, second: Fraction) -> bool:
    is_periodic = [pow(10, MAX_DIGITS, value.denominator) != 0 for value in (first, second)]
    if is_periodic[0] != is_periodic[1] and abs(first) > 0.01:
        return round(first, DECIMALS) == round(second, DECIMALS)
    return first == second


@functools.lru_cache(maxsize=256)
def _parse_formula(formula: str) -> list[Any]:
    if number := parse_number(formula):
        is_exact = "." not in formula or number.value.denominator == 1
        formula = (str(number.value) if is_exact else repr(float(number.value))) + "\\%" * number.is_percent
    formula = re.sub(r"(?:\u221a|(?<!\\)sqrt)(?:\(([^()]*)\)|(\w+))", r"\\sqrt{\1\2}", formula).replace("$", "")
    formula = formula.replace("\u03c0", "\\pi ")
    formula = re.sub(r"(?<!\\)%", r"\\%", formula)
    return list(math_verify.parse(f"$\\boxed{{{formula}}}$", [math_verify.LatexExtractionConfig()]))
