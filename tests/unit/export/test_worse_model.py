"""A model that is clearly worse than the original is exported only if it is asked for by name."""

import atexit
import contextlib
import dataclasses

import pytest

from swarm.api.handle import PeerHandle
from swarm.checkpoint.amendment_file import next_amendment, save_amendment
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.scores.scorecard import ComparedScore, Scorecard, write_scorecard
from swarm.checkpoint.scores.validation_record import ValidationRecord, note_stage_validation, write_validations
from swarm.checkpoint.scores.verdict import describe_degeneration
from swarm.cli import export
from swarm.errors import DiskFull, StateError
from swarm.events import Validation
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.inference import swarm_download
from swarm.inference.global_weights import from_home
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Tip
from swarm.ui.ending import ending_of
from tests.unit.inference.support import adapted, make_home, make_weights
from tests.unit.store.support import write_into


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    return make_weights(tmp_path_factory.mktemp("run"), tokens=100_000)


@pytest.fixture
def store(found, tmp_path):
    return RunStore(make_home(tmp_path / "home", found))


def scorecard(found, verdict):
    score = ComparedScore(name="loss", before=2.0, after=3.0, rows=40, verdict="worse")
    return Scorecard(digests=[state.digest for state in found.states], scores=[score], verdict=verdict)


def validated(store, tokens, loss):
    first, newest = Validation(0, 2.0, targets=4000), Validation(tokens, loss, targets=4000)
    write_validations(store, ValidationRecord("", first, newest, newest, (first, newest)))


def test_the_export_fails_and_leaves_an_earlier_one_alone(found, store, tmp_path, capsys):
    words = [str(tmp_path / "out"), "--home", str(tmp_path / "home")]
    assert export.main(words) == 0
    (tmp_path / "out/README.md").write_text("the earlier export")
    write_scorecard(store, scorecard(found, "worse"))
    write_into(store.best, Checkpoint(found.states), num_fragments=2)

    assert export.main(words) == 1
    said = " ".join(capsys.readouterr().err.split())
    assert "the original model is better" in said and "2.000 -> 3.000" in said and "--newest or --best" in said
    assert (tmp_path / "out/README.md").read_text() == "the earlier export" and not list(tmp_path.glob("out.*"))
    assert export.main([*words, "--newest"]) == export.main([*words, "--best"]) == 0


def test_python_gets_the_same_refusal(found, store, tmp_path, monkeypatch):
    write_scorecard(store, scorecard(found, "worse"))
    handle = object.__new__(PeerHandle)
    monkeypatch.setattr(PeerHandle, "is_running", False)
    for name, value in {"home": tmp_path / "home", "run_id": store.run_id, "_shows_progress": False}.items():
        monkeypatch.setattr(PeerHandle, name, value, raising=False)
    with pytest.raises(StateError, match='checkpoint="newest"'):
        handle.export(tmp_path / "out")
    assert not (tmp_path / "out").exists() and handle.export(tmp_path / "out", checkpoint="newest").is_dir()


@pytest.mark.parametrize(
    ("tokens", "loss", "verdict", "is_worse"),
    [
        (100_000, 3.0, None, True),
        (90_000, 3.0, None, True),
        (50_000, 3.0, None, False),
        (100_000, 2.01, None, False),
        (100_000, 3.0, "", True),
        (100_000, 3.0, "better", False),
    ],
)
def test_without_a_verdict_a_recent_validation_decides(found, store, tmp_path, tokens, loss, verdict, is_worse):
    validated(store, tokens, loss)
    if verdict is not None:
        write_scorecard(store, scorecard(found, verdict))
    assert bool(from_home(tmp_path / "home", say=print, which="auto").harm) == is_worse


@pytest.mark.parametrize(("share", "is_worse"), [(0.01, True), (0.5, False)])
def test_the_first_validation_of_stages_stands_for_the_original(found, store, tmp_path, share, is_worse):
    first = Validation(int(share * found.run.train.total_tokens), 2.0, targets=4000)
    for result in first, Validation(50_000, 2.5, targets=4000), Validation(100_000, 3.0, targets=4000):
        note_stage_validation(store, result)
    assert bool(from_home(tmp_path / "home", say=print, which="auto").harm) == is_worse


def degenerate(found, store, *, is_finished, right=0):
    """The loss has fallen, and nearly all answers repeat themselves."""
    if is_finished:
        score = ComparedScore(name="answers right", after=right, rows=40, verdict="better" if right else "")
        warnings = describe_degeneration({"repeat themselves": 1}, {"repeat themselves": 39}, 40)
        card = scorecard(found, "better").model_copy(update={"warnings": warnings, "scores": [score]})
        write_scorecard(store, card)
        return card
    first, newest = (
        Validation(tokens, loss, answers=40, defects={"repeat themselves": count}, rows={"reward": [reward] * 40})
        for tokens, loss, count, reward in ((0, 3.0, 1, 0), (90_000, 2.0, 39, right))
    )
    write_validations(store, ValidationRecord("", first, newest, newest, (first, newest)))


@pytest.mark.parametrize("is_finished", [True, False])
def test_degenerated_answers_are_not_recommended_and_replace_no_export(found, store, tmp_path, capsys, is_finished):
    words = [str(tmp_path / "out"), "--home", str(tmp_path / "home")]
    card = degenerate(found, store, is_finished=is_finished)
    assert [export.main(words), export.main(words), export.main([*words, "--newest"])] == [0, 1, 0]
    assert "39 of 40 repeat themselves" in " ".join(capsys.readouterr().err.split())
    ending = ending_of(found.run, Home.open(tmp_path / "home", exclusive=False), tokens=100_000, scorecard=card)
    assert list(ending.next_steps) == ["anyway"]
    degenerate(found, store, is_finished=is_finished, right=1)
    assert export.main(words) == 0, "a model with more right answers is of use"


def test_the_verdict_on_other_weights_does_not_count(found, store, tmp_path):
    write_scorecard(store, scorecard(dataclasses.replace(found, states=found.states[::-1]), "worse"))
    from_home(tmp_path / "home", say=print, which="auto").check_wanted()


def test_weights_that_the_owner_has_discarded_are_refused(found, store, tmp_path):
    tips = [Tip(version=0, digest=digest, tokens=0) for digest in found.run.initial_digests]
    save_amendment(store, next_amendment(Keypair(bytes(32)), found.run, None, rollback=tips))
    with pytest.raises(StateError, match="was discarded"):
        from_home(tmp_path / "home", say=print, which="auto").check_wanted()


@pytest.mark.parametrize("has_scorecard", [True, False])
def test_the_summary_suggests_no_use_of_a_worse_model(found, store, tmp_path, has_scorecard):
    validated(store, 100_000, 3.0)
    card = scorecard(found, "worse") if has_scorecard else None
    ending = ending_of(found.run, Home.open(tmp_path / "home", exclusive=False), tokens=100_000, scorecard=card)
    [command] = ending.next_steps.values()
    assert command.endswith("--newest") and any("The original model is better" in line for line in ending.summary)


@pytest.mark.parametrize("fails", [True, False])
def test_a_download_is_deleted_only_after_a_successful_export(tmp_path, monkeypatch, fails):
    at_exit = contextlib.ExitStack()
    monkeypatch.setattr(atexit, "register", at_exit.callback)
    with at_exit, contextlib.suppress(DiskFull), swarm_download.keeping_downloads():
        with swarm_download._download_folder("weights", 10**9, tmp_path) as folder:
            (folder / "fragment").write_text("hours of download")
        if fails:
            raise DiskFull("there is no room for the export")
    assert (folder / "fragment").exists() == fails


def test_the_card_of_an_adapter_counts_the_parameters_as_its_own(tmp_path):
    found = make_weights(tmp_path, **adapted(tmp_path / "base"))
    export.write(dataclasses.replace(found, base=str(tmp_path / "base")), tmp_path / "out", adapter=True)
    count = sum(tensor.numel() for tensor in found.parameters().values())
    assert f"LoRA adapters of {count:,} parameters for a model, trained" in (tmp_path / "out/README.md").read_text()
