"""A run file need not say what its files hold: it is written into the run before it starts."""

from pathlib import Path

import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig, canonical_json, run_from_json
from swarm.data.sources.found_format import with_found_formats
from swarm.data.stream.mixture import open_mixture
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from tests.unit.data.task_sets import run_over, write_jsonl

ROWS = [{"instruction": f"Say {number}.", "output": str(number)} for number in range(60)]


def test_instructions_in_data_become_a_source_of_chats(tmp_path: Path) -> None:
    path = write_jsonl(tmp_path / "a.jsonl", ROWS)
    data = DataConfig(files=[str(path)], held_out_percent=10.0)
    run = with_found_formats(
        RunConfig(
            name="test",
            data=data,
            model=ModelConfig(config={"model_type": "gptj", "vocab_size": 320}),
        )
    )
    assert run.data is None and run.sources["data"].format == "chat" and run.sources["data"].held_out_percent == 10.0
    assert run_from_json(canonical_json(run), run_id=run.run_id) == run
    told: list[str] = []
    tokenizer = load_tokenizer(run)
    mixture = open_mixture(run, tokenizer, vocabulary=320, reader="a", swarm_tokens=lambda: 0, warn=told.append)
    mixture.start()
    batch = mixture.next_batch(2)
    mixture.close()
    assert "no chat template" in told[0]
    assert batch.segments is not None and 0 < batch.num_targets < batch.numel() / 2, "the questions are not learnt"


@pytest.mark.parametrize(
    ("row", "name"),
    [
        ({"text": "a", "instruction": "b", "output": "c"}, "text"),
        ({"inputs": "a", "targets": "b"}, "p3"),
        ({"messages": [{"role": "user", "content": "a"}]}, "chat"),
        ({"title": "a", "body": "b"}, "text"),
    ],
)
def test_the_first_row_says_the_format(row: dict[str, object], name: str, tmp_path: Path) -> None:
    run = run_over({"a": {"files": [str(write_jsonl(tmp_path / "a.jsonl", [row]))]}, "b": {"stdlib": True}})
    found = with_found_formats(run)
    assert found.sources["a"].format == name and found.sources["b"] == run.sources["b"]
    assert (found.run_id == run.run_id) == (name == "text")


def test_missing_files_leave_the_format_unchanged() -> None:
    run = run_over({"a": {"files": ["/no/such.jsonl"]}})
    assert with_found_formats(run) is run


def test_chats_are_not_for_models_that_read_both_ways() -> None:
    with pytest.raises(ConfigError, match=r"phases\[0\].objective cannot be prefix") as caught:
        run_over({"a": {"files": ["a.jsonl"], "format": "chat"}}, phases=[{"objective": "prefix"}])
    assert "use answers" in caught.value.why


def test_prompts_with_completions_need_no_chat_template(tmp_path: Path) -> None:
    rows = [{"prompt": f"After {number} comes", "completion": f" {number + 1}"} for number in range(60)]
    run = with_found_formats(
        RunConfig(
            name="test",
            data=DataConfig(files=[str(write_jsonl(tmp_path / "a.jsonl", rows))]),
            model=ModelConfig(config={"model_type": "gptj", "vocab_size": 320}),
        )
    )
    told: list[str] = []
    mixture = open_mixture(
        run, load_tokenizer(run), vocabulary=320, reader="a", swarm_tokens=lambda: 0, warn=told.append
    )
    mixture.start()
    assert mixture.next_batch(2).num_targets and run.sources["data"].format == "chat"
    mixture.close()
    assert told == []
