"""Every run that is ready-made can be loaded and started as far as a machine without internet can tell; the recipe is
as it was published; the small run learns from the data that its script writes."""

import dataclasses
from pathlib import Path

import pytest

from scripts import make_small_data
from swarm.averaging.methods import method_of
from swarm.config import MAX_RUN_CONFIG_BYTES, canonical_json, load_run, run_from_json
from swarm.data.examples.objectives import make_objective
from swarm.data.sources.shards import find_shards
from swarm.data.stream.held_out_data import held_out_questions, held_out_rows
from swarm.data.stream.mixture import open_mixture
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import byte_tokenizer, load_tokenizer
from swarm.errors import HomeError
from swarm.model.architecture import architecture
from swarm.model.fragments import cut
from swarm.model.skeleton import build_skeleton
from tests.manual import code_blocks

RUNS = sorted((Path(__file__).parents[3] / "peers" / "runs").glob("*.yaml"))
BYTES = byte_tokenizer()
VOCABULARY = 832
"""of the small run's model"""


@pytest.fixture(params=RUNS, ids=lambda path: path.stem)
def run(request):
    return load_run(request.param)


def test_a_run_is_called_as_its_file_and_fits_a_record(run, request):
    assert run.name == request.node.callspec.params["run"].stem
    complete = dataclasses.replace(run, initial_digests=["0" * 64] * run.fragments)
    text = canonical_json(complete)
    assert len(text) <= MAX_RUN_CONFIG_BYTES and run_from_json(text, run_id=complete.run_id) == complete


def test_preset_model_splits_into_its_fragments(run):
    config = architecture(run).get_text_config()
    assert config.max_position_embeddings >= run.train.sequence_length
    assert len(cut(build_skeleton(run), run.fragments)) == run.fragments


def test_preset_vocabulary_fits_its_objectives(run):
    if run.tokenizer == "bytes":
        marks = SpecialTokens.of(BYTES, architecture(run).get_text_config().vocab_size)
    else:  # GPT-J's own 50,257 tokens cannot be fetched here, and the small run's are made with its data
        end, used = {"gpt-jt": (50256, 50257), "gpt-jt-small": (0, make_small_data.VOCABULARY)}[run.name]
        marks = SpecialTokens(end, (used, used + 1, used + 2), tuple(range(used + 3, run.model.config["vocab_size"])))
    for phase in run.all_phases():
        assert make_objective(phase.objective, sequence_length=run.train.sequence_length, special=marks)


# --- GPT-JT's recipe


@pytest.fixture
def recipe():
    return load_run(next(path for path in RUNS if path.stem == "gpt-jt"))


def test_the_recipe_is_as_published(recipe):
    """https://huggingface.co/togethercomputer/GPT-JT-6B-v1"""
    first, second = recipe.all_phases()
    assert (first.tokens, first.objective, first.mixture) == (2_620_000_000, "ul2r", {"pile": 1.0})
    assert second.tokens == 920_000_000 and second.objective == "prefix"
    assert second.mixture == pytest.approx({"cot": 0.05, "p3": 0.2, "ni": 0.2, "pile": 0.55})
    assert recipe.train.learning_rate == 1e-5 and recipe.train.sequence_length == 2048
    assert 4 * recipe.train.batch_sequences == 64, "four peers have its batch"
    assert recipe.phase_at(2_619_999_999) == 0 and recipe.phase_at(2_620_000_000) == 1
    assert {name: source.format for name, source in recipe.sources.items()} == {
        "pile": "text", "p3": "p3", "ni": "natural-instructions", "cot": "cot",
    }  # fmt: skip


def test_the_recipe_s_rates_make_up_for_the_fewer_steps_of_32_peers(recipe):
    in_half_an_hour = 20 * recipe.train.step_tokens
    assert method_of(recipe).pace.speed_up([in_half_an_hour] * 32) == pytest.approx(32 / 4, rel=0.1)
    assert recipe.averaging.bits == 1


def test_the_manual_has_the_published_settings(recipe, tmp_path):
    preset = next(path for path in RUNS if path.stem == "gpt-jt")
    [sections] = code_blocks("other-jobs.md", "### GPT-JT's own job", "yaml")
    (tmp_path / "run.yaml").write_text(preset.read_text().split("\ntrain:")[0] + "\n" + sections)
    run = load_run(tmp_path / "run.yaml")
    assert (run.averaging.tokens_per_round, run.averaging.outer_momentum) == (50 * 64 * 2048, 0)
    assert (run.train.warmup_tokens, run.train.final_learning_rate) == (100 * 64 * 2048, 1)
    assert (run.phases, run.train.learning_rate) == (recipe.phases, recipe.train.learning_rate)


def test_the_recipe_streams_the_main_branch_of_its_data_sets(recipe):
    for source in recipe.sources.values():
        assert source.hub is not None and source.streaming, "none of them fits a laptop's memory"
        assert source.revision is None, "main is preferred, and the conversion is only its fallback"
        assert source.fill_rows == (source.format != "text")


# --- the small one


@pytest.fixture
def small(tmp_path, monkeypatch):
    """The run, in a folder where its data is."""
    monkeypatch.chdir(tmp_path)
    make_small_data.write(Path(make_small_data.FOLDER), examples=200, text_bytes=100_000)
    return load_run(next(path for path in RUNS if path.stem == "gpt-jt-small"))


def test_the_small_run_finds_its_data_in_the_published_formats(small):
    found = {name: [s.name for s in find_shards(source)] for name, source in small.sources.items()}
    assert found == {
        "pile": ["00.jsonl.zst"],
        "p3": ["kind.jsonl", "opposite.jsonl", "review.jsonl"],
        "ni": ["task001_review_sentiment", "task002_number_parity", "task003_first_colour"],
        "cot": ["few-shot.json", "sums.jsonl"],
    }


@pytest.mark.nightly
def test_the_small_run_trains_on_all_of_it_in_both_phases(small):
    tokens = [0]
    mixture = open_mixture(
        small, load_tokenizer(small), vocabulary=VOCABULARY, reader="anna", swarm_tokens=lambda: tokens[0]
    )
    mixture.start()
    batch = mixture.next_batch(8)
    assert batch.tokens.shape == (8, small.train.sequence_length) and batch.segments is not None
    tokens[0] = small.phases[0].tokens
    for _ in range(60):
        mixture.next_batch(8)
    drawn = mixture.state()["phases"]["1"]["tokens"]
    total = sum(drawn[name] for name in ("p3", "ni", "cot"))
    share = small.all_phases()[1].mixture
    assert drawn["p3"] / total == pytest.approx(share["p3"] / (1 - share["pile"]), abs=0.02)
    mixture.close()


@pytest.mark.slow
def test_the_small_run_has_questions_and_rows_that_are_held_out(small):
    questions = held_out_questions(small)
    assert set(questions) == {"p3", "ni", "cot"} and all(len(of) > 5 for of in questions.values())
    labels = {question.labels for question in questions["p3"]} | {question.labels for question in questions["ni"]}
    assert {("animal", "food"), ("bad", "good"), ("even", "odd"), ("negative", "positive")} <= labels
    rows = held_out_rows(small, load_tokenizer(small), vocabulary=VOCABULARY, sequences=4)
    assert set(rows) == {"pile", "p3", "ni", "cot"}


@pytest.mark.slow
def test_no_question_is_in_what_is_trained_on(small):
    for name, make in make_small_data.P3.items():
        pairs = make_small_data.different_pairs(name, make, 0, 200)
        assert len({given for given, _ in pairs}) == len(pairs) > 150
    questions = [question for of in held_out_questions(small).values() for question in of]
    for source in small.sources.values():
        for shard in find_shards(source):
            samples = list(shard.samples())
            assert len({sample.prompt or sample.text for sample in samples}) == len(samples)
    assert len({question.name for question in questions}) == len(questions)


def test_the_tokenizer_has_the_words_of_the_tasks(small):
    tokenizer = load_tokenizer(small)
    assert small.model.config["vocab_size"] == VOCABULARY and len(tokenizer) <= make_small_data.VOCABULARY
    assert small.model.config["eos_token_id"] == tokenizer.eos_token_id == 0
    for _, make in make_small_data.INSTRUCTIONS.values():
        for _, answer in make_small_data.different_pairs("labels", make, 0, 50):
            assert len(tokenizer.encode(f" {answer}", add_special_tokens=False)) == 1, answer
    assert len(tokenizer.encode(" 217", add_special_tokens=False)) >= 3, "parity is in the last digit"
    for text in ("Q: 1 + 5 = ?\nA: 6", "def f(x):\n    return [x]  # caf\u00e9", "  two  spaces\n\n"):
        assert tokenizer.decode(tokenizer.encode(text, add_special_tokens=False)) == text


def test_the_answers_are_right():
    rng = make_small_data.random.Random(0)
    for _ in range(200):
        question, answer = make_small_data.sum_of_three(rng)
        assert int(answer.split()[-1]) == eval(question.removesuffix(" = ?"))
        number, answer = make_small_data.parity(rng)
        assert (answer == "odd") == (int(number) % 2 == 1)
        colors, answer = make_small_data.first_color(rng)
        assert colors.split()[0] == answer
        given, answer = make_small_data.opposite(rng)
        assert any(
            pair in ([w, answer], [answer, w])
            for w in given.lower().replace(",", " ").replace(".", " ").split()
            for pair in make_small_data.OPPOSITES
        )


def test_generated_files_depend_only_on_the_seed(tmp_path):
    for name, seed in (("a", 0), ("b", 0), ("c", 1)):
        make_small_data.write(tmp_path / name, seed=seed, examples=20, text_bytes=20_000)
    files = [path.relative_to(tmp_path / "a") for path in (tmp_path / "a").rglob("*") if path.is_file()]
    assert len(files) == 12
    same = [(tmp_path / "a" / f).read_bytes() == (tmp_path / "b" / f).read_bytes() for f in files]
    other = [(tmp_path / "a" / f).read_bytes() != (tmp_path / "c" / f).read_bytes() for f in files]
    assert all(same) and sum(other) >= 8


def test_the_script_says_what_to_do_next_and_what_is_wrong(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(make_small_data, "write", lambda folder, seed: folder.mkdir(parents=True))
    assert make_small_data.main([]) == 0
    assert "gpt-jt-small.yaml" in capsys.readouterr().out

    def refuse(folder, seed):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(make_small_data, "write", refuse)
    assert make_small_data.main(["/nowhere"]) == HomeError.exit_code
    assert "cannot write to /nowhere" in capsys.readouterr().err
