"""Who measures the result of a run, and what the others are told."""

import asyncio
import concurrent.futures
import contextlib
import queue
from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarm.averaging.state.control import Changes
from swarm.checkpoint.scores.scorecard import read_scorecard
from swarm.checkpoint.scores.validation_record import read_validations
from swarm.config import AccessConfig, PeerConfig
from swarm.data.files.local_files import LocalFiles
from swarm.errors import PeerRefused
from swarm.evaluation import generation
from swarm.evaluation.online import shared_scorecard, stage_validator
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.score_exchange import ScoreExchange
from swarm.evaluation.online.shared_scorecard import SharedScorecard
from swarm.evaluation.online.time_budget import TimeBudget
from swarm.evaluation.online.validator import Validator
from swarm.events import Bus, Validation
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.network.wire.records import Tip
from swarm.peer.post_training import find_reward
from swarm.train.memory.memory_planner import planner_of
from swarm.ui.ending import ending_of
from swarm.ui.scorecard_text import OTHER_ROWS, verdict_line
from tests.features import tensors_of
from tests.unit.inference.support import adapted, make_home, make_weights, moved
from tests.unit.post_training.support import write_rows

TRAINER = SimpleNamespace(role="trainer", is_dormant=False)


@pytest.fixture(autouse=True)
def short_samples(monkeypatch):
    monkeypatch.setattr("swarm.evaluation.dataset.CONTINUATION_TOKENS", 2)
    monkeypatch.setattr(shared_scorecard, "LINGER_S", 0.0)


def make_peer(folder, weights, handlers, name, *, fragments=None, has_model=True):
    """As much of a `Participant` as is needed. `handlers`: the request handlers of the live peers."""

    async def call(peer_id, method, **_):
        return await handlers[peer_id](SimpleNamespace(peer_id=name), {}, b"")

    endpoint = SimpleNamespace(call=call, register_handler=lambda _, handler, rate: handlers.update({name: handler}))
    directory = SimpleNamespace(alive=lambda: dict.fromkeys(handlers.keys() - {name}, TRAINER))
    base = str(folder.parent / "base") if weights.run.model.lora else None
    run_folder = make_home(folder, weights, fragments=fragments)
    plan = planner_of(weights.run, on_gpu=False, main_bytes=10**10, gpu_bytes=0).plan_span((0, fragments or 2), "")
    return SimpleNamespace(
        run=weights.run,
        name=name,
        bus=Bus(),
        config=PeerConfig(device="cpu", threads=1),
        reward=None,
        trainer=None,
        averager=None,
        run_view=SimpleNamespace(
            states=lambda: weights.states, total_tokens=lambda: weights.run.train.total_tokens, changes=Changes
        ),
        home=SimpleNamespace(path=folder),
        plan=plan if has_model else None,
        collects=False,
        is_complete=lambda: True,
        tensors=tensors_of(weights.held) if has_model else lambda index: {},
        entry=SimpleNamespace(folder=run_folder, store=RunStore(run_folder), files=LocalFiles(), base_folder=base),
        network=SimpleNamespace(endpoint=endpoint, directory=directory, run=asyncio.run, peer_id=name),
        contributors=lambda: ({"a": 30, "b": 10}, {"a": "Ada", "b": "Bo"}),
    )


def finish(keeper, weights, owner="Ada"):
    keeper._owner = owner
    tips = [Tip(version=one.version, tokens=one.tokens, digest=one.digest) for one in weights.states]
    assert keeper.begin(tips)
    keeper.finish()
    assert not keeper.begin(tips), "it is tried once"
    return keeper.card


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("has_adapters", [False, True])
def test_the_scores_are_the_same_from_memory_from_disk_and_from_the_owner(tmp_path, has_adapters):
    weights, live = make_weights(tmp_path, **(adapted(tmp_path / "base") if has_adapters else {})), {}
    owner = make_peer(tmp_path / "ada", weights, live, "Ada")
    early = Evaluator(owner)
    early.measure(list(weights.held.states.values()), early.original, early.held_out.for_scorecard, 600)
    card = finish(SharedScorecard(owner), weights)
    (loss,) = card.scores
    assert loss.before != loss.after and len(card.samples) == 3 and read_scorecard(RunStore(owner.entry.folder)) == card

    told = finish(SharedScorecard(make_peer(tmp_path / "bo", weights, live, "Bo", fragments=1)), weights)
    assert told == card.model_copy(update={"samples": []}), "this run does not share its text"
    alone = finish(SharedScorecard(make_peer(tmp_path / "cy", weights, {}, "Cy", has_model=False)), weights)
    assert alone == card.model_copy(update={"measured_by": "Cy"})
    (tmp_path / "text.txt").write_text("Another text altogether. " * 500)
    own = finish(SharedScorecard(make_peer(tmp_path / "di", weights, live, "Di")), weights)
    assert own.measured_by == "Di" and own.scores != card.scores
    foreign = finish(SharedScorecard(make_peer(tmp_path / "ed", weights, live, "Ed", fragments=1)), weights)
    assert foreign.scores == card.scores and OTHER_ROWS in verdict_line(foreign)
    with Home.open(tmp_path / "ada") as home:
        ending = ending_of(weights.run, home, tokens=9, scorecard=card)
    assert ending.result == card.model_dump() and "Trained by Ada 75.0 %, Bo 25.0 %." in ending.summary


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "phase", "names"),
    [
        ("pairs", {"objective": "dpo"}, ["answers right", "pairs ranked right", "loss", "dpo loss"]),
        ("prompts", {"objective": "grpo", "reward": "exact", "max_answer_tokens": 2}, ["answers right"]),
    ],
)
def test_runs_with_preferences_and_rewards_are_measured_against_their_base(tmp_path, source, phase, names):
    answers = {"chosen": "yes", "rejected": "no"} if source == "pairs" else {"answer": "yes"}
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"Is {number} fine?", **answers} for number in range(30)])
    weights = make_weights(
        tmp_path,
        **adapted(tmp_path / "base"),
        data=None,
        phases=[phase],
        train={"sequence_length": 64},
        sources={"rows": {"format": source, "files": [str(rows)], "held_out_percent": 20}},
    )
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada")
    peer.reward = find_reward(weights.run, None)
    card = finish(SharedScorecard(peer), weights)
    assert [score.name for score in card.scores] == names and None not in [score.before for score in card.scores]
    assert {sample.expected for sample in card.samples} == {"yes"}

    with Validator(peer) as validator:
        validator.finish()
    first, newest = read_validations(RunStore(peer.entry.folder)).curve
    assert newest.verdict == card.verdict and newest.questions == card.scores[0].rows
    if source == "pairs":
        assert (first.loss, first.right) == (0.6931, 0) and newest.loss == pytest.approx(
            card.scores[-1].after, abs=2e-4
        )
    else:
        assert newest.reward == card.scores[0].after and newest.loss > 0 and "reward" in newest.samples[0]


@pytest.mark.nightly
def test_the_scorecard_reuses_the_validations_answers_for_the_same_weights_only(tmp_path, monkeypatch):
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"Is {n} fine?", "completion": " yes"} for n in range(30)])
    sources = {"rows": {"format": "chat", "files": [str(rows)], "held_out_percent": 20}}
    weights = make_weights(
        tmp_path, **adapted(tmp_path / "base"), data=None, train={"sequence_length": 64}, sources=sources
    )
    peer, asked, generate = make_peer(tmp_path / "ada", weights, {}, "Ada"), [], generation._decode
    evaluator = Evaluator(peer)
    with Validator(peer, evaluator) as validator:
        validator.finish()
    monkeypatch.setattr(generation, "_decode", lambda *args: asked.append(args) or generate(*args))

    def measure(evaluator, states):
        asked.clear()
        evaluator.measure_result(states)
        return evaluator.scorecard(states), len(asked)

    card, generated = measure(evaluator, weights.states)
    rows = card.scores[0].rows
    assert generated == 0 and rows > 0
    assert measure(Evaluator(make_peer(tmp_path / "bo", weights, {}, "Bo")), weights.states) == (card, 2 * rows)
    assert measure(evaluator, [moved(state, tokens=9) for state in weights.states])[1] == rows


def test_a_peer_that_cannot_measure_says_why_and_names_the_contributors(tmp_path):
    weights, said = make_weights(tmp_path), []
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada", fragments=1)
    peer.bus.listen(said.append)
    card = finish(SharedScorecard(peer), weights)
    assert not card.scores and len(card.contributors) == 2 and "only a part" in said[-1].text


def test_a_run_in_stages_is_measured_at_its_milestones_and_warned_of_overfitting(tmp_path, monkeypatch):
    monkeypatch.setattr(stage_validator, "POLL_S", 0.001)
    monkeypatch.setattr(stage_validator, "RETRY_S", 0.001)
    peer, events = make_peer(tmp_path / "ada", make_weights(tmp_path), {}, "Ada"), queue.Queue()
    losses, now = [None, 5.0, 2.0, 3.0, 3.5, 1.0], SimpleNamespace(step=0)

    def submit(_):
        future = concurrent.futures.Future()
        if now.step:
            future.set_result(losses[now.step])
        else:  # a stage is missing at first
            now.step = 1
            future.set_exception(PeerRefused("no peer holds fragment 1"))
        return future

    def on_event(event):
        events.put(event)
        now.step += isinstance(event, Validation) and now.step < len(losses) - 1

    peer.bus.listen(on_event)
    peer.alive_statuses = {
        name: SimpleNamespace(serving=(0, end), health=None) for name, end in [("Ada", 1), ("Bo", 2)]
    }
    peer.network.submit, peer.swarm_tokens = submit, lambda: 10_000 * max(1, now.step)
    trainer = SimpleNamespace(tokens=0, measure_loss=lambda row: None)
    with contextlib.closing(stage_validator.StageValidator(peer, trainer, TimeBudget(peer))) as validator:
        validator.start()
        seen = [events.get(timeout=60) for _ in range(7)]
    assert [one.loss if isinstance(one, Validation) else one.is_over for one in seen] == [5, 2, 3, 3.5, False, 1, True]
    assert "at 20k tokens (loss 2.000, now 3.500)" in seen[4].text


@pytest.mark.parametrize("join", ["open", "invite"])
def test_the_owner_accepts_scores_only_in_a_private_run(tmp_path, join):
    owner, handlers = "12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN", []
    peer = make_peer(tmp_path / "ada", make_weights(tmp_path), {}, owner)
    peer.run = replace(peer.run, access=AccessConfig(owner=owner, join=join))
    peer.network.submit = lambda coroutine: coroutine.close()
    peer.network.endpoint.register_handler = lambda method, *_, **__: handlers.append(method)
    entry = SimpleNamespace(
        run=peer.run, folder=peer.entry.folder, store=RunStore(peer.entry.folder), files=peer.entry.files
    )
    ScoreExchange(entry, peer.network, peer.bus).start("Ada", reads_text=True)
    assert handlers == (["scores"] if join == "invite" else [])


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "is_quoted"), [("gsk_", False), ("key_", True)])
def test_the_validation_of_a_stored_run_quotes_no_row_with_an_access_token(tmp_path, prefix, is_quoted):
    rows = [{"question": f"{number} {prefix}{'aB3d' * 13}", "answer": "no"} for number in range(20)]
    source = {"format": "chat", "files": [str(write_rows(tmp_path / "rows.jsonl", rows))], "held_out_percent": 30}
    sources = {"rows": source | {"ignored_marks": ["more_tokens"]}}
    weights = make_weights(tmp_path, data=None, sources=sources, train={"sequence_length": 128})
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada")
    with Validator(peer) as validator:
        validator.finish()
    newest = read_validations(RunStore(peer.entry.folder)).newest
    assert newest.questions and bool(newest.samples) == is_quoted
