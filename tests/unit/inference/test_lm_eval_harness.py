"""lm-evaluation-harness is an extra: without it an error says what to install, with it its results come through."""

import sys
import types
from pathlib import Path
from typing import Any

import pytest

from swarm.errors import ConfigError
from swarm.evaluation.offline.lm_eval_harness import run_lm_eval


def installed(monkeypatch: pytest.MonkeyPatch, does: Any) -> None:
    """A stand-in of the same face as lm_eval 0.4.9: it is not installed where these tests run."""
    module = types.ModuleType("lm_eval")
    module.simple_evaluate = does  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "lm_eval", module)


def test_missing_harness_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "lm_eval", None)
    with pytest.raises(ConfigError, match="cannot be run") as caught:
        run_lm_eval(tmp_path, ["piqa"])
    assert "swarm-train[eval]" in caught.value.do


@pytest.mark.parametrize(("system_prompt", "instruction"), [("", None), ("Be brief.", "Be brief.")])
def test_a_chat_model_is_asked_in_its_template(monkeypatch, tmp_path, system_prompt, instruction):
    asked: dict[str, Any] = {}
    installed(monkeypatch, lambda **how: asked.update(how))
    run_lm_eval(tmp_path, ["piqa"], as_chat=True, system_prompt=system_prompt)
    assert asked["apply_chat_template"] and asked["fewshot_as_multiturn"] and asked["system_instruction"] == instruction


def test_results_come_through(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    asked: dict[str, Any] = {}

    def evaluate(**how: Any) -> dict[str, Any]:
        asked.update(how)
        return {"results": {"piqa": {"alias": "piqa", "acc,none": 0.5, "acc_stderr,none": "N/A"}}, "versions": {}}

    installed(monkeypatch, evaluate)
    found = run_lm_eval(tmp_path, ["piqa"], num_fewshot=2, limit=7, device="cpu")
    assert found == {"piqa": {"acc,none": 0.5}}
    assert asked == {
        "model": "hf",
        "model_args": {"pretrained": str(tmp_path), "dtype": "float32"},
        "tasks": ["piqa"],
        "num_fewshot": 2,
        "limit": 7,
        "device": "cpu",
    }


@pytest.mark.parametrize("answer", [None, {}, {"results": {}}])
def test_missing_results_give_an_empty_dict(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, answer: Any) -> None:
    installed(monkeypatch, lambda **_: answer)
    assert run_lm_eval(tmp_path, ["piqa"]) == {}


def test_harness_error_is_passed_on(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def evaluate(**_: Any) -> None:
        raise RuntimeError("Tasks not found: x\nlong trace")

    installed(monkeypatch, evaluate)
    with pytest.raises(ConfigError, match="could not do x") as caught:
        run_lm_eval(tmp_path, ["x"])
    assert caught.value.why == "Tasks not found: x"
