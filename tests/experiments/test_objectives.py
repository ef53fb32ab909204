"""`bench.py objectives` at its smallest."""

import argparse

from experiments.parts import objectives


def test_every_objective_is_measured_on_both_kinds_of_text() -> None:
    result = objectives.measure(argparse.Namespace(quick=True, tokens=10**9, objective=["causal", "ul2r"]))
    assert result["tokens"] == 200_000 and len(result["rows"]) == 4
    for row in result["rows"]:
        assert row["tokens_per_s"] > 0 and 0 <= row["padding_percent"] < 25
        assert 97 < row["target_percent"] < 100 if row["objective"] == "causal" else 20 < row["target_percent"] < 60
    assert objectives.table(result).splitlines()[2].startswith("| web | causal | ")
