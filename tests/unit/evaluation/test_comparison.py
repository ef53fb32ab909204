"""Two models on the same rows: which rows `swarm evaluate` takes, what counts as a gain, and the scorecard."""

import json
import math
import shutil

import pytest
import torch

from swarm.checkpoint.scores.scorecard import ComparedAnswers, ContributorShare, Scorecard, write_scorecard
from swarm.cli import evaluate
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.comparison import compare, is_repetitive
from swarm.evaluation.dataset import Subset, make_dataset, translate_dataset
from swarm.evaluation.generation import Answer, generate_answers
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.online.stored_model import StoredModelScorer
from swarm.export import run_export
from swarm.home.run_store import RunStore
from swarm.inference.generation import PromptFormat
from swarm.inference.global_weights import from_folder
from swarm.inference.local_model import LocalModel
from swarm.model.lora import adapters_off
from swarm.train.held_model import CPU, build_held_model
from swarm.ui.scorecard_text import score_line, scorecard_lines, scorecard_markdown
from tests.unit.inference.support import make_home, make_weights, moved
from tests.unit.post_training.support import run_of, save_model, trained_model, write_rows

FORMAT = PromptFormat(sequence_length=64, end=256, num_tokens=257)
ROWS = [{"question": f"Is {number} odd?", "answer": "yes" if number % 2 else "no"} for number in range(240)]


def dataset_of(rows):
    return make_dataset({"rows": rows}, [], byte_tokenizer(), length=256)


def pairs(count):
    return [
        {"prompt": "Q" * (1 + n), "completion": " yes", "rejected": {"prompt": "Q" * (1 + n), "completion": f" no {n}"}}
        for n in range(count)
    ]


def mean_losses(measured):
    return [-sum(row) / len(row) for _, rows in sorted(measured.log_probs.items()) for row in rows]


def measure_losses(dataset, model, **options):
    measured = Measurement(dataset)
    measured.measure(LocalModel(model), FORMAT, Subset(dataset.whole.losses, []), **options)
    return mean_losses(measured)


@pytest.mark.nightly
def test_batched_answers_are_those_of_generate():
    model, tokenizer = trained_model(run_of("dpo")).model.eval(), byte_tokenizer()
    questions = dataset_of(pairs(5)).examples
    answers = generate_answers(LocalModel(model), tokenizer, FORMAT, questions)
    for question, answer in zip(questions, answers, strict=True):
        output = model.generate(torch.tensor([question.prompt]), max_new_tokens=question.max_tokens, do_sample=False)
        assert [token for token in output[0, len(question.prompt) :].tolist() if token != 256] == [
            token for token in answer.ids if token != 256
        ]


@pytest.mark.nightly
def test_a_model_that_is_loaded_a_fragment_at_a_time_has_the_same_losses():
    run, dataset = run_of("dpo"), dataset_of(pairs(3))
    states = [moved(state, tokens=9) for state in build_held_model(run).states.values()]
    stored = StoredModelScorer(run, states, None, CPU)
    before, after = Measurement(dataset), Measurement(dataset)
    stored.measure_by_fragment(before, after, dataset.whole, math.inf, math.inf, lambda *_: None)
    assert stored.load(0) is None
    assert mean_losses(after) == pytest.approx(measure_losses(dataset, stored.load(math.inf)), abs=1e-4)
    assert mean_losses(before) != pytest.approx(mean_losses(after), abs=1e-4)
    with adapters_off(model := trained_model(run).model):
        assert measure_losses(dataset, model) == pytest.approx(mean_losses(before), abs=1e-4)
    card = compare(before, after, dataset.whole)
    assert [score.name for score in card.scores] == ["answers right", "pairs ranked right", "loss"]


@pytest.mark.slow
def test_short_rows_share_forward_passes_and_keep_their_own_losses():
    model, dataset = LocalModel(trained_model(run_of("dpo")).model), dataset_of(pairs(12))
    passes = []
    losses = measure_losses(dataset, model.module, on_progress=lambda *done: passes.append(done))
    assert losses == pytest.approx([model.loss(row)[0] for one in dataset.examples for row in one.sequences], abs=1e-4)
    assert len(losses) == 24 and len(passes) <= 6


def test_a_dpo_result_has_a_real_baseline_and_a_warning_if_its_answers_degenerate():
    dataset = dataset_of(pairs(20))

    def taken(ranked, replies):
        measured = Measurement(dataset)
        for index, reply in enumerate(replies):
            measured.add_losses(index, [1.0, 2.0 if index < ranked else 0.5])
            measured.answers[index] = Answer(reply, reply, reward=float(reply == "yes"))
        return measured

    before = taken(11, ["yes"] * 20)
    card = compare(before, taken(19, ["yes"] * 17 + ["not_so not_so"] * 3), dataset.whole)
    assert [score_line(score) for score in card.scores] == [
        "answers right 100.0 % -> 85.0 % (20 rows, within noise)",
        "pairs ranked right 55.0 % -> 95.0 % (20 rows, better)",
        "loss 1.000 -> 1.000 (20 rows, within noise)",
    ]
    assert card.warnings == ["the answers have degenerated: 3 of 20 repeat themselves, against 0 before"]
    assert (card.samples[0].before, card.samples[0].after) == ("yes", "not_so not_so")
    assert card.verdict == "better" and card.degeneration == card.warnings[0]
    assert compare(taken(11, ["no"] * 20), taken(11, ["-" * 30] * 20), dataset.whole).verdict == "worse"
    assert not compare(before, taken(19, ["yes"] * 19 + [""]), dataset.whole).warnings
    assert is_repetitive("aaaaaaaaaa") and not is_repetitive("It is what it is, and so the story of the cat ends.")


def test_texts_of_other_peers_are_safe_to_show_and_fit_the_terminal():
    bad = "\x1b[2J`|<img src=x>\n" * 20
    card = Scorecard(
        samples=[ComparedAnswers(prompt=bad, expected=bad, before="", after=bad)],
        warnings=[bad],
        contributors=[ContributorShare(peer_id="p", name=bad, tokens=1, share=0.1)] * 10,
    )
    lines, text = scorecard_lines(card), scorecard_markdown(card)
    assert max(map(len, lines)) < 80 and "\x1b" not in "".join(lines) + text and "others 40.0 %" in " ".join(lines)
    assert "<" not in "".join(text.split("`")[::2]) and text.splitlines()[-1].replace("\\|", "").count("|") == 5


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A run on train.jsonl, with its home folder and its export."""
    folder = tmp_path_factory.mktemp("chats")
    source = {"format": "chat", "files": [str(write_rows(folder / "train.jsonl", ROWS[:200]))], "held_out_percent": 5}
    weights = make_weights(folder, data=None, sources={"chats": source})
    make_home(folder / "home", weights)
    run_export.export_run(weights, folder / "export")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SWARM_HOME", str(folder / "home"))
        yield folder


def report(capsys, *words):
    assert evaluate.main([*map(str, words), "--json", "--device", "cpu", "--max-tokens", "2"]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.slow
def test_another_file_is_scored_whole_and_a_copy_of_the_training_file_is_not(folder, tmp_path, capsys):
    export, answers = folder / "export", tmp_path / "answers.jsonl"
    other = write_rows(tmp_path / "train.jsonl", ROWS[200:] + ROWS[200:202])
    found = report(capsys, export, "--data", other, "--tasks", "--answers", answers)
    assert found["tasks"][0]["questions"] == found["sequences"] == 42 and found["file"] == "train.jsonl"
    assert [json.loads(line)["prompt"] for line in answers.open()][:40] == [row["question"] for row in ROWS[200:]]
    assert "trained on" not in " ".join(found["warnings"])

    held_out = report(capsys, export, "--tasks", "--no-held-out")["tasks"][0]["questions"]
    copy = shutil.copy(folder / "train.jsonl", tmp_path / "renamed.jsonl")
    assert report(capsys, export, "--data", copy, "--tasks")["tasks"][0]["questions"] == held_out < 30
    found = report(capsys, export, "--eval-data", copy, "--examples", 5)
    assert f"trained on {200 - held_out} of these 200 rows" in found["warnings"][0] and found["sequences"] == 5


def test_prompts_without_answers_are_scored_by_a_reward_function(folder, tmp_path, capsys):
    (tmp_path / "mine.py").write_text("def score(prompts):\n    return [int(text[-1]) / 4 for text in prompts]\n")
    rows = write_rows(tmp_path / "prompts.jsonl", [{"prompt": f"Say {n}"} for n in range(5)])
    (score,) = report(capsys, folder / "export", "--data", rows, "--reward", f"{tmp_path}/mine.py:score")["tasks"]
    assert (score["questions"], score["reward"], score["quasi_exact_match"]) == (5, 0.5, 0.2)


def test_text_is_split_for_a_model_with_another_tokenizer_and_compared_per_byte():
    longer, shorter = byte_tokenizer(), byte_tokenizer()
    shorter.add_tokens(["abcd"])
    dataset = make_dataset({}, [Batch(torch.tensor([[257] * 16]))], shorter, length=16)
    first, second = translate_dataset(dataset, longer, length=32)
    assert [[row.length for row in one.examples] for one in (first, second)] == [[8, 8], [32, 32]]
    before, after = Measurement(first), Measurement(second)
    for index in range(2):
        before.add_losses(index, [4.0])
        after.add_losses(index, [1.0])
    (score,) = compare(before, after, first.whole).scores
    assert (score.name, score.before, score.after, score.verdict) == ("loss per byte", 1.0, 1.0, "within noise")


@pytest.mark.slow
def test_any_two_models_are_compared(folder, tmp_path, capsys):
    same = report(capsys, folder / "export", "--compare", folder / "home")["comparison"]
    assert [score["name"] for score in same["scores"]] == ["answers right", "loss"] and len(same["samples"]) == 3
    assert all(one["before"] == one["after"] for one in same["scores"] + same["samples"])
    assert {score["verdict"] for score in same["scores"]} == {"within noise"}
    other = report(capsys, folder / "export", "--compare", save_model(tmp_path / "other"), "--card")
    loss = other["comparison"]["scores"][-1]
    assert other["labels"] == ["other", "export"] and loss["before"] > loss["after"] == same["scores"][-1]["after"]
    assert f"| loss | {loss['before']:.3f} | {loss['after']:.3f} |" in (folder / "export" / "README.md").read_text()
    assert evaluate.main([str(folder / "export"), "--compare"]) == 2 and "--compare FOLDER" in capsys.readouterr().err


def test_the_card_has_the_scorecard_of_its_weights_and_an_example_that_runs(folder, tmp_path):
    (run_folder,) = (folder / "home" / "runs").iterdir()
    digests = [state.digest for state in from_folder(run_folder, say=print).states]
    sample = ComparedAnswers(prompt="Is `7` odd?", expected="yes", before="Hm", after="yes", is_chat=True)

    def card(digests, *, card_samples=True):
        write_scorecard(RunStore(run_folder), Scorecard(digests=digests, samples=[sample]))
        found = from_folder(run_folder, say=print)
        run_export.export_run(found, tmp_path / "out", card_samples=card_samples)
        return (tmp_path / "out" / "README.md").read_text()

    assert "## Results" not in card(["other weights"])
    assert "odd?" not in card(digests, card_samples=False)
    text, names = card(digests), {}
    assert "| `yes` | `Hm` | `yes` |" in text
    code = text.split("```python\n")[1].split("\n```")[0].replace('"."', repr(str(tmp_path / "out")))
    exec(code.replace("max_new_tokens=100", "max_new_tokens=2"), names)
    assert names["messages"] == [{"role": "user", "content": "Is `7` odd?"}] and names["ids"].shape[1] > 11


def test_file_is_scored_in_the_given_encoding(folder, tmp_path, capsys):
    questions = ["Kde je m\u016fj kl\u00ed\u010d?", "Kolik stoj\u00ed \u010daj?"]
    table = tmp_path / "test.csv"
    table.write_text("question,answer\n" + "".join(f"{one},1\n" for one in questions), encoding="windows-1250")
    answers = tmp_path / "answers.jsonl"
    report(capsys, folder / "export", "--data", table, "--encoding", "windows-1250", "--tasks", "--answers", answers)
    assert [json.loads(line)["prompt"] for line in answers.read_text().splitlines()] == questions
    assert evaluate.main([str(folder / "export"), "--data", str(table), "--encoding", "czech"]) == 2
    assert "the encoding 'czech' cannot be used" in capsys.readouterr().err


@pytest.mark.parametrize("field", ["prompt", "completion"])
def test_a_scorecard_quotes_no_row_with_an_access_token(field):
    rows = [{"prompt": f"Q{number}", "completion": "yes"} for number in range(3)]
    rows[1][field] = "Use:\ngsk_" + "aB3d" * 13
    measured = Measurement(dataset_of(rows))
    for index in range(3):
        measured.add_losses(index, [1.0])
        measured.answers[index] = Answer("no", "no", reward=0.0)
    assert [sample.prompt for sample in compare(measured, measured, measured.dataset.whole).samples] == ["Q0", "Q2"]
