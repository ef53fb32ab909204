"""A run of GPT-JT's shape: what its last phase taught decides how it is asked, wherever its weights are."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from swarm.cli import evaluate
from swarm.data.files.local_files import LocalFiles
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.forgetting import forgetting_advice
from swarm.evaluation.held_out_evaluation import losses, make_held_out_batches
from swarm.evaluation.validation_set import ValidationSet
from swarm.events import Progress
from swarm.export import run_export
from swarm.inference.conversation import Conversation
from swarm.inference.generation import generate_tokens, make_token_sampler, text_to_ids
from swarm.inference.global_weights import GlobalWeights
from swarm.inference.local_model import LocalModel
from swarm.inference.opened_model import open_model
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.peer.reports.report import describe_phase
from swarm.ui.status import UiState, headline
from tests.unit.inference.support import make_home, make_weights, recipe

PROMPT = "a or c? "


@pytest.fixture(scope="module", params=["prefix", "ul2r", "causal"])
def weights(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> GlobalWeights:
    folder = tmp_path_factory.mktemp(request.param)
    return make_weights(folder, tokens=3000, **recipe(folder, last=request.param))


@pytest.fixture(scope="module")
def export(weights: GlobalWeights, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("export") / "model"
    run_export.export_run(weights, folder)
    return folder


def last(weights: GlobalWeights) -> str:
    return weights.run.phases[-1].objective


@pytest.mark.nightly(after=1)
def test_prompt_format_follows_the_last_phase(weights: GlobalWeights, export: Path, tmp_path: Path) -> None:
    make_home(tmp_path, weights)
    written = []
    for place in (tmp_path, export):
        with open_model(place, device="cpu", say=print) as target:
            assert target.prompt_format.has_bidirectional_prompt is (last(weights) != "causal")
            assert target.prompt_format.leading_ids == ((257,) if last(weights) == "ul2r" else ())
            ids = text_to_ids(target.tokenizer, PROMPT)
            written.append(
                list(
                    generate_tokens(
                        target.model,
                        ids,
                        target.prompt_format,
                        choose=make_token_sampler(target.prompt_format),
                        max_tokens=12,
                    )
                )
            )
    assert written[0] == written[1] and max(written[0]) < 257, "a tokenizer that names the marks changes nothing"


@pytest.mark.nightly(after=1)
@torch.no_grad()
def test_model_card_example_runs_with_plain_transformers(weights: GlobalWeights, export: Path) -> None:
    """The example in the card is run as it stands, but for the folder and the length."""
    card = (export / "README.md").read_text()
    code = card.split("```python\n")[1].split("\n```")[0]
    code = code.replace('folder = "."', f"folder = {str(export)!r}").replace("max_new_tokens=100", "max_new_tokens=12")
    code = code.replace("Once upon a time", PROMPT).replace("print(", "found = (")
    names: dict[str, Any] = {}
    exec(code, names)
    with open_model(export, device="cpu", say=print) as target:
        ids = text_to_ids(target.tokenizer, PROMPT)
        how = make_token_sampler(target.prompt_format)
        wanted = list(generate_tokens(target.model, ids, target.prompt_format, choose=how, max_tokens=12))
    plain: list[int] = (
        names["model"]
        .generate(names["ids"], max_new_tokens=12, do_sample=False, suppress_tokens=list(range(257, 300)))[0]
        .tolist()
    )
    found = plain[len(names["ids"][0]) :]
    assert (found[:-1] if found[-1] == 256 else found) == wanted
    assert isinstance(names["found"], str) and ("is_causal" in code) is (last(weights) != "causal")


def test_the_tokenizer_that_goes_out_names_the_marks(export: Path) -> None:
    auto: Any = AutoTokenizer
    tokenizer = auto.from_pretrained(export)
    assert tokenizer.convert_tokens_to_ids("[S2S]") == 257 and len(tokenizer) == 300
    assert AutoModelForCausalLM.from_pretrained(export).config.vocab_size == 300
    assert tokenizer(PROMPT)["input_ids"] == list(PROMPT.encode())


def test_the_card_has_tokens_by_phase(weights: GlobalWeights, export: Path) -> None:
    card = (export / "README.md").read_text()
    for row in ("| 1 | ul2r | pile | 1,000 |", f"| 2 | {last(weights)} | p3 | 500 |", "| pile | 1,500 |"):
        assert row in card
    assert "[S2S]" not in card and ("prefix-lm" in card) is (last(weights) != "causal")


def test_loss_of_each_source_under_each_objective(weights: GlobalWeights) -> None:
    run, tokenizer = weights.run, byte_tokenizer()
    batches = make_held_out_batches(run, tokenizer, vocabulary=300, sequences=6)
    objectives = list(dict.fromkeys(["ul2r", last(weights)]))
    assert set(batches) == {(source, objective) for objective in objectives for source in ("pile", "p3")}
    found = losses(LocalModel(weights.load().model), tokenizer, batches)
    assert all(4 < loss.nats_per_token < 9 and loss.targets > 5 for loss in found)
    one = make_held_out_batches(run, tokenizer, vocabulary=300, objectives=["causal"], sequences=2)
    assert set(one) == {("pile", "causal"), ("p3", "causal")}


@pytest.mark.nightly(after=1)
def test_the_command_asks_tasks_and_objectives(
    weights: GlobalWeights, export: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    how = ["--device", "cpu", "--json", "--sequences", "2", "--tasks", "--examples", "4", "--objectives", "prefix"]
    text = Path(weights.run.sources["p3"].files[0]).parent
    assert evaluate.main([str(export), "--data", str(text), *how]) == 0
    found = json.loads(capsys.readouterr().out)
    assert {(loss["source"], loss["objective"]) for loss in found["held_out"]} == {("pile", "prefix"), ("p3", "prefix")}
    (score,) = found["tasks"]
    assert score["name"] == "p3" and score["questions"] == 4 and 0 <= score["quasi_exact_match"] <= 1


def test_a_run_of_plain_text_has_no_tasks(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_home(tmp_path / "home", make_weights(tmp_path / "run"))
    assert evaluate.main([str(tmp_path / "home"), "--device", "cpu", "--no-held-out", "--tasks"]) == 2
    assert "no held-out examples of tasks" in capsys.readouterr().err


@pytest.mark.slow_repeats
def test_a_typed_line_is_continued_as_a_task(export: Path) -> None:
    with open_model(export, device="cpu", say=print) as target:
        conversation = Conversation(target, choose=make_token_sampler(target.prompt_format), max_tokens=1)
        list(conversation.reply("Kind:"))
    assert conversation.turns[0][0] == "Kind:"


def test_a_model_of_filled_rows_ends_its_answer_at_the_newline(weights: GlobalWeights) -> None:
    sources = {name: replace(one, fill_rows=one.format != "text") for name, one in weights.run.sources.items()}
    runs = weights.run, replace(weights.run, sources=sources)
    assert [prompt_format_of_run(run, byte_tokenizer(), 320).ends_at_newline for run in runs] == [False, True]


def test_the_order_of_the_sources_does_not_change_the_validation_rows(weights: GlobalWeights) -> None:
    """A stored run has its sources sorted, and a new one has them as in its file."""
    runs = weights.run, replace(weights.run, sources=dict(reversed(weights.run.sources.items())))
    assert len({ValidationSet(run, files=LocalFiles(), base=None, cache=None).digest for run in runs}) == 1


def test_the_progress_names_the_phase(weights: GlobalWeights) -> None:
    progress = Progress(0, 0, 1.0, 0.0, 1, total_tokens=10, phase=describe_phase(weights.run, 0))
    assert headline(UiState(progress=progress)).endswith(f"phase 1 of 2: {weights.run.phases[0].objective}")
    assert describe_phase(weights.run, weights.run.train.total_tokens) == "phase 2 of 2: tasks"


def test_advice_on_forgetting_does_not_ask_for_text_during_ul2(weights: GlobalWeights) -> None:
    assert "add general text" not in forgetting_advice(weights.run)
    assert "add general text" in forgetting_advice(replace(weights.run, phases=[]))
