"""The models that each release has stored are exported and measured as that release did it."""

import json

import pytest

from swarm.home.run_store import RunStore
from swarm.store.model_bundle import adopt
from swarm.store.models import stored_progress
from tests.compat.stored_homes import NAMES, record_of, weights_digest
from tests.compat.watched import asked_documents
from tests.unit.store.support import newest_of
from tests.unit.store.test_model_bundle import hand_over

pytestmark = pytest.mark.slow

WHOLE_MODELS = [(name, peer) for name in NAMES for peer, said in record_of(name)["peers"].items() if "export" in said]
FINISHED = [name for name in NAMES if name.endswith("finished")]
EXPORTS = [*((name, "my-model") for name in FINISHED), ("0.10-finished", "my-adapter")]


@pytest.mark.parametrize(("name", "peer"), WHOLE_MODELS)
def test_the_export_has_the_stored_weights_bit_for_bit(stored, name, peer, tmp_path):
    folder = stored(name)
    said = folder.said[peer]
    # Merging adapters is arithmetic, whose last bit depends on the processor.
    options, expected = (["--adapter"], said["adapter"]) if "adapter" in said else ([], said["export"])
    options.append("--best" if said["is_best"] else "--newest")
    [facts] = (
        folder.start("swarm", "export", tmp_path / "model", "--home", peer, "--json", *options).wait().json_lines()
    )
    assert (facts["run_id"], facts["tokens"]) == (said["run_id"], said["tokens"])
    assert weights_digest(tmp_path / "model") == expected


@pytest.mark.parametrize(("name", "peer"), WHOLE_MODELS)
def test_the_same_documents_are_held_out_and_none_was_trained_on(stored, name, peer, tmp_path):
    folder, answers = stored(name), tmp_path / "answers.jsonl"
    said = folder.said[peer]
    has_loss = said["held_out_loss"] is not None  # prompts for a reward have none
    options = [] if has_loss else ["--tasks", "--answers", answers]
    evaluation = folder.start("swarm", "evaluate", peer, "--json", *options).wait()
    held_out = evaluation.documents("measured") if has_loss else asked_documents(answers)
    assert held_out == said["held_out"] != []
    assert not {number for one in folder.said.values() for number in one.get("trained", ())} & set(held_out)
    assert evaluation.json_lines()[0].get("nats_per_token") == pytest.approx(said["held_out_loss"], abs=0.05)


@pytest.mark.parametrize(("name", "export"), EXPORTS)
def test_an_export_of_a_release_is_measured_on_the_text_of_its_run(stored, name, export):
    folder = stored(name)
    evaluation = folder.start("swarm", "evaluate", export, "--home", "ada", "--json").wait()
    assert evaluation.documents("measured") == folder.said["ada"]["held_out"]
    assert evaluation.json_lines()[0]["nats_per_token"] == pytest.approx(folder.said["ada"]["held_out_loss"], abs=0.05)


@pytest.mark.parametrize("name", FINISHED)
def test_a_finished_run_is_listed_as_complete(stored, name):
    folder = stored(name)
    status = json.loads(folder.swarm("status", "--home", "ada", "--json"))
    assert status["complete"] and status["run_id"] == folder.said["ada"]["run_id"]


@pytest.mark.parametrize("name", NAMES)
def test_the_store_knows_each_stored_file(stored, name):
    folder = stored(name)
    found = {path.name for path in folder.path.glob("*/runs/*/*")}
    assert "run.json" in found and found <= {entry.name for entry in RunStore.entries()}


def test_a_stored_checkpoint_is_handed_over_with_its_bytes(stored, tmp_path):
    run, store = stored("0.5-finished").run_and_store()
    before = [state.path.read_bytes() for state in newest_of(store, run).states]
    copy = RunStore(tmp_path / "copy")
    adopt(copy, hand_over(store, copy, run), run)
    assert stored_progress(copy, run).tokens == stored_progress(store, run).tokens > 0
    assert [state.path.read_bytes() for state in newest_of(copy, run).states] == before
