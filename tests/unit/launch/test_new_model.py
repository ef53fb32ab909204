"""`swarm start new` chooses a model and trains a tokenizer."""

import os
import random
from dataclasses import replace
from pathlib import Path

import pytest
from tokenizers import Tokenizer
from transformers import AutoTokenizer

from swarm.cli.start import start_config
from swarm.config import DataConfig, ModelConfig, PeerConfig, PhaseConfig, RunConfig, SourceConfig, load_run
from swarm.errors import ConfigError
from swarm.export.gguf_vocabulary import pre_tokenizer_name
from swarm.home.home import Home
from swarm.launch.early_checks import check_early
from swarm.launch.from_model import run_from_model, write_run_file
from swarm.launch.new_model import pace
from swarm.launch.new_model.design import Planner, Shape, shape_of_size
from swarm.launch.new_model.tokenizer_training import train_tokenizer
from swarm.launch.pretraining_advice import passes_by_source, plan_warnings
from swarm.launch.preview import preview_run
from swarm.model.architecture import from_values
from swarm.model.skeleton import skeleton_from_config

RUN = RunConfig("new", ModelConfig(source="new"), DataConfig(stdlib=True))
TEXTS = [
    "בְּרֵאשִׁית בָּרָא אֱלֹהִים, \u200fשלום עולם 1948.\r\n",
    "学而时习之\uff0c不亦说乎\uff1f\u3000有朋自远方来。\uf900",
    " e\u0301  \ufb01n ,\tdo n't 👩\u200d👧 \u2581 ",
]


@pytest.fixture
def plan(monkeypatch):
    """Plans for a machine with a fixed speed."""

    def plan(duration, text_tokens=1e7, flops=2e10, **options):
        monkeypatch.setattr(pace, "measure_tokens_per_s", lambda _, costs, *rest: flops / 3 / sum(costs.forward_flop))
        planner = Planner(RUN, PeerConfig(model="new", duration=duration, device="cpu", **options))
        shape = planner.choose_shape(text_tokens, None)
        notes = []
        return shape.parameters, planner.choose_length(shape, text_tokens, notes.append), " ".join(notes)

    return plan


@pytest.mark.nightly
def test_time_and_friends_give_a_larger_model(plan):
    alone, longer, together = plan("20min"), plan("3 hours"), plan("20min", friends=7)
    assert alone[0] < longer[0] and alone[0] < together[0]
    assert "20 min on this machine" in alone[2] and "20 min on 8 machines" in together[2]


@pytest.mark.slow
def test_a_slow_line_gives_fewer_tokens(plan):
    slow, fast = (
        plan("10min", 1e10, 1e13, friends=3, size=10**7, expected_upload=rate)[1] for rate in (50_000, 50_000_000)
    )
    assert slow < 0.7 * fast


def test_a_small_text_limits_the_size_and_the_length(plan):
    parameters, tokens, notes = plan("1w", text_tokens=1e6)
    assert parameters < 1e6 and tokens == 5e6 and "ends early" in notes


@pytest.mark.nightly
def test_a_text_with_long_tokens_gets_a_smaller_model(asked, monkeypatch):
    monkeypatch.setattr(pace, "measure_tokens_per_s", lambda *_: 1e5)
    Path("long.txt").write_text(" повідомлення програми" * 40_000, encoding="utf-8")
    run, _ = run_from_model(replace(asked, model="new", data="long.txt", duration="3d", device="cpu"))
    shape = Shape(*(run.model.config[key] for key in ("hidden_size", "num_hidden_layers", "vocab_size")))
    assert run.train.total_tokens >= 6 * shape.block_parameters


def test_a_slow_machine_is_told_the_time_that_it_needs(plan):
    with pytest.raises(ConfigError, match=r"(?s)2min is too short.*needs \d+ min"):
        plan("2min", flops=1e8)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("size", [10**6, 124 * 10**6, 10**9])
def test_a_named_size_is_met(size):
    shape = shape_of_size(size)
    model = skeleton_from_config(from_values(shape.config())).model
    assert model.num_parameters() == shape.parameters == pytest.approx(size, rel=0.06)


@pytest.mark.parametrize("own", TEXTS, ids=["hebrew", "chinese", "unnormalized"])
def test_a_tokenizer_shortens_its_text_and_keeps_any_unchanged(tmp_path, own):
    for name, content in train_tokenizer([own] * 5, 400).items():
        (tmp_path / name).write_bytes(content)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    assert [tokenizer.decode(tokenizer.encode(text)) for text in TEXTS] == TEXTS
    assert len(tokenizer.encode(own)) < 0.6 * len(own.encode())
    assert tokenizer.encode("<|im_start|><|im_end|>") == [1, 2]
    assert pre_tokenizer_name(tokenizer) == ("qwen2" if own == TEXTS[1] else "qwen35")


@pytest.mark.parametrize("word", ["किताबें", "தமிழ்", "หนังสือ", "Vie\u0323\u0302t"], ids=["hindi", "tamil", "thai", "nfd"])
def test_a_frequent_word_with_combining_marks_is_one_token(word):
    tokenizer = Tokenizer.from_buffer(train_tokenizer([word] * 5, 400)["tokenizer.json"])
    assert len(tokenizer.encode(word)) == 1


def test_the_command_and_the_api_resume_the_same_run(asked):
    Path("letters").rename("new")  # a folder without a model does not hide the word
    settings = ["model.config.num_hidden_layers=3"]
    config = start_config(["--home", asked.home, "new", "new", "--size=200k", "--open", "--set", *settings])
    events = []
    with Home.open(Path(asked.home)) as home:
        file = write_run_file(config, home, events.append).run
        assert (
            write_run_file(replace(asked, model="new", data="new", size=200_000, set=settings), home, print).run == file
        )
    run = load_run(file)
    assert run.model.from_scratch and run.model.config["num_hidden_layers"] == 3
    assert run.model.config["max_position_embeddings"] == run.train.sequence_length
    assert "reveals its frequent words" in str(events)
    assert "reveals" not in " ".join(plan_warnings(replace(run, share_text=True), config, {}))


@pytest.mark.slow
def test_a_preview_warns_and_writes_nothing(asked, monkeypatch):
    monkeypatch.setattr("swarm.plan.measured.TIMED_STEPS_S", 0.2)
    shown = " ".join(" ".join(preview_run(replace(asked, model="new", size=400_000, check=True))).split())
    assert "parameters in 3 layers" in shown and "tokens per parameter are too few" in shown
    assert "With --duration alone" in shown and not Path(asked.home).exists()


@pytest.mark.parametrize(("passes", "advice"), [(0.49, "Train for longer"), (3, "Train for longer"), (5, "Add text")])
def test_a_short_run_is_told_to_add_text_only_if_it_has_used_up_its_text(passes, advice):
    run = replace(RUN, model=ModelConfig(config=shape_of_size(10**7).config()))
    sizes = dict.fromkeys(run.named_sources(), round(run.train.total_tokens / passes))
    assert advice in next(plan_warnings(run, PeerConfig(model="new", duration="2min"), sizes))


def test_passes_follow_the_mixture_of_each_phase():
    sources = {name: SourceConfig(files=[name]) for name in ("novels", "tales")}
    phases = [PhaseConfig(tokens=500_000, mixture={"novels": 1}), PhaseConfig(mixture={"novels": 4, "tales": 1})]
    run = RUN.with_sources(sources, phases=phases, model=ModelConfig(config=shape_of_size(10**5).config()))
    sizes = {"novels": 900_000, "tales": 5000}
    assert passes_by_source(run, sizes) == {"novels": 1, "tales": 20}
    (warning,) = plan_warnings(run, PeerConfig(), sizes)
    assert warning.startswith("tales is read 20 times") and warning.endswith("by 4")


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "command, advice",
    [
        ("new letters", "add --duration 8h"),
        ("new letters --duration 1h", "add text, or fine-tune"),
        ("new letters --duration 1min", "allow 20min"),
        ("new letters --duration 7", "such as 20min or 3d"),
        ("new letters --size 124", "write it as 30M"),
        ("new letters --size 1M --friends 2", "--friends needs --duration"),
        ("new letters --size 1M --lora", "needs a pretrained model"),
        ("new letters --size 1M --rank 4", "setting of LoRA"),
        ("new letters --duration 1h --set total_tokens=1000", "both set the length"),
        ("letters new --duration 1h", "the model comes first"),
        ("model letters --duration 1h", "--epochs sets the length"),
        ("model/config.json letters --from-scratch", "name its folder: model"),
    ],
)
def test_advice_comes_before_anything_is_written(asked, command, advice):
    with pytest.raises(ConfigError, match=advice):
        check_early(start_config([*command.split(), "--home", asked.home]))
    assert sorted(os.listdir()) == ["letters", "model"]


def test_a_model_folder_named_new_is_fine_tuned(asked):
    Path("model").rename("new")
    config = start_config(["new", "letters"])
    assert config.lora and not config.from_scratch
    with pytest.raises(ConfigError, match="rename that folder"):
        start_config(["new", "letters", "--duration", "1h"])


def test_a_config_without_a_tokenizer_gets_advice_that_works(asked):
    Path("tiny").mkdir()
    Path("model/config.json").rename("tiny/config.json")
    config = replace(asked, model="tiny", from_scratch=True)
    with pytest.raises(ConfigError, match="--set tokenizer=bytes"):
        run_from_model(config)
    config = replace(config, set=["tokenizer=bytes", "model.config.vocab_size=1024"])
    assert "uses 257 of 1,024 rows" in " ".join(plan_warnings(run_from_model(config)[0], config, {}))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "options",
    ["--home h", "--listen /ip4/127.0.0.1/tcp/0 /ip6/::1/tcp/0", "--report-to wandb tensorboard", "--column prompt=a"],
)
def test_options_may_come_before_the_arguments(asked, options):
    last = start_config(f"model letters {options}".split())
    assert start_config(f"{options} model letters".split()) == start_config(f"model {options} letters".split()) == last


@pytest.mark.slow
@pytest.mark.parametrize("first_settings", [[], ["model.config.num_hidden_layers=7"]])
def test_a_second_experiment_keeps_the_plan_of_the_first(asked, monkeypatch, first_settings):
    words = random.Random(0).choices(["owl", "mill", "river", "stone", "under", "the", "old", "runs."], k=400_000)
    Path("long.txt").write_text(" ".join(words))
    command = replace(asked, model="new", data="long.txt", duration="3min", device="cpu", set=first_settings)

    def planned(tokens_per_s, **options):
        monkeypatch.setattr(pace, "measure_tokens_per_s", lambda *_: tokens_per_s)
        with Home.open(Path(asked.home)) as home:
            return load_run(write_run_file(replace(command, **options), home, events.append).run)

    events = []
    first, second = planned(8_000), planned(2_000, learning_rate=0.01)
    assert replace(second.train, learning_rate=0, default_rate=0) == replace(
        first.train, learning_rate=0, default_rate=0
    )
    assert (second.model, second.tokenizer, second.averaging) == (first.model, first.tokenizer, first.averaging)
    assert second.train.learning_rate == 0.01 and "are kept" in str(events)
    assert planned(2_000, duration="4min").train.total_tokens < first.train.total_tokens / 2
    Path("long.txt").write_text(" ".join(words[1:]))
    assert planned(2_000, seed=1).train.total_tokens < first.train.total_tokens / 2
