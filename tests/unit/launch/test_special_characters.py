"""Names of files, folders and keys stay text in the terminal, the run file and the model card."""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.export.model_card import BEGIN, NOT_YET, ModelCardFacts, add_evaluation, render_model_card
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from swarm.launch.preview import preview_run

ODD = "a\x1b]0;x\x07\x9b\u202e\nseed: 7\n```\n# b [red]$(c)'\" " + BEGIN


@pytest.fixture
def odd(asked):
    """A folder, a file, a broken file, a wanted and an ignored key, a model and a home folder with that name."""
    folder = Path(f"{ODD} text")
    folder.mkdir()
    rows = ({"question": f"{n}?", ODD: f"{n}!", f"{ODD} context": "x"} for n in range(100))
    (folder / f"{ODD}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / f"{ODD} 2.jsonl").write_text("{")
    Path("model").rename(f"{ODD} model")
    return replace(
        asked,
        data=str(folder),
        model=f"./{ODD} model",
        prompt_field="question",
        text_field=ODD,
        home=os.path.abspath(f"{ODD} home"),
    )


@pytest.mark.slow
def test_special_characters_survive_run_file_preview_and_card(odd):
    with Home.open(Path(odd.home)) as home:
        run = load_run(write_run_file(odd, home, lambda event: None).run)
    (source,) = run.sources.values()
    assert run.seed == 0 and source.text_field == ODD and source.files == [f"~/{ODD} text"]
    lines = list(preview_run(odd))
    assert all(line.isprintable() and not line.startswith(("seed", "#")) for line in lines)
    assert any(line.startswith("warning") for line in lines) and any(line.startswith("run file") for line in lines)

    run = replace(run, model=replace(run.model, source=f"ada/{ODD}"))  # a started run names no folder there
    facts = ModelCardFacts(run, 1, 1, [(None, "causal", {"chats": 1.0})], [], datasets=[ODD], is_adapter=True)
    card = render_model_card(facts)
    assert all(line.isprintable() and not line.startswith("# b") for line in card.splitlines())
    assert [line for line in card.splitlines() if line.startswith("```")] == ["```python", "```", "```json", "```"]
    assert yaml.safe_load(card.split("---\n")[1])["datasets"] == [ODD]
    assert json.loads(card.split("```json\n")[1].split("\n```")[0])["sources"]["chats"]["text_field"] == ODD
    Path("README.md").write_text(card)
    add_evaluation(Path(), "| table |")
    assert Path("README.md").read_text() == card.replace(NOT_YET, "| table |")


def test_special_characters_are_escaped_in_errors(odd):
    with pytest.raises(ConfigError) as caught:
        list(preview_run(replace(odd, text_field="missing")))
    lines = str(caught.value).splitlines()
    assert all(line.isprintable() for line in lines)


def test_a_name_that_is_not_utf_8(asked):
    Path("letters", os.fsdecode(b"caf\xe9.txt")).write_text("Dear friend. " * 50)
    assert "caf?.txt" in "\n".join(preview_run(asked))
