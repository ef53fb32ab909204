"""One report, as lines for a terminal and as tables for a card."""

import re
from typing import Any

import pytest

from swarm.evaluation.offline.card_note import CardNote
from swarm.evaluation.offline.evaluation_report import markdown, report_lines, tables

SCORE = {"name": "overruling", "questions": 120, "quasi_exact_match": 0.625, "macro_f1": 0.5, "shortened": 0}
REPORT: dict[str, Any] = {
    "held_out": [
        {
            "source": "pile",
            "objective": "causal",
            "nats_per_token": 2.34567,
            "nats_per_byte": 0.7,
            "targets": 12_345,
            "sequences": 9,
        },
        {
            "source": "p3",
            "objective": "prefix",
            "nats_per_token": 1.0,
            "nats_per_byte": 0.25,
            "targets": 7,
            "sequences": 1,
        },
    ],
    "tasks": [{**SCORE, "name": "sums", "questions": 40}],
    "raft": [SCORE, {**SCORE, "name": "banking_77", "quasi_exact_match": 0.0}],
    "raft_average": {"quasi_exact_match": 0.3125, "macro_f1": 0.5},
    "lm_eval": {"piqa": {"acc,none": 0.5, "acc_norm,none": 0.75}},
    "warnings": ["one thing\x1b[2J", CardNote("another")],
}


def test_lines_line_up() -> None:
    found = report_lines(REPORT)
    table = found[1:4]
    assert found[0] == "Loss on text that no peer trained on:"
    assert " ".join(table[0].split()) == "source, objective nats per token bits per byte tokens rows"
    assert "sums 62.5 % 47.0 to 75.8 50.0 % 40" in [" ".join(line.split()) for line in found]
    assert table[1].split() == ["pile,", "causal", "2.3457", "1.0099", "12,345", "9"]
    assert len({len(line) for line in table}) == 1
    assert ["average", "31.2", "50.0", "240"] in [line.split() for line in found]
    assert found[-1] == "note: another" and "\x1b" not in "".join(found)


def test_markdown_has_the_same_cells() -> None:
    text = markdown(REPORT)
    for _, columns, rows in tables(REPORT):
        for row in [columns, *rows]:
            assert "| " + " | ".join(row) + " |" in text
    assert "\n- Note: another." in text and "one thing" not in text
    assert "| piqa | acc_norm,none | 0.7500 |" in text
    assert all(line.count("|") == 4 for line in markdown({"lm_eval": REPORT["lm_eval"]}).splitlines() if "|" in line)


def test_fewer_than_twenty_answers_are_a_count() -> None:
    few = {**SCORE, "questions": 8}
    score = {"name": "answers right", "before": 0.0, "after": 0.9474, "rows": 19, "is_share": True}
    report = {
        "tasks": [few],
        "raft": [few],
        "raft_average": few,
        "raft_commonest_label": {"overruling": 0.5},
        "raft_context": 512,
        "comparison": {"scores": [score]},
        "labels": ["original", "trained"],
    }
    for text in ("\n".join(report_lines(report)), markdown(report)):
        assert all(count in text for count in ("0 of 19", "18 of 19", "4 of 8")) and text.count("5 of 8") == 5
        assert not re.search(r"\d\.\d", text)
    assert "95.0 %" in markdown({**report, "comparison": {"scores": [{**score, "after": 0.95, "rows": 20}]}})


def test_bars_in_names_do_not_break_the_table() -> None:
    assert "a\\|b" in markdown({"tasks": [{**SCORE, "name": "a|b"}]})


@pytest.mark.parametrize("report", [{}, {"held_out": [], "raft": []}])
def test_empty_report_has_no_lines(report: dict[str, Any]) -> None:
    assert report_lines(report) == [] and markdown(report) == ""
