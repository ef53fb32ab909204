"""The comparison of a model's answer with a reference, for rewards, validation and `swarm evaluate`.

Both texts are read in the same way: a thought is skipped, and a final answer that is marked as such takes the place of
the whole text. Mathematics is compared in math_answers.py.
"""

import json
import re
import unicodedata
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.data.rewards.math_answers import find_math, is_same_math, parse_number
from swarm.data.rewards.unicode_forms import plain_form, with_decimal_points, with_plain_magnitudes
from swarm.data.templates.thought_tags import without_thought

THOUGHT_TOKENS = 1_024
"""Room for the thought of a reasoning model, beyond that for its answer"""

_ANSWER_TAGS = re.compile(r"<(answer|solution)>((?:(?!<\1>).)*?)</\1>", re.DOTALL | re.IGNORECASE)
_BOX = re.compile(r"\\(?:boxed|fbox)\s*\{")
_CODE_BLOCK = re.compile(r"```\w*\s*(.*?)```", re.DOTALL)
_MARKS = {
    kind: f"(?:{'|'.join(patterns)})"
    for kind, patterns in json.loads(Path(__file__).with_name("answer_marks.json").read_bytes()).items()
}
"""How languages introduce an answer. A label needs a colon, and unless it is a final one, the start of a sentence"""
ANSWER_LINE = re.compile(
    r"(?:^|\s)####[ \t]*(.+)\s*\Z"  # only in the last line, since it is also a heading in Markdown
    rf"|(?:\b{_MARKS['phrases']}\b|{_MARKS['unspaced_phrases']}|\b{_MARKS['final_labels']}[*_]*:"
    rf"|(?:^|(?<=[.!] )|(?<=\u3002))[*_# ]*{_MARKS['labels']}[*_]* ?[:\uff1a])"
    r"(?:[*_]* ?[:\uff1a])?(?:\*\*(?=\s))?\s*(.+)",
    re.IGNORECASE | re.MULTILINE,
)
ENCLOSED = re.compile(
    r"\*{1,2}([^*]+)\*{1,2}|`([^`]+)`|\"(.+)\"|'(.+)'|\u3010([^\u3011]+)\u3011|\u300a([^\u300b]+)\u300b|\$([^$]+)\$"
    r"|\\text(?:bf)?\{([^{}]+)\}|\(?([^\W\d_])\)|(.*[^.!])[.!\u3002]"
    rf"|(.+){_MARKS['polite_endings']}"
)
LETTER = "[A-J\u0391-\u0395\u0410-\u0415\u05d0-\u05d4\u0623\u0628\u062c\u062f]"
"""The letter of a choice, in Latin, Greek, Cyrillic, Hebrew or Arabic"""
_UNSPACED = "[\u0e00-\u0e7f\u3040-\u9fff\uac00-\ud7af]"
_SEPARATOR = rf"(?:[.):]\**(?: |(?={_UNSPACED}))|\u3001(?! ?{LETTER}\b))"
CHOICE = re.compile(rf"[*(]*({LETTER}){_SEPARATOR}(?!.*(?:\b|(?<={_UNSPACED})){LETTER}{_SEPARATOR}).+")
"""A letter with the text of its option, as in "B. Paris", and no further option"""


def marked_answer(text: str) -> str | None:
    """The last answer in `<answer>` tags, in `\\boxed{}`, after `####` or after "the answer is"; None without one."""
    if tagged := _ANSWER_TAGS.findall(text):
        inner: str = tagged[-1][1].strip()
        return marked_answer(inner) or inner
    for box in reversed([*_BOX.finditer(text)][-2:]):  # the last one may have been cut off
        depth = 1
        for brace in re.finditer(r"(?<!\\)[{}]", text[box.end() :]):
            depth += 1 if brace[0] == "{" else -1
            if not depth:
                return text[box.end() : box.end() + brace.start()].strip()
    found = None
    while lines := ANSWER_LINE.findall(text):
        found = text = "".join(lines[-1]).strip()
    return found


def final_answer(text: str) -> str:
    """The marked answer of a text, or else all that follows its thought."""
    reply = without_thought(text)
    return marked_answer(reply) or reply


def normalize(text: str) -> str:
    """Return the text without differences in Unicode form, case, spacing, enclosing quotes or emphasis, and a final
    period."""
    text = folded(text)
    while match := ENCLOSED.fullmatch(text):
        text = match[match.lastindex or 0].strip()
    return text.replace("\u2019", "'")


def exact_reward(completion: str, answer: str) -> float:
    """Return 1 if the final answers are the same text, the same letter of a choice, or the same plain number."""
    found = final_answer(plain_form(completion))
    wanted = final_answer(plain_form(answer))
    if re.fullmatch(LETTER, normalize(wanted).upper()) and (choice := CHOICE.fullmatch(found)):
        found = choice[1]
    found = normalize(found)
    wanted = normalize(wanted)
    if found == wanted:
        return float(found != "")
    number = parse_number(wanted)
    is_code = any(re.match(r"0\d|\d+/|\d+e", text) for text in (found, wanted))  # a postal code, a date or an id
    return float(number is not None and not is_code and number == parse_number(found))


def number_reward(completion: str, answer: str) -> float:
    """Return 1 if the final numbers or formulas have the same value."""
    completion = with_plain_magnitudes(plain_form(completion))
    answer = with_plain_magnitudes(plain_form(answer))
    wanted = _final_math(with_decimal_points(answer))
    if not (wanted and parse_number(wanted)):
        return _math_reward(completion, answer)
    may_be_list = _final_math(answer) == wanted.replace(".", ",") != wanted  # such as the solutions 1,2
    reward = _math_reward(with_decimal_points(completion), with_decimal_points(answer))
    return _math_reward(completion, answer) if may_be_list and not reward else reward


def _math_reward(completion: str, answer: str) -> float:
    found = _final_math(completion)
    wanted = _final_math(answer)
    if wanted is None:
        raise ValueError("contains no number or formula")
    return float(found is not None and (is_same_math(found, wanted) or normalize(found) == normalize(wanted)))


def _final_math(text: str) -> str | None:
    reply = without_thought(text)
    marked = marked_answer(reply)
    if marked is None:
        return find_math(reply, is_marked=False)
    if not marked.strip("$\\[( "):  # a displayed formula, which continues in the next lines
        return find_math(reply, is_marked=False)
    return find_math(marked, is_marked=True) or (marked if _BOX.search(reply) else None)


def regex_reward(completion: str, answer: str) -> float:
    """Return 1 if the whole completion, with or without its thought, matches the answer, which is a regular
    expression."""
    try:
        pattern = re.compile(composed(answer), re.DOTALL)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"is not a regular expression: {error}") from None
    texts = (completion.strip(), without_thought(completion))
    return float(any(pattern.fullmatch(text) or pattern.fullmatch(composed(text)) for text in texts))


def json_reward(completion: str, answer: str) -> float:
    """The share of fields, of either object, that are equal in both. Other JSON values must be equal as a whole."""
    wanted = _read_json(answer)
    try:
        found = _read_json(completion)
    except ValueError:
        return 0.0
    if not (wanted and isinstance(wanted, dict) and isinstance(found, dict)):
        return float(_is_same_json(found, wanted))
    return sum(key in found and _is_same_json(found[key], wanted[key]) for key in wanted) / len(wanted | found)


def _read_json(text: str) -> Any:
    reply = without_thought(text)
    for candidate in (text, reply, *_CODE_BLOCK.findall(reply)[-1:], marked_answer(reply) or ""):
        try:
            return json.loads(candidate)
        except ValueError, RecursionError:
            continue
    raise ValueError("is not JSON")


def _is_same_json(found: Any, wanted: Any) -> bool:
    """Unlike in Python, `true` is not 1."""
    if isinstance(found, dict) and isinstance(wanted, dict):
        return found.keys() == wanted.keys() and all(_is_same_json(found[key], wanted[key]) for key in wanted)
    if isinstance(found, list) and isinstance(wanted, list):
        return len(found) == len(wanted) and all(map(_is_same_json, found, wanted, strict=True))
    if isinstance(found, str) and isinstance(wanted, str):
        return composed(found) == composed(wanted)
    return bool(found == wanted) and isinstance(found, bool) == isinstance(wanted, bool)


BUILTIN_FUNCTIONS: dict[str, Callable[[str, str], float]] = {
    "exact": exact_reward,
    "number": number_reward,
    "regex": regex_reward,
    "json": json_reward,
}
"""Each takes (completion, answer), and raises ValueError for an answer that it cannot use"""


def reference_problem(reward: str, answer: str) -> str:
    """Why a built-in reward cannot use a row's answer, as in "is not JSON". Empty if it can."""
    try:
        BUILTIN_FUNCTIONS[reward]("", answer)
    except ValueError as error:
        return str(error)
    return ""


def folded(text: str) -> str:
    """Return the text without differences in Unicode form, case and spacing."""
    text = " ".join(composed(plain_form(text)).casefold().split())
    text = text.replace("i\u0307", "i")  # the Turkish capital keeps its dot when it is folded
    return re.sub(f"(?<={_UNSPACED}), ", ",", text)


def composed(text: str) -> str:
    return unicodedata.normalize("NFC", text)
