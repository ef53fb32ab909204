"""The page of `swarm serve`: what it shows to whom, and the original model."""

import contextlib
from dataclasses import replace

import httpx
import pytest
import torch

from swarm.checkpoint.scores.scorecard import SCORECARD_FILE, ComparedAnswers, ComparedScore, Scorecard, exported_scores
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from swarm.events import Complete
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.inference.generation import PromptFormat
from swarm.inference.opened_model import OpenedModel, load_export, open_weights
from swarm.inference.serving.completion import default_sampling
from swarm.inference.serving.result_page import ResultPage
from swarm.peer.join.run_folder import resolve_base_folder
from tests.unit.cli.test_runs_command import FIRST, store
from tests.unit.inference.support import adapted, make_home, make_weights
from tests.unit.inference.test_generation import Parrot
from tests.unit.inference.test_serve import serving

CARD = Scorecard(
    digests=["ab"],
    scores=[ComparedScore(name="answers right", before=0.0, after=0.9, rows=40, is_share=True, verdict="better")],
    samples=[ComparedAnswers(prompt="Private:", expected="new", before="It rambles.\n" * 40, after="new")] * 3,
)


def export_that_says(text, card=CARD):
    model = Parrot(lambda ids: [*text.encode(), 256][ids[::-1].index(ord(":"))])
    scores = Scorecard.model_validate_json(exported_scores(card)[SCORECARD_FILE])
    return OpenedModel("a parrot", model, byte_tokenizer(), 300, PromptFormat(8, 256, 257), FIRST, scorecard=scores)


@contextlib.contextmanager
def served_result(folder, card=CARD, **options):
    with Home.open(folder) as home:
        store(home, FIRST, 1000, Complete(["The run is complete."], {}, CARD.model_dump()))
    page = ResultPage(trained := export_that_says("new", card), folder)
    page.open_original = lambda: export_that_says("old")
    with serving(trained.model, page=page, page_key="key", **options) as client:
        yield str(client.base_url).removesuffix("v1/")


def test_the_page_has_the_result_and_the_original_but_not_for_other_sites(tmp_path):
    with served_result(tmp_path, origins=["*"]) as url, httpx.Client(base_url=url, trust_env=False) as client:
        question = {"prompt": "a:", "temperature": 0}
        assert (
            "Ask both models" in client.get("/page/key").text and "Private" in client.get("/page/key/status.json").text
        )
        assert client.post("/original/completions", json=question).json()["choices"][0]["text"] == "old"
        for headers in ({"Origin": "http://example.org"}, {"X-Forwarded-For": "192.0.2.1"}):
            assert client.get("/page/key/status.json", headers=headers).status_code == 403
            assert client.post("/original/completions", json=question, headers=headers).status_code == 403


@pytest.mark.parametrize("path", ["status.json", "page/guess/status.json"])
def test_other_users_of_the_machine_get_only_numbers(tmp_path, path):
    with served_result(tmp_path) as url:
        answer = httpx.get(url + path, trust_env=False)
    assert answer.json()["complete"]["result"]["scores"][0]["after"] == 0.9
    assert "Private" not in answer.text and FIRST.run_id not in answer.text


def test_other_weights_of_the_run_show_only_their_own_scores(tmp_path):
    with served_result(tmp_path, CARD.model_copy(update={"digests": ["cd"]})) as url:
        text = httpx.get(f"{url}page/key/status.json", trust_env=False).text
    assert "answers right" in text and "Private" not in text


def test_a_model_without_a_run_has_no_original(tmp_path):
    page = ResultPage(replace(export_that_says("a"), run=None, scorecard=None), tmp_path)
    assert page.document()["complete"] is None
    with pytest.raises(ConfigError, match="not known"):
        page.open_original()


def test_only_a_task_with_right_answers_is_greedy_by_default():
    assert default_sampling(export_that_says("a"))["temperature"] == 0
    assert default_sampling(export_that_says("a", Scorecard()))["temperature"] == 1


@pytest.mark.slow
def test_the_original_of_a_folder_model_is_the_base_of_its_run(tmp_path):
    settings = adapted(tmp_path / "base")
    settings["model"]["lora"]["base"] = "fp32"
    weights = replace(make_weights(tmp_path, **settings), base=str(tmp_path / "base"))
    resolve_base_folder(weights.run, RunStore(make_home(tmp_path / "home", weights)), weights.base)
    trained = open_weights(weights, device="cpu", say=print)
    original = ResultPage(trained, tmp_path / "home", device="cpu").open_original()
    wanted = load_export(tmp_path / "base")[0](torch.tensor([[1, 2]])).logits[0, -1]
    assert [torch.allclose(one.model.next_logits([1, 2]), wanted, atol=1e-5) for one in (original, trained)] == [
        True,
        False,
    ]
