"""lm-evaluation-harness is an extra: without it an error says what to install, with it its results come through."""

import sys
import types
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from swarm.data.text.chat_template import ChatTemplate
from swarm.errors import ConfigError
from swarm.evaluation.offline import lm_eval_harness
from swarm.evaluation.offline.lm_eval_harness import run_lm_eval
from tests.unit.data.chat_support import trl_tokenizer

FINAL = "<|channel|>final<|message|>"


class Model:
    """Stands in for `HFLM`. It writes `reply` after any prompt, and returns the contexts that it should score."""

    max_gen_toks, max_length, tokenizer, reply = 256, 2048, None, ""

    def __init__(self, **arguments):
        self.arguments = arguments

    def tok_encode(self, text):
        return self.tokenizer.encode(text)

    def loglikelihood(self, requests, disable_tqdm):
        return [one.args[0] for one in requests]

    def generate_until(self, requests, disable_tqdm):
        [(_, options)] = (one.args for one in requests)
        written = cut(self.reply, options["until"], None)
        return [self.tok_decode(self.tok_encode(written)[: options["max_gen_toks"]])]


@dataclass
class Request:
    arguments: tuple
    args = property(lambda self: self.arguments)


def cut(text, stops, think_end_token):
    return min((text.partition(stop)[0] for stop in stops), key=len, default=text)


def installed(monkeypatch: pytest.MonkeyPatch, does: Any) -> None:
    """A stand-in for lm_eval 0.4.13, which is not installed where these tests run."""
    monkeypatch.setitem(sys.modules, "lm_eval", types.SimpleNamespace(simple_evaluate=does))
    monkeypatch.setitem(sys.modules, "lm_eval.models.huggingface", types.SimpleNamespace(HFLM=Model))
    monkeypatch.setitem(vars(lm_eval_harness), "normalize_gen_kwargs", lambda options, default: options)
    monkeypatch.setitem(vars(lm_eval_harness), "postprocess_generated_text", cut)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "reply", "before_answer"),
    [
        ("qwen3_5_think", "\n</think>\n\n", "\n</think>\n\n"),
        ("qwen3_5_think", "A long thought.\n\nIt goes on.</think>", "\n</think>\n\n"),
        ("qwen3", "<think>\n\n</think>\n\n", "<think>\n\n</think>\n\n"),
        ("gptoss", "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant" + FINAL, FINAL),
        ("smollm2", "", ""),
    ],
)
def test_the_harness_scores_the_answer_after_its_thought(monkeypatch, tmp_path, family, reply, before_answer):
    asked: dict[str, Any] = {}
    installed(monkeypatch, lambda **how: asked.update(how))
    run_lm_eval(tmp_path, ["piqa"], as_chat=True)
    model = asked["model"]
    model.tokenizer, model.reply = trl_tokenizer(family), f"{reply}<spam> yes\n\nQuestion:"
    prompt = ChatTemplate(model.tokenizer).question_text([{"role": "user", "content": "Hi"}])
    assert model.generate_until([Request((prompt, {"until": ["\n\n"], "max_gen_toks": 8}))]) == ["<spam> yes"]
    assert model.loglikelihood([Request((prompt, "yes"))]) == [prompt + before_answer]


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
    assert asked.pop("model").arguments == {"pretrained": str(tmp_path), "dtype": "float32", "device": "cpu"}
    assert asked == {"tasks": ["piqa"], "num_fewshot": 2, "limit": 7}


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
