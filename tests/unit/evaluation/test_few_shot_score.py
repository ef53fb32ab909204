"""The score on unseen tasks: that it is right, when it is measured, and how it decides the verdict."""

from dataclasses import replace

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.checkpoint.scores.scorecard import Scorecard
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation import few_shot
from swarm.evaluation.online import evaluator as evaluator_module
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.time_budget import OutOfTime
from swarm.inference.generation import PromptFormat
from swarm.inference.local_model import LocalModel
from swarm.ui.scorecard_text import verdict_line
from tests.unit.evaluation.test_validator import Peer
from tests.unit.inference.support import GPTJ, make_weights, recipe

FORMAT = PromptFormat(512, end=256, num_tokens=257)


def tiny_model(positions=512):
    torch.manual_seed(0)
    config = AutoConfig.for_model(**GPTJ | {"n_positions": positions, "initializer_range": 1.0})
    return AutoModelForCausalLM.from_config(config)


def until(prompts):
    def on_progress(done, total):
        if done >= prompts:
            raise OutOfTime

    return on_progress


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_bidirectional", [False, True])
def test_labels_are_ranked_as_by_plain_transformers(monkeypatch, is_bidirectional):
    def log_prob(prompt, label):
        ids = torch.tensor([prompt + label])
        mask = torch.full((ids.numel(), ids.numel()), -1e30).triu(1)
        if is_bidirectional:
            mask[:, : len(prompt)] = 0
        logits = model(ids, attention_mask=mask[None, None]).logits[0, len(prompt) - 1 : -1]
        return logits.log_softmax(-1)[range(len(label)), label].sum().item()

    model = tiny_model()
    prompts = list(few_shot._prompts(byte_tokenizer(), ()))[:3]
    # labels of one length, since a random model prefers the shortest
    prompts = [[one._replace(label=one.label[:4]) for one in candidates] for candidates in prompts]
    monkeypatch.setattr(few_shot, "_prompts", lambda *_: prompts)
    prompt_format = replace(FORMAT, has_bidirectional_prompt=is_bidirectional)
    found = few_shot.rank_labels(LocalModel(model), byte_tokenizer(), prompt_format, until(3))
    sums = torch.tensor([[log_prob(*one) for one in candidates] for candidates in prompts]).view(3, 4, 4)
    assert found == (sums.argmax(2) == torch.arange(4)).flatten().tolist() and 0 < sum(found) < len(found)


def test_no_prompt_shows_its_question_solved():
    prompts = list(few_shot._prompts(byte_tokenizer(), ()))
    questions = set()
    for candidates in prompts:
        for one in candidates:
            *solved, question = bytes(one.prompt).decode().split("\n\n")
            assert len(solved) == 4 and not any(text.startswith(question) for text in solved)
            questions.add(question)
    assert len(questions) == 4 * len(prompts) == 160


def test_time_and_context_limit_the_questions():
    assert len(few_shot.rank_labels(LocalModel(tiny_model()), byte_tokenizer(), FORMAT, until(2))) == 8
    assert few_shot.rank_labels(LocalModel(tiny_model(128)), byte_tokenizer(), FORMAT, until(2)) == []


@pytest.mark.parametrize(
    ("held_out", "right", "verdict"),
    [("better", 10, "worse"), ("no clear change", 30, "better"), ("worse", 30, "worse"), ("better", 21, "better")],
)
def test_a_clear_change_decides_the_verdict(held_out, right, verdict):
    original = [1.0] * 20 + [0.0] * 20
    card = few_shot.with_few_shot_score(Scorecard(verdict=held_out), original, [1.0] * right + [0.0] * (40 - right))
    assert card.verdict == verdict and (few_shot.WORSE_AT_UNSEEN_TASKS in card.warnings) == (right == 10)
    assert verdict_line(card).startswith("unseen tasks 50.0 % ->")


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("fills_rows", [True, False])
def test_the_scorecard_of_a_recipe_compares_with_the_causal_original(tmp_path, monkeypatch, fills_rows):
    def rank_labels(model, tokenizer, prompt_format, on_progress):
        is_trained = not torch.equal(model.module.lm_head.bias, torch.zeros(300))
        assert prompt_format.has_bidirectional_prompt == is_trained
        return [float(not is_trained)] * 20

    monkeypatch.setattr(evaluator_module, "rank_labels", rank_labels)
    byte_tokenizer().save_pretrained(tmp_path / "tokenizer")
    settings = recipe(tmp_path)
    settings["sources"]["p3"]["fill_rows"] = fills_rows
    peer = Peer(tmp_path, make_weights(tmp_path, **settings, tokenizer=str(tmp_path / "tokenizer")))
    peer.commit(100_000, 0.001)
    evaluator = Evaluator(peer)
    evaluator.measure_result(peer.averager.states())
    card = evaluator.scorecard(peer.averager.states())
    scores = [(one.before, one.after) for one in card.scores if one.name == "unseen tasks"]
    assert scores == [(1.0, 0.0)] * fills_rows and (card.verdict == "worse") == fills_rows
