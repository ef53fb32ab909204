"""The loss on general text: when it is measured, where it is reported, and when it causes a warning."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from swarm.checkpoint.scores.validation_record import read_stage_validations, read_validations
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.forgetting import GENERAL_TEXT, general_examples
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.stage_validator import StageValidator
from swarm.evaluation.online.stored_model import StoredModelScorer
from swarm.evaluation.online.time_budget import TimeBudget
from swarm.events import FORGETTING_TOPIC, Warning
from swarm.home.run_store import RunStore
from swarm.ui.scorecard_text import scorecard_markdown
from tests.unit.evaluation.test_shared_scorecard import make_peer
from tests.unit.evaluation.test_validator import Peer, no_samples  # noqa: F401
from tests.unit.inference.support import adapted, make_weights


@pytest.fixture
def weights(tmp_path):
    byte_tokenizer().save_pretrained(tmp_path / "tokenizer")
    return make_weights(tmp_path, tokenizer=str(tmp_path / "tokenizer"))


@pytest.mark.slow
@pytest.mark.usefixtures("no_samples")
def test_first_validation_that_shows_forgetting_warns_until_the_model_recovers(tmp_path, weights, monkeypatch):
    monkeypatch.setattr("swarm.evaluation.online.validator.BACKLOG_S", math.inf)
    peer = Peer(tmp_path, weights)
    results = peer.train((10_000, 0.01), (20_000, 1.0), (30_000, 2.0), (100_000, 0.0))
    ids = torch.tensor([list(GENERAL_TEXT.encode()[:32])])
    assert results[0].general_loss == pytest.approx(weights.load().model(ids, labels=ids).loss.item(), abs=1e-3)
    warning, recovery = [
        event for event in peer.events if isinstance(event, Warning) and event.topic == FORGETTING_TOPIC
    ]
    assert f"to {results[2].general_loss:.2f}" in warning.text and recovery.is_over
    assert not results[0].left_out and not results[0].source_losses
    record = read_validations(RunStore(tmp_path))
    assert list(record.curve) == results


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("noise", "warns"), [(0.001, False), (1.0, True)])
def test_scorecard_has_the_general_loss(tmp_path, weights, noise, warns):
    peer = Peer(tmp_path, weights)
    peer.commit(100_000, noise)
    evaluator = Evaluator(peer)
    evaluator.measure_result(peer.averager.states())
    card = scorecard_markdown(evaluator.scorecard(peer.averager.states()))
    assert "| general loss |" in card and ("is forgetting" in card) == warns


@pytest.mark.slow
def test_owner_of_stages_measures_it_fragment_by_fragment(tmp_path, monkeypatch):
    base = str(tmp_path / "base")
    weights = make_weights(tmp_path, **adapted(tmp_path / "base"), tokenizer=base)
    monkeypatch.setattr(StoredModelScorer, "fits", lambda *_: False)
    peer = Peer(tmp_path, weights)
    peer.plan = None
    peer.entry.base_folder = base
    evaluator = Evaluator(peer)
    evaluator.measure_result(weights.states)
    score = evaluator.scorecard(weights.states).general_loss
    assert score.before == pytest.approx(math.log(300), abs=0.2) and score.after != score.before


def test_new_model_has_nothing_to_forget(weights):
    run = replace(weights.run, model=replace(weights.run.model, from_scratch=True))
    assert not general_examples(run, byte_tokenizer())


def test_run_in_stages_warns_too(tmp_path, weights):
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada")
    events = []
    peer.bus.listen(events.append)
    peer.swarm_tokens = lambda: 10_000
    validator = StageValidator(peer, SimpleNamespace(tokens=0), TimeBudget(peer))
    for loss in (3.0, 4.0):
        validator._loss = lambda row, _, loss=loss: loss if bytes(row.tokens[0, :4]) == b"Most" else 1.0
        validator._measure()
    assert [(one.loss, one.general_loss) for one in events[:2]] == [(1.0, 3.0), (1.0, 4.0)]
    assert events[2].topic == FORGETTING_TOPIC


def test_a_measurement_in_stages_that_a_rollback_interrupts_is_not_reported(tmp_path, weights):
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada")
    events = []
    peer.bus.listen(events.append)
    peer.swarm_tokens = lambda: 10_000
    validator = StageValidator(peer, SimpleNamespace(tokens=0), TimeBudget(peer))

    def loss(row, between):
        peer.run_view.changes = lambda: SimpleNamespace(rollback_number=1)
        return 3.0

    validator._loss = loss
    validator._measure()
    assert not events
    validator._measure()
    assert [one.loss for one in events] == [3.0]


def test_stages_keep_their_baseline_through_a_restart(tmp_path, weights):
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada")
    for tokens, loss in (100, 2.0), (10_000, 3.0):
        peer.swarm_tokens = lambda tokens=tokens: tokens
        validator = StageValidator(peer, SimpleNamespace(tokens=0), TimeBudget(peer))
        validator._loss = lambda row, _, loss=loss: loss
        validator._measure()
    record = read_stage_validations(peer.entry.store)
    assert (record.first.loss, record.newest.loss) == (2.0, 3.0)
