"""The monitor's chart of the number of peers."""

from swarm.cli.monitor import CHART_COLUMNS, CountHistory


def history_of(counts):
    history = CountHistory()
    for number, peers in enumerate(counts):
        history.add(1000.0 + 3 * number, peers)
    return history


def test_the_chart_begins_with_the_second_count_and_suits_the_terminal():
    assert history_of([3]).lines(encoding="utf-8") == []
    assert history_of([0, 1, 7]).lines(encoding="utf-8") == ["\u2581\u2582\u2588  0 to 7 peers in 10 s"]
    assert history_of([3, 3]).lines(encoding="ascii") == ["@@  3 peers in 5 s"]


def test_a_day_fits_one_line_and_a_short_outage_stays_visible():
    [line] = history_of([40_000] * 20_000 + [0] + [40_000] * 8800).lines(encoding="ascii")
    chart, _, text = line.partition("  ")
    assert CHART_COLUMNS // 2 < len(chart) <= CHART_COLUMNS and chart.replace("@", "") == "_" and len(line) <= 80
    assert text == "0 to 40,000 peers in 24 h"
