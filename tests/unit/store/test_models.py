"""Every command gives the same answer to how far a stored run is, whatever its folder looks like."""

import collections
import dataclasses
import json
import random
import shutil

import pytest

from swarm.averaging.state.control import NO_CONTROL, Amendment, Changes
from swarm.checkpoint.amendment_file import save_amendment
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.cli import runs
from swarm.config import PeerConfig
from swarm.errors import HomeError, StateError
from swarm.events import Complete, Progress, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.host.files import write_together
from swarm.inference import global_weights
from swarm.launch.start_notes import start_notes, trained_tokens
from swarm.peer.result.own_result import propose_result
from swarm.peer.result.result_file import load_result, save_result
from swarm.peer.result.stored_weights import StoredWeights
from swarm.store.model_bundle import wants_model
from swarm.store.models import stored_progress
from swarm.ui.journal import json_line
from swarm.ui.stored_run import stored_status
from tests.unit.averaging.catch_up.test_download import Wire, donor_of, fetch
from tests.unit.inference.support import make_weights
from tests.unit.store.support import add_spare, file_of, flip_bit, write_into

LONGER = Changes(number=1, total_tokens=2000)
SHORTER = Changes(number=2, total_tokens=700)
STOP = Changes(number=3, is_stopped=True)
ROLLBACK = Changes(number=4, rollback_number=4)


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    found = make_weights(tmp_path_factory.mktemp("run"))
    train = dataclasses.replace(found.run.train, total_tokens=1000)
    return dataclasses.replace(found, run=dataclasses.replace(found.run, train=train))


def states_at(weights, tokens, changes=None):
    control = NO_CONTROL.model_copy(update={"chunk_hash": "blake3"})
    control = control.with_changes(changes, version=1, tokens=1) if changes else NO_CONTROL
    pairs = zip(weights.states, tokens, strict=False)
    return [dataclasses.replace(state, tokens=count, control=control) for state, count in pairs]


def save(store, states):
    return write_into(store.checkpoints, Checkpoint(states), num_fragments=2)


def amend(store, changes):
    if changes:
        save_amendment(store, Amendment(changes=changes, signature="0" * 128))


@pytest.mark.parametrize(
    ("tokens", "changes", "stopped_at", "percent", "is_final"),
    [
        ([1000, 1100], None, 0, 100, True),
        ([400, 1600], None, 0, 40, False),
        ([1000], None, 0, 100, False),
        ([1000, 1000], LONGER, 0, 50, False),
        ([700, 700], SHORTER, 0, 100, True),
        ([400, 400], STOP, 0, 100, False),
        ([400, 400], STOP, 800, 50, False),
        ([1000, 1000], ROLLBACK, 0, 99, False),
    ],
)
def test_progress_follows_the_slowest_fragment_and_the_owner(
    weights, tmp_path, tokens, changes, stopped_at, percent, is_final
):
    store = RunStore(tmp_path)
    save(store, states_at(weights, tokens))
    amend(store, changes)
    write_together(store.stopped_file(store.schedule().number, stopped_at))
    progress = stored_progress(store, weights.run)
    assert (progress.percent, progress.is_complete, progress.is_final) == (percent, percent == 100, is_final)


def test_damaged_weights_of_a_result_are_downloaded_again(weights, tmp_path):
    store = RunStore(tmp_path)
    final = states_at(weights, [1000, 1000])
    flip_bit(file_of(save(store, final), 1))
    result = propose_result(weights.run, RunStore(tmp_path), final, amendment=0)
    assert not stored_progress(store, weights.run).is_complete
    wire = Wire({"a": donor_of(final[1])})

    def download(shape, digest, file):
        return fetch(wire, (shape, digest), ["a"], file=file)

    StoredWeights(weights.run, store).store(result, [0, 1], download, is_new=False)
    assert wire.chunks["a"] == 1, "the other chunks are intact"
    assert stored_progress(store, weights.run).is_final and load_result(RunStore(tmp_path), weights.run) == result


def fill_randomly(store, weights, rng):
    changes = rng.choice([None, None, LONGER, SHORTER, STOP, ROLLBACK])

    def draw_states():
        tokens = rng.choices([400, 700, 1000, 1000, 2000], k=rng.choice([1, 2, 2, 2, 2]))
        return states_at(weights, tokens, rng.choice([None, changes]))

    amend(store, changes)
    write_together(store.stopped_file(store.schedule().number, rng.choice([0, 900])))
    for _ in range(rng.choice([0, 1, 2, 2, 3, 3])):
        states = draw_states()
        save(store, states)
        if rng.random() < 0.2:
            save_result(store, propose_result(weights.run, store, states, amendment=rng.choice([0, 4])))
    for state in draw_states()[rng.randrange(4) :]:
        add_spare(store, state)
    events = [Progress(1, 1000, 1.0, 9.0, 2, total_tokens=1000), Complete(["The run is complete."], {})]
    store.events.write("".join(json_line(event, time=1) for event in events[: rng.randint(1, 2)]))

    files = [file for file in sorted(store.folder.rglob("*.*")) if file != store.config.path and file.stat().st_size]
    for file in rng.sample(files, rng.randrange(3)):
        flip_bit(file, rng.randrange(file.stat().st_size))
    names = [entry.name for entry in RunStore.entries() if "." in entry.name[1:] and entry.name != "run.json"]
    for file in [*rng.sample(files, rng.randrange(2)), store.folder / rng.choice(names)]:
        file.write_bytes(rng.choice([b"", b"[]", b"{}", bytes(50), b"\xff{"]))


def export_even_if_outdated(home, say):
    try:
        return global_weights.from_home(home.path, say=say, which="auto")
    except StateError as error:
        if error.what != "some layers are outdated":
            raise
    return global_weights.from_home(home.path, say=say, which="newest")


def check_agreement(home, store, run):
    """Returns the state that an export has confirmed, or None if there is no whole model."""
    [row] = runs.list_runs(home.path)
    is_complete = row["state"] == "complete"
    status = json.loads(json.dumps(stored_status(home)))
    assert bool(status["complete"]) == is_complete
    assert not status["progress"] or status["progress"]["swarm_tokens"] == row["tokens"]

    notes = start_notes(PeerConfig(), dataclasses.replace(run, seed=7), home)
    assert trained_tokens(home, run) == row["tokens"]
    assert any(isinstance(note, Warning) for note in notes) == (row["tokens"] > 0 and not is_complete)

    collects = wants_model(store, run, (9, 0))
    said = []
    try:
        exported = export_even_if_outdated(home, said.append)
    except StateError:
        assert collects and not stored_progress(store, run).is_whole
        return None
    except HomeError as error:
        assert ".txt is damaged" in str(error)
        return None
    assert (exported.tokens, exported.is_complete) == (row["tokens"], is_complete)
    assert (f" {row['percent']} % trained" in " ".join(said)) == (exported.missing_tokens > 0)
    assert collects == (not is_complete or row["tokens"] < stored_progress(store, run).total_tokens)
    return row["state"]


@pytest.mark.nightly
def test_status_runs_export_start_and_the_mailbox_agree_on_random_folders(weights, tmp_path, monkeypatch):
    count = 60
    monkeypatch.setattr(global_weights, "_unloaded", lambda *_, **__: weights.held)  # building it takes longest
    seen = collections.Counter()
    for seed in range(count):
        with Home.open(tmp_path / f"seed-{seed}") as home:
            store = RunStore(save_run(weights.run, home))
        fill_randomly(store, weights, random.Random(seed))
        seen[check_agreement(home, store, weights.run)] += 1
        shutil.rmtree(home.path)
    assert min(seen[state] for state in ("complete", "stopped", None)) >= count // 10, seen
