"""A model and a text become a run: its settings, its file in the home folder, and what it would do."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarm.config import PeerConfig, TrainConfig, load_run
from swarm.data.readable_samples import parts_of_first
from swarm.events import Check
from swarm.host.home import Home
from swarm.new_run.commented_yaml import commented_yaml
from swarm.new_run.from_model import run_from_model, write_run_file
from swarm.new_run.preview import preview_run
from swarm.new_run.settings import (
    ExpectedSwarm,
    choose_fragments,
    choose_rounds,
    choose_steps,
    with_first_settings,
    with_usual_embeddings,
    without_whitening,
)
from tests.unit.asking.support import TEXT, adapted


@pytest.fixture
def asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PeerConfig:
    """--new-swarm --model model --data letters, in a folder with both."""
    monkeypatch.chdir(tmp_path)
    adapted(tmp_path / "model")
    (tmp_path / "letters").mkdir()
    for number in range(10):
        (tmp_path / "letters" / f"{number}.txt").write_text(f"Dear {number}, {TEXT * 50}")
    return PeerConfig(new_swarm=True, model="model", data="letters", home=str(tmp_path / "home"))


@pytest.mark.parametrize("lora", [False, True])
def test_the_file_is_the_run_and_says_what_each_setting_does(asked: PeerConfig, tmp_path: Path, lora: bool) -> None:
    asked = PeerConfig(**{**vars(asked), "lora": lora})
    said: list[Check] = []
    with Home.open(asked.home) as home:
        start = write_run_file(asked, home, said.append)
        file = Path(str(start.run))
        assert file == tmp_path / "home" / "run-files" / "letters.yaml" and str(file) in said[1].text
        run, size = run_from_model(asked)
        assert load_run(file) == run and run.name == "letters" and run.format == 3 and run.fragments == 2
        assert size.documents == 10 and size.tokens == pytest.approx(10 * 50 * len(TEXT), rel=0.01)
        assert run.train.total_tokens == pytest.approx(3 * size.tokens, rel=0.05) and run.train.sequence_length == 128
        assert (run.model.lora is not None) == lora
        assert (start.new_swarm, start.model, start.data, start.lora) == (True, None, None, False)
        text = file.read_text()
        assert f"--new-swarm --run {file}" in text and "# if the loss jumps" in text

        assert write_run_file(asked, home, said.append) == start, "the same line resumes the same run"
        file.write_text(text.replace("total_tokens", "# mine\n  total_tokens"))
        assert str(write_run_file(asked, home, said.append).run).endswith("letters-2.yaml")
        assert "# mine" in file.read_text()


def test_the_preview_shows_text_samples_memory_and_time_and_writes_nothing(asked: PeerConfig, tmp_path: Path) -> None:
    before = sorted(tmp_path.rglob("*"))
    lines = list(preview_run(asked))
    assert sorted(tmp_path.rglob("*")) == before and all(len(line) <= 80 for line in lines)
    text = "\n".join(lines)
    assert "10 texts, about 39.6k tokens" in text and text.count("\n  learnt | ") > 3 and "sample 3, 128 tokens" in text
    assert [line.split()[0] for line in lines if line[:1].isalpha() and "sample" not in line] == [
        "run", "files", "text", "device", "memory", "time", "traffic",
    ]


def test_a_question_is_given_and_its_answer_is_learnt() -> None:
    assert parts_of_first([(0, 9)]) == [(True, 9)]
    assert parts_of_first([(4, 9), (2, 5)]) == [(False, 4), (True, 5)]
    assert parts_of_first([(0, 1), (-3, 7), (-2, 5), (8, 8)]) == [(False, 4), (True, 4), (False, 2), (True, 3)]


def test_steps_and_rounds_fit_the_amount_of_text() -> None:
    assert choose_steps(400, most=1024) == TrainConfig(
        sequence_length=64, batch_sequences=1, total_tokens=19_000, warmup_tokens=570
    )
    large = choose_steps(30_000_000, most=1024)
    assert (large.sequence_length, large.batch_sequences, large.total_tokens) == (1024, 8, 90_000_000)
    assert choose_steps(400, most=512, least=100).sequence_length == 128, "a chat stays whole"
    rounds = choose_rounds(large, round_bytes={4: 1_000_000})
    assert rounds.tokens_per_round == 660_000 and rounds.max_round_s == 60
    assert choose_rounds(large, round_bytes={4: 67_000_000}).max_round_s == 540, "a home connection needs the time"


def test_a_large_model_has_more_fragments_and_a_small_one_not_more_than_layers() -> None:
    sizes = {(2, 10**6): 2, (30, 135 * 10**6): 4, (28, 6 * 10**9): 28}
    assert {size: choose_fragments(*size) for size in sizes} == sizes


@pytest.mark.parametrize("upload, bits", [(12_500_000, 4), (1_250_000, 2), (750_000, 1), (50_000, 1)])
def test_a_thinner_line_gets_fewer_bits(upload, bits):
    sizes = {4: 67_000_000, 2: 34_000_000, 1: 22_000_000}
    assert choose_rounds(TrainConfig(), round_bytes=sizes, expected=ExpectedSwarm(4, upload)).bits == bits


def test_each_of_more_peers_gets_as_many_steps():
    assert [choose_steps(2_200_000, most=1024, peers=peers).batch_sequences for peers in (1, 4, 16)] == [8, 8, 2]
    train = TrainConfig(sequence_length=100, batch_sequences=1, total_tokens=10**8)
    assert choose_rounds(train, round_bytes={4: 1}, expected=ExpectedSwarm(16, 10**6)).tokens_per_round == 32_000


def test_a_run_that_an_older_version_chose_is_resumed_unless_another_is_asked_for(asked):
    run, size = run_from_model(asked)
    with Home.open(asked.home) as home:
        file = home.path / "run-files" / "letters.yaml"
        file.parent.mkdir()
        file.write_text(commented_yaml(with_first_settings(run), size, file=str(file)))
        assert "betas" not in file.read_text() and run.train.betas == (0.9, 0.998)
        assert write_run_file(asked, home, print).run == str(file)
        other = write_run_file(PeerConfig(**{**vars(asked), "expected_peers": 1}), home, print)
        assert load_run(other.run).averaging.tokens_per_round == 2_600 and other.expected_peers is None


@pytest.mark.parametrize("peers, lora, whitens", [
    (None, False, False), (3, False, False), (4, False, True), (8, False, True), (8, True, False),
])
def test_four_expected_peers_that_train_all_weights_whiten(asked, peers, lora, whitens):
    asked = PeerConfig(**{**vars(asked), "expected_peers": peers, "lora": lora})
    with Home.open(asked.home) as home:
        run = load_run(write_run_file(asked, home, print).run)
    assert run == run_from_model(asked)[0]
    assert (run.averaging.whiten, run.averaging.outer_learning_rate) == ((True, 2.5) if whitens else (False, None))
    assert run.train.embeddings_differ == (whitens and peers == 8)


@pytest.mark.parametrize("older", [with_usual_embeddings, without_whitening])
def test_a_run_of_many_peers_that_began_with_usual_embeddings_is_resumed(asked, older):
    asked = PeerConfig(**{**vars(asked), "expected_peers": 8})
    run, size = run_from_model(asked)
    with Home.open(asked.home) as home:
        file = home.path / "run-files" / "letters.yaml"
        file.parent.mkdir()
        file.write_text(commented_yaml(older(run), size, file=str(file)))
        assert "embedding" not in file.read_text() and write_run_file(asked, home, print).run == str(file)


def test_a_run_that_began_without_whitening_is_resumed(asked):
    with Home.open(asked.home) as home:
        began = write_run_file(asked, home, print).run
        assert write_run_file(PeerConfig(**{**vars(asked), "expected_peers": 4}), home, print).run == began


def test_a_whitened_run_is_resumed_after_a_plain_one_in_the_same_home(asked):
    four = PeerConfig(**{**vars(asked), "expected_peers": 4})
    with Home.open(asked.home) as home:
        first, plain, again = (write_run_file(config, home, print).run for config in (four, asked, four))
    assert first == again != plain
