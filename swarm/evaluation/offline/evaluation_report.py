"""The result of an evaluation, which is a dictionary for --json, as lines for a terminal and as a table for a model
card."""

import math
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

lazy from scipy import stats

from swarm.checkpoint.scores.scorecard import Scorecard
from swarm.evaluation.free_text import COPIED_SHARE
from swarm.evaluation.offline.card_note import CardNote
from swarm.export import model_card
from swarm.ui.scorecard_text import LABELS, scorecard_lines, scorecard_markdown
from swarm.units import FEWEST_PERCENT_ROWS, format_share, printable

Report = dict[str, Any]


def report_lines(report: Mapping[str, Any]) -> list[str]:
    """The report for a terminal."""
    found = []
    if "comparison" in report:
        card, how = _comparison(report)
        found += ["", *scorecard_lines(card, samples=len(card.samples), **how)]
    for title, columns, rows in tables(report):
        widths = [max(len(row[column]) for row in [columns, *rows]) for column in range(len(columns))]
        found += ["", f"{title}:"]
        for row in [columns, *rows]:
            cells = [
                cell.ljust(width) if place == 0 else cell.rjust(width)
                for place, (cell, width) in enumerate(zip(row, widths, strict=True))
            ]
            found.append("  " + "   ".join(cells).rstrip())
    for warning in report.get("warnings", []):
        found += ["", f"note: {printable(warning)}"]
    return found[1:] if found and found[0] == "" else found


def markdown(report: Mapping[str, Any]) -> str:
    """The report for a model card; empty if nothing was measured."""
    report = _without_local_names(report)
    found = []
    if "comparison" in report:
        card, how = _comparison(report)
        found += [scorecard_markdown(card.model_copy(update={"samples": []}), **how), ""]  # the rows may be private
    for title, columns, rows in tables(report):
        found += [f"**{title}**", "", "| " + " | ".join(columns) + " |", "|-|" + "-:|" * (len(columns) - 1)]
        found += ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in rows]
        found.append("")
    found += [f"- Note: {printable(warning)}." for warning in report.get("warnings", [])]
    return "\n".join(found).strip()


def _without_local_names(report: Mapping[str, Any]) -> dict[str, Any]:
    """The text of --data and the model of --compare are named after local files or folders."""
    public = {**report, "warnings": [note for note in report.get("warnings", []) if isinstance(note, CardNote)]}
    if report.get("file"):
        public["file"] = "a separate text"
        public["held_out"] = [{**loss, "source": "all rows"} for loss in report.get("held_out", [])]
        public["tasks"] = [{**score, "name": "all rows"} for score in report.get("tasks", [])]
    if tuple(report.get("labels", LABELS)) != LABELS:
        public["labels"] = ["other", "this"]
    return public


def write_into_card(folder: Path, report: Mapping[str, Any]) -> None:
    """Put the report into the model card of an export. Raises ConfigError, HomeError."""
    model_card.add_evaluation(folder, markdown(report))


def tables(report: Mapping[str, Any]) -> list[tuple[str, list[str], list[list[str]]]]:
    """(title, column heads, rows of cells) of each table."""
    found: list[tuple[str, list[str], list[list[str]]]] = []
    file = report.get("file")
    if report.get("held_out"):
        rows = [
            [
                f"{loss['source']}, {loss['objective']}",
                f"{loss['nats_per_token']:.4f}",
                f"{loss['nats_per_byte'] / math.log(2):.4f}",
                f"{loss['targets']:,}",
                f"{loss['sequences']:,}",
            ]
            for loss in report["held_out"]
        ]
        columns = ["source, objective", "nats per token", "bits per byte", "tokens", "rows"]
        found.append((f"Loss on {file or 'text that no peer trained on'}", columns, rows))
    if matched := [*filter(_has_exact_matches, report.get("tasks", ()))]:
        columns = ["source", "right", "95 % interval", "macro-F1", "rows"]
        found.append((f"Answers to {file or 'held-out rows'}", columns, [*map(_accuracy, matched)]))
    if free := [score for score in report.get("tasks", ()) if score.get("chrf") is not None]:
        rows = [[printable(one["name"]), f"{one['chrf']:.1f}", f"{one['questions']:,}"] for one in free]
        found.append((f"Overlap with the answers of {file or 'held-out rows'}", ["source", "chrF", "rows"], rows))
    if rewarded := [score for score in report.get("tasks", ()) if score.get("reward") is not None]:
        rows = [[printable(one["name"]), f"{one['reward']:.3f}", f"{one['questions']:,}"] for one in rewarded]
        found.append(("Reward", ["source", "mean", "rows"], rows))
    if report.get("raft"):
        questions = sum(score["questions"] for score in report["raft"])
        rows = [
            *map(_raft_row, [*report["raft"], {**report["raft_average"], "name": "average", "questions": questions}])
        ]
        found.append(("RAFT, 5 examples shown, three trials", _SCORE_COLUMNS, rows))
    if report.get("raft_commonest_label"):
        found.append(_raft_comparison(report))
    if report.get("lm_eval"):
        rows = [
            [task, metric, f"{value:.4f}"]
            for task, metrics in report["lm_eval"].items()
            for metric, value in metrics.items()
        ]
        how = ", in the chat template" if report.get("lm_eval_chat_template") else ""
        found.append((f"lm-evaluation-harness{how}", ["task", "metric", "value"], rows))
    return found


_SCORE_COLUMNS = ["task", "quasi-exact match, %", "macro-F1, %", "questions"]


def _raft_comparison(report: Mapping[str, Any]) -> tuple[str, list[str], list[list[str]]]:
    commonest = report["raft_commonest_label"]
    heads = ["task", "commonest label"]
    columns = [list(commonest.values())]
    for key, label in zip(("raft_compared", "raft"), report.get("labels", ["", "this model"]), strict=True):
        if key in report:
            heads.append(printable(label, max_chars=12))
            columns.append([score["quasi_exact_match"] for score in report[key]])
    counts = [score["questions"] for score in report["raft"]]
    cells = [
        [*map(_raft_cell, [*column, statistics.fmean(column)], [*counts, sum(counts)], strict=True)]
        for column in columns
    ]
    rows = [list(row) for row in zip([*commonest, "average"], *cells, strict=True)]
    return f"RAFT beside its baselines, % right, context of {report['raft_context']:,} tokens", heads, rows


def _has_exact_matches(score: Mapping[str, Any]) -> bool:
    """The share of right answers says nothing about free text, or about a metric that never gives 1."""
    if score.get("chrf") is not None:
        return bool(score["quasi_exact_match"] >= COPIED_SHARE)
    return score.get("reward") is None or score["quasi_exact_match"] > 0


def _accuracy(score: Mapping[str, Any]) -> list[str]:
    share = score["quasi_exact_match"]
    rows = score["questions"]
    name = printable(score["name"], max_chars=28)
    if rows < FEWEST_PERCENT_ROWS:
        return [name, format_share(share, rows), "-", "-", str(rows)]
    low, high = stats.binomtest(round(share * rows), rows).proportion_ci(method="wilson")
    return [
        name,
        format_share(share, rows),
        f"{100 * low:.1f} to {100 * high:.1f}",
        f"{100 * score['macro_f1']:.1f} %",
        f"{rows:,}",
    ]


def _comparison(report: Mapping[str, Any]) -> tuple[Scorecard, dict[str, Any]]:
    """The scorecard of --compare, and the arguments for rendering it."""
    title = printable(f"On {report.get('file') or 'held-out rows'}", max_chars=24)
    labels = tuple(printable(label, max_chars=14) for label in report["labels"])
    return Scorecard.model_validate(report["comparison"]), {"title": title, "labels": labels}


def _raft_row(score: Mapping[str, Any]) -> list[str]:
    questions = score["questions"]
    macro_f1 = f"{100 * score['macro_f1']:.1f}" if questions >= FEWEST_PERCENT_ROWS else "-"
    return [score["name"], _raft_cell(score["quasi_exact_match"], questions), macro_f1, str(questions)]


def _raft_cell(share: float, questions: int) -> str:
    return format_share(share, questions).removesuffix(" %")  # the heading has the unit
