"""A model keeps its prompt format on the hub and in further training, and its card claims only what was trained."""

import json
import shutil
from pathlib import Path

import pytest

from swarm.config import PeerConfig
from swarm.data.files.local_files import LocalFiles
from swarm.errors import NewerFormat
from swarm.events import Warning
from swarm.export.exported_run import run_of_model
from swarm.export.run_export import export_run
from swarm.inference.opened_model import open_model
from swarm.launch.from_model import run_from_model
from swarm.launch.model_details import previewed_run
from tests.hub_support import small_hub
from tests.unit.inference.support import make_weights, recipe


@pytest.fixture(scope="module")
def export(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ul2")
    export_run(make_weights(folder, tokens=900, **recipe(folder, last="ul2")), folder / "export")
    return folder / "export"


def test_card_names_only_the_phases_that_began(export):
    card = (export / "README.md").read_text()
    assert "Trained on `pile.txt`." in card and "from before phase 2" in card
    assert 'require_version("transformers>=5' in card


def test_hub_model_has_the_format_of_its_revision(export, tmp_path, monkeypatch):
    said = []
    with small_hub(tmp_path, monkeypatch) as hub:
        for revision in ("main", "other"):
            shutil.copytree(export, hub.folder / "models/ada/tuned" / revision)
        (hub.folder / "models/ada/tuned/other/run.json").write_text('{"written by": "another program"}')
        with open_model(Path("ada/tuned"), device="cpu", say=said.append) as opened:
            assert opened.prompt_format.has_bidirectional_prompt and opened.prompt_format.leading_ids == (257,)
            assert opened.run is None, "its files must not be read here"
        with open_model(Path("ada/tuned"), revision="other", device="cpu", say=said.append) as opened:
            assert not opened.prompt_format.has_bidirectional_prompt and "assumed to be causal" in said[-1]


def test_a_model_of_a_newer_release_is_not_assumed_to_be_causal(tmp_path):
    (tmp_path / "run.json").write_text('{"format": 1000}')
    with pytest.raises(NewerFormat):
        run_of_model(str(tmp_path))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("data", "settings", "advice"),
    [
        ("pile.txt", [], ""),
        ("p3.jsonl", [], ""),
        ("pile.txt", ["objective=causal"], "use the objective ul2"),
        ("chats.jsonl", [], "Chats are always causal"),
    ],
)
def test_further_training_keeps_the_objective_or_warns(export, tmp_path, data, settings, advice):
    chats = [[{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": "yes"}] for n in range(40)]
    (export.parent / "chats.jsonl").write_text("\n".join(json.dumps({"messages": chat}) for chat in chats))
    config = PeerConfig(model=str(export), data=str(export.parent / data), set=settings, home=str(tmp_path))
    events = []
    run = previewed_run(run_from_model(config)[0], config, None, files=LocalFiles(), emit=events.append)
    assert run.objective.has_sentinels == (not advice)
    [event] = [event for event in events if isinstance(event, Warning)]
    assert (advice or "keeps its objective, ul2") in event.text
