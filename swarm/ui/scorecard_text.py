"""Renders a scorecard for a terminal of 80 columns, and as Markdown for a model card."""

import re
import textwrap
import unicodedata
from itertools import compress

from swarm.checkpoint.scores.scorecard import ComparedAnswers, ComparedScore, Scorecard
from swarm.host.program import runnable
from swarm.units import format_share, printable

WIDTH, CARD_CHARS, SHOWN_SAMPLES, SHOWN_CONTRIBUTORS = 79, 200, 2, 6
OTHER_ROWS = "measured on another peer's rows"
LABELS = ("original", "trained")


def verdict_line(card: Scorecard) -> str:
    """The verdict of a scorecard, with the score that has decided it."""
    deciding = next((score for score in card.scores if card.verdict and score.verdict == card.verdict), card.scores[0])
    line = score_line(deciding.model_copy(update={"verdict": _one_line(card.verdict, 30) or deciding.verdict}))
    return f"{line}  {OTHER_ROWS}" if OTHER_ROWS in card.warnings else line


def score_line(score: ComparedScore) -> str:
    """Format a score, as in "answers right 0.0 % -> 92.5 % (40 rows, better)"."""
    name, before, after, rows, verdict = _cells(score)
    values = after if score.before is None else f"{before} -> {after}"
    return f"{name} {values} ({rows} row{'' if score.rows == 1 else 's'}{verdict and ', '}{verdict})"


def scorecard_lines(
    card: Scorecard, *, title: str = "On held-out rows", labels: tuple[str, str] = LABELS, samples: int = SHOWN_SAMPLES
) -> list[str]:
    lines = []
    if card.scores:
        table = [
            [title, *labels, "rows", ""],
            *([f"  {name}", *rest] for name, *rest in map(_cells, card.shown_scores)),
        ]
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        for name, *figures, verdict in table:
            cells = (cell.rjust(width) for cell, width in zip(figures, widths[1:], strict=False))
            lines.append("   ".join([name.ljust(widths[0]), *cells, verdict]).rstrip())
    if card.verdict:
        lines.append(f"Verdict: {_one_line(card.verdict, 30)}.")
    margin = max(map(len, ("expected", *labels))) + 4
    for sample in card.samples[:samples]:
        lines.append(f"> {_one_line(sample.prompt, WIDTH - 2, keeps_end=True)}")
        for label, text in _answers(sample, labels):
            lines.append(f"  {label}".ljust(margin) + _one_line(text, WIDTH - margin))
    for warning in card.warnings:
        lines += _wrapped(runnable(f"Warning: {warning}."))
    if card.contributors:
        shown = card.contributors[:SHOWN_CONTRIBUTORS]
        others = card.contributors[SHOWN_CONTRIBUTORS:]
        shares = [f"{_with_direction_reset(_one_line(one.name, 40))} {_percent(one.share)}" for one in shown]
        shares += [f"others {_percent(sum(one.share for one in others))}"] if others else []
        lines += _wrapped(f"Trained by {', '.join(shares)}.")
    return lines


def scorecard_markdown(card: Scorecard, *, title: str = "On held-out rows", labels: tuple[str, str] = LABELS) -> str:
    """The scores, warnings and answers; empty if there are none. A model card lists the contributors itself."""
    parts = []
    if card.scores:
        rows = [[title, *labels, "rows", "change"], ["-", "-:", "-:", "-:", "-"], *map(_cells, card.shown_scores)]
        parts.append(_table([[_without_markup(cell) for cell in row] for row in rows]))
    parts += [f"**Verdict:** {_without_markup(card.verdict)}."] if card.verdict else []
    parts += [f"**Warning:** {_without_markup(warning)}." for warning in card.warnings]
    if card.samples:
        rows = [["prompt", "expected", *labels], ["-"] * 4]
        for sample in card.samples:
            answers = (_one_line(text or "", CARD_CHARS) for text in (sample.expected, sample.before, sample.after))
            texts = [_one_line(sample.prompt, CARD_CHARS, keeps_end=True), *answers]
            rows.append([*map(_code_cell, texts)])
        is_used = [
            True,
            any(one.expected for one in card.samples),
            any(one.before is not None for one in card.samples),
            True,
        ]
        parts.append(_table([list(compress(row, is_used)) for row in rows]))
    return "\n\n".join(parts)


def _cells(score: ComparedScore) -> list[str]:
    before, after = (
        "-" if value is None else format_share(value, score.rows) if score.is_share else f"{value:.3f}"
        for value in (score.before, score.after)
    )
    return [_one_line(score.name, 30), before, after, f"{score.rows:,}", score.verdict]


def _answers(sample: ComparedAnswers, labels: tuple[str, str]) -> list[tuple[str, str]]:
    texts = zip(("expected", *labels), (sample.expected or None, sample.before, sample.after), strict=True)
    return [(label, text or "(nothing)") for label, text in texts if text is not None]


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _one_line(text: str, chars: int, *, keeps_end: bool = False) -> str:
    text = printable(" ".join(text.split()), max_chars=len(text) + 1)
    if len(text) <= chars:
        return text
    return f"...{text[3 - chars :]}" if keeps_end else f"{text[: chars - 3]}..."


def _with_direction_reset(name: str) -> str:
    """Without a left-to-right mark, a number after a Hebrew or Arabic name would be shown before it."""
    is_right_to_left = any(unicodedata.bidirectional(character) in ("R", "AL") for character in name)
    return f"{name}\u200e" if is_right_to_left else name


def _wrapped(text: str) -> list[str]:
    lines = textwrap.wrap(printable(text, max_chars=1_000).replace(" %", "\0"), WIDTH - 4, break_on_hyphens=False)
    return [line.replace("\0", " %") for line in lines]


def _without_markup(text: str) -> str:
    return re.sub(r"[`|<>\[\]]", "?", printable(text, max_chars=1_000))


def _code_cell(text: str) -> str:
    """Renderers disagree on whether a bar after several backslashes ends the cell, so a word joiner separates them."""
    escaped = text.replace("`", "'").replace("\\|", "\\\u2060|").replace("|", "\\|")
    return text and f"`{escaped}`"


def _table(rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
