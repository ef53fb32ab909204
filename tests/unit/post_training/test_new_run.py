"""From a command to a run that learns from pairs or rewards, and what its user sees."""

import dataclasses

import pytest
import torch

from swarm.checkpoint.scores.validation_record import is_better, is_clearly_better
from swarm.config import PeerConfig, load_run
from swarm.errors import ConfigError, SwarmError
from swarm.events import Progress, Validation
from swarm.home.home import Home
from swarm.launch import preview
from swarm.launch.from_model import run_from_model, write_run_file
from swarm.train.memory.planner import plan_holding
from swarm.ui.status import UiState, apply_event, detail_lines, sample_lines, status_line, validation_line
from tests.unit.post_training.support import run_of, save_model, write_rows


@pytest.fixture
def asked(tmp_path, monkeypatch):
    """Both pairs and prompts with answers."""
    monkeypatch.setattr(preview, "_needs", lambda *arguments: [])  # it measures the hardware
    rows = [{"prompt": f"{n}?", "chosen": "yes", "rejected": "no", "level": n} for n in range(40)]
    return PeerConfig(
        new_swarm=True,
        model=str(save_model(tmp_path / "model")),
        data=str(write_rows(tmp_path / "rows.jsonl", rows)),
        lora=True,
        home=str(tmp_path / "home"),
    )


def file_of(config):
    with Home.open(config.home) as home:
        return write_run_file(config, home, lambda event: None).run


@pytest.mark.slow
def test_pairs_are_learned_as_preferences_only_with_adapters_and_in_new_runs(asked, monkeypatch):
    run = run_from_model(asked)[0]
    assert run.phases[0].objective == "dpo" and run.sources["pairs"].held_out_percent == 15
    for changes in ({"lora": False}, {"chat": True}):
        run = run_from_model(dataclasses.replace(asked, **changes))[0]
        assert not run.phases and [source.format for source in run.sources.values()] == ["chat"]
    with monkeypatch.context() as earlier:
        earlier.setattr("swarm.launch.post_training.holds_pairs", lambda source: False)
        stored = file_of(asked)
    assert file_of(asked) == stored and not load_run(stored).phases


@pytest.mark.nightly
def test_rows_and_answers_follow_the_data_the_model_and_the_memory(asked, tmp_path):
    def chosen(row, *, positions=4096, **options):
        model = save_model(tmp_path / str(positions), positions=positions)
        data = write_rows(tmp_path / "long.jsonl", [{"question": f"{n}?", **row} for n in range(20)])
        return run_from_model(dataclasses.replace(asked, model=str(model), data=str(data), **options))[0]

    row = {"answer": "x" * 1500 + " 7"}
    assert chosen(row).train.sequence_length == 2048
    assert chosen(row, positions=1200).train.sequence_length == 1200
    assert chosen(row, max_memory=10**6).train.sequence_length == 1024
    turns = [{"role": role, "content": "Hi."} for role in ("user", "assistant")] * 100
    assert chosen({"messages": turns}).train.sequence_length == 1024
    run = chosen({"answer": "7", "solution": row["answer"]}, reward="regex")
    assert 1500 < run.phases[0].max_answer_tokens < run.train.sequence_length == 2048


def test_check_shows_pairs(asked):
    text = "\n".join(preview.preview_run(asked))
    assert "trains on preferences" in text and "chosen      |  yes<eos>" in text and "rejected    |  no<eos>" in text


@pytest.mark.slow
def test_check_shows_rewards_and_warns_if_all_are_equal(asked, tmp_path):
    text = " ".join(" ".join(preview.preview_run(dataclasses.replace(asked, reward="exact"))).split())
    assert "of up to 7 tokens" in text and "wanted | yes reward 0 |" in text and "get the same reward" in text
    (tmp_path / "mine.py").write_text("def score(completion_ids, level): return [ids[0] for ids in completion_ids]")
    text = " ".join(preview.preview_run(dataclasses.replace(asked, reward=f"{tmp_path}/mine.py:score")))
    assert "mine.py:score" in text and "same reward" not in " ".join(text.split())


@pytest.mark.slow
def test_a_changed_reward_file_starts_a_new_run(asked, tmp_path):
    config, files = dataclasses.replace(asked, reward=f"{tmp_path}/mine.py:score"), []
    for code in ("def score(): pass", "def score(): pass", "def score(): return"):
        (tmp_path / "mine.py").write_text(code)
        files.append(file_of(config))
    assert files[0] == files[1] != files[2] and load_run(files[0]).phases[0].reward == "mine.py:score"


def test_answers_that_do_not_suit_the_reward_are_found_at_the_start(asked, tmp_path):
    with pytest.raises(SwarmError, match="'yes' contains no number"):
        run_from_model(dataclasses.replace(asked, reward="number"))
    write_rows(tmp_path / "rows.jsonl", [{"prompt": "Why?"}])
    with pytest.raises(ConfigError, match="no row has a prompt and an answer"):
        run_from_model(dataclasses.replace(asked, reward="exact"))


def test_the_reward_decides_which_checkpoint_is_best():
    high, near, low = (
        Validation(1, loss, reward=reward, reward_error=0.05) for loss, reward in ((3, 0.8), (1, 0.78), (1, 0.5))
    )
    assert is_better(high, near) and not is_better(near, high) and not is_better(high, high)
    assert is_clearly_better(high, low) and not is_clearly_better(high, near)


def test_the_terminal_shows_rewards_and_rankings():
    result = Validation(9, 1.0, 3, 4, [{"prompt": "Who?\n", "text": "Ada\x1b", "reward": "1.00"}], reward=0.75)
    progress = Progress(1, 1, 2.0, 1.0, 1, reward=0.5, answer_tokens=4.2, no_signal=0.25)
    state = apply_event(apply_event(UiState(), progress), result)
    assert detail_lines(state)[0] == "reward 0.500  answer length 4.2  no signal 25 %"
    assert status_line(state).endswith("no signal 25 %  held out 0.750")
    assert validation_line(result) == "reward 0.750, 3 of 4 answers right"
    assert sample_lines(result)[0].startswith("  reward 1.00  Who? -> Ada") and "\x1b" not in sample_lines(result)[0]
    assert validation_line(Validation(9, 0.5, 3, 4, ranks_pairs=True)) == "loss 0.500, 3 of 4 pairs improved"


def test_prompts_are_sampled_together_as_far_as_their_cache_fits():
    run = run_of("grpo", reward="number", max_answer_tokens=8)
    plan = plan_holding(run, PeerConfig(), device=torch.device("cpu"), statuses={}, peer_id="")
    assert plan.prompts_at_once >= run.train.batch_sequences and plan.planner.work.cache_bytes

    def with_cache(values, main_bytes):
        work = dataclasses.replace(plan.planner.work, cache_values=values)
        return dataclasses.replace(plan, planner=dataclasses.replace(plan.planner, work=work, main_bytes=main_bytes))

    assert with_cache(10**9, plan.needed.main_bytes + 13 * 10**9).prompts_at_once == 3
    assert not with_cache(10**9, plan.needed.main_bytes).needed.fits
