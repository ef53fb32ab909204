"""The command that plays schedules of faults: what it prints of a sum, of one, of a failure, and of nonsense."""

import importlib
from types import ModuleType

import pytest

from simulators.faults import scenario
from simulators.faults.schedule import draw


@pytest.fixture(scope="module")
def script() -> ModuleType:
    return importlib.import_module("faults")


def test_single_seed_prints_its_log(script: ModuleType, capsys: pytest.CaptureFixture[str]) -> None:
    assert script.main(["--seed", "3"]) == 0
    text = capsys.readouterr().out
    assert text.startswith(draw(3).text()), "what was drawn"
    assert "p0.0  begins" in text and "applies" in text and "all holds" in text


def test_failure_is_reported_with_exit_code_1(
    script: ModuleType, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scenario, "GO_ON_S", -1.0)
    assert script.main(["--seed", "3"]) == 1
    assert "I3: not within -1 s" in capsys.readouterr().out
    assert script.play_one(3).problem.startswith("I3: ")


def test_many_seeds_are_summarized(script: ModuleType) -> None:
    total = script.Sum()
    for seed in range(100):
        problem = "I2: lost" if seed == 99 else ""
        total.add(script.Played(seed, problem, 3, 1000, 10, 36.0, float(seed), 2.0))
    text = total.text()
    assert text.startswith("100 schedules, 1.0 simulated hours, 300 commits")
    assert "100000 tokens trained; 1000 (1.0 %) died" in text
    assert "median 49 s, 99 % within 98 s, longest 98 s" in text and "failed: 1" in text
    assert total.failed[0].seed == 99
    assert "never" in script.Sum().text()


def test_seed_runs_its_drawn_schedule(script: ModuleType) -> None:
    played = script.play_one(5)
    assert played.seed == 5 and not played.problem and played.commits > 0 and played.simulated_s > 0


@pytest.mark.parametrize(
    "words",
    [
        ["--count", "0"],
        ["--count", "-3"],
        ["--count", "many"],
        ["--seed", "1.5"],
        ["--processes", "0"],
        ["what"],
    ],
)
def test_invalid_options_are_usage_errors(
    script: ModuleType, capsys: pytest.CaptureFixture[str], words: list[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        script.main(words)
    assert ended.value.code == 2
    assert "Traceback" not in (error := capsys.readouterr().err) and "error: " in error and "_positive" not in error
