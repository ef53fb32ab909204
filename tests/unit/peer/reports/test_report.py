"""What a peer says of itself while it lives."""

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from swarm.averaging.methods.fine_tune import FULL_LIMITS
from swarm.config import AveragingConfig, ModelConfig, TrainConfig
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Status, Tip
from swarm.peer.reports import report
from swarm.train.meter import TrainingMeter

TIP = Tip(version=2, digest="a" * 64, tokens=7)


def holding(*fragments: int, loss: float | None = None, tokens_per_s: float = 0.0) -> Status:
    tips = [TIP if index in fragments else None for index in range(4)]
    return Status(
        run_id="run-" + "0" * 12,
        name="x",
        role="trainer",
        tips=tips,
        pending=[0] * 4,
        loss=loss,
        tokens_per_s=tokens_per_s,
    )


class Trainer(TrainingMeter):
    tokens = 300
    loss: float | None = 2.0
    tokens_per_s = 50.0


class Links:
    bytes_sent, bytes_received = 11, 22
    answered_bytes = Counter(chunk=4, manifest=3, result=2)


def told(trainer: Any, *others: Status, data_parallel: Any = None, **more: Any) -> Any:
    network = SimpleNamespace(endpoint=Links())
    node: Any = SimpleNamespace(trainer=trainer, schedule=None, run_view=None, network=network, swarm_tokens=lambda: 9)
    return report.progress_event(node, others, data_parallel, **more)


def test_progress_is_of_this_peer_and_the_speed_of_all() -> None:
    event = told(Trainer(), holding(0, loss=4.0, tokens_per_s=25.0), holding(1))
    assert (event.loss, event.tokens, event.swarm_tokens, event.peers) == (2.0, 300, 9, 3)
    assert event.tokens_per_s == 75.0 and (event.bytes_sent, event.bytes_received) == (11, 22)


def test_a_later_stage_goes_on_reporting_when_the_first_has_left() -> None:
    event = told(None, last_loss=3.0)
    assert (event.loss, event.peers, event.names, event.tokens_per_s) == (3.0, 1, [], 0.0)


def test_later_stage_shows_the_loss_of_the_others() -> None:
    silent = Trainer()
    silent.loss = None
    assert told(silent, holding(0, loss=4.0), holding(0, loss=3.0), holding(1)).loss == 3.5
    assert told(silent, holding(1)) is None and told(None) is None, "nobody knows a loss yet"


@pytest.mark.parametrize(
    ("held", "others", "missing"),
    [
        ([0, 1], [], [2, 3]),
        ([0, 1], [(2, 3)], []),
        ([], [(0,), (3,)], [1, 2]),
        ([0, 1, 2, 3], [], []),
        ([1], [(0, 1), (2,)], [3]),
    ],
)
def test_gaps_are_what_nobody_holds(held: list[int], others: list[tuple[int, ...]], missing: list[int]) -> None:
    statuses = {str(number): holding(*stage) for number, stage in enumerate(others)}
    assert report.missing_fragments(4, held, statuses) == missing


def test_a_gap_is_named_with_what_to_do() -> None:
    warning = report.missing_fragments_warning([1, 2], [(0, 2), (2, 4), (4, 6)]).text
    assert "no peer holds layers 3-6" in warning and "--fragments 1:3" in warning
    assert "every layer" in report.missing_fragments_warning([], []).text


def test_names_that_were_given_are_told_once() -> None:
    made_up = friendly_name("12D3KooWmadeup")
    peers = [
        ("12D3KooWmadeup", trained(made_up)),
        ("12D3KooWa", trained("Grace")),
        ("12D3KooWb", trained("Ada")),
        ("12D3KooWc", trained("Idle", tokens=0)),
        ("12D3KooWd", trained("Relay", role="rendezvous")),
        ("12D3KooWe", trained("")),
        ("12D3KooWf", trained("Ada")),
    ]
    assert report.new_names(peers, []) == ["Ada", "Grace"]
    assert report.new_names(peers, ["Ada"]) == ["Grace"] and report.new_names(peers, ["Ada", "Grace"]) == []
    assert report.new_names([("12D3KooWx", trained(made_up))], []) == [made_up], "somebody else's words are a choice"


def test_reported_names_are_bounded() -> None:
    peers = [(f"12D3KooW{number}", trained(f"n{number:05d}")) for number in range(report.MAX_NAMES + 50)]
    first = report.new_names(peers, [])
    assert len(first) == report.MAX_NAMES and report.new_names(peers, first) == []


def trained(name: str, *, tokens: int = 5, role: str = "trainer") -> Status:
    return Status(run_id="run-" + "0" * 12, name=name, role=role, tokens=tokens)


def test_downloads_of_newcomers_are_counted_apart() -> None:
    assert told(Trainer()).download_bytes_sent == 7


def test_data_parallelism_would_have_sent_gradients_at_each_step() -> None:
    ring = report.DataParallelTraffic(num_values=1000, tokens_per_step=100)
    assert ring.bytes_by(500, peers=1) == 0, "alone"
    assert ring.bytes_by(600, peers=2) == 2 * 2 * 1000 / 2
    assert ring.bytes_by(600, peers=2) == 2000, "nothing trained"
    assert ring.bytes_by(800, peers=4) == 2000 + 2 * 2 * 2 * 1000 * 3 / 4
    assert told(Trainer()).data_parallel_bytes == 0
    event = told(Trainer(), holding(0), data_parallel=report.DataParallelTraffic(num_values=1000, tokens_per_step=100))
    assert event is not None and event.data_parallel_bytes == 3 * 2000


def run_of(total, **averaging):
    train = TrainConfig(total_tokens=total, batch_sequences=1, sequence_length=8)
    return SimpleNamespace(averaging=AveragingConfig(**averaging), train=train, phases=[], model=ModelConfig())


def test_the_outlook_of_an_adaptive_run_is_in_progress_not_in_tokens() -> None:
    tip = Tip(version=1, tokens=1000, digest="a" * 64)
    statuses = [Status(run_id="run-" + "0" * 12, name="", role="trainer", tips=[tip], pending=[100], tokens_per_s=10)]
    now = report.Progress(tokens=0, swarm_tokens=1000, loss=1.0, tokens_per_s=80.0, peers=8)
    found = report.with_outlook(
        now, 8 * statuses, run_of(900_000, adaptive=True, tokens_per_round=1000), is_stuck=False
    )
    gain = FULL_LIMITS.speed_up(8)
    assert found.trained_tokens == 1000 + round(100 * gain) < 1800 and found.tokens_per_s == 80
    assert found.seconds_left == round((900_000 - found.trained_tokens) / (10 * gain), 1)


def test_tokens_that_wait_for_a_round_count_towards_the_end() -> None:
    tip = Tip(version=1, tokens=1000, digest="a" * 64)
    statuses = [
        Status(run_id="run-" + "0" * 12, name="", role="trainer", tips=tips, pending=pending, tokens_per_s=50 / 3)
        for tips, pending in [([tip, tip], [300, 300]), ([None, tip], [0, 200]), ([tip, None], [200, 0])]
    ]
    now = report.Progress(tokens=0, swarm_tokens=1000, loss=1.0, tokens_per_s=50.0, peers=3)
    going, stuck = (report.with_outlook(now, statuses, run_of(2000), is_stuck=one) for one in (False, True))
    assert (going.trained_tokens, going.seconds_left, stuck.tokens_per_s, stuck.seconds_left) == (1500, 10, 0, None)


def test_the_claims_of_a_stranger_change_neither_progress_nor_the_time_left():
    honest = holding(0, 1, 2, 3, tokens_per_s=5.0)
    claims = {"tips": [Tip(version=99, digest="b" * 64, tokens=10**9)] * 4, "pending": [10**9] * 4}
    stranger = honest.model_copy(update={**claims, "tokens_per_s": 1e9})
    run = SimpleNamespace(fragments=4, trusts=lambda peer_id: False)
    states = [SimpleNamespace(fragment=index, credit={"ada": 7}) for index in range(4)]
    believed = report.believed_statuses(run, states, {"ada": honest, "stranger": stranger})
    now = report.Progress(tokens=0, swarm_tokens=7, loss=1.0, tokens_per_s=1e9, peers=3)
    found = report.with_outlook(now, [honest, *believed], run_of(107), is_stuck=False)
    assert (found.trained_tokens, found.seconds_left) == (7, 10)


def test_status_names_the_peer_that_loads_the_missing_layers() -> None:
    loading, blocks = [holding().model_copy(update={"name": "ada", "target": [1, 3]})], [(0, 2), (2, 4), (4, 6)]
    assert report.loading_activity(loading, [2], blocks).text == "for ada to load layers 5-6"
    assert report.loading_activity(loading, [0, 2], blocks) is None


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"dropping": [0]}, "for x to hand over layers 1-2, and then to load layers 5-6"),
        ({"cannot_load": True}, None),
        ({"leaving": True}, None),
    ],
)
def test_status_does_not_say_that_a_peer_loads_while_it_does_not(fields, text):
    mover = holding(0).model_copy(update={"target": [2, 3], **fields})
    activity = report.loading_activity([mover], [2], [(0, 2), (2, 4), (4, 6)])
    assert (activity and activity.text) == text


def test_status_names_the_new_first_stage_until_it_has_opened_the_text():
    mover = holding(0, 1).model_copy(update={"serving": [1, 2], "target": [0, 2]})
    first = holding(0).model_copy(update={"serving": [0, 1]})
    assert report.opening_activity([mover]).text == "for x to open the text"
    assert report.opening_activity([mover, first]) is None
    assert report.opening_activity([mover.model_copy(update={"duty": "surplus"})]) is None


@pytest.mark.parametrize("is_computing, state", [(True, "training"), (False, "waiting")])
def test_a_long_step_is_not_reported_as_waiting(is_computing, state):
    trainer = Trainer()
    trainer.tokens_per_s = 0.0
    trainer.is_computing = is_computing
    peer = SimpleNamespace(trainer=trainer, averager=None)
    assert report.ProgressReporter()._activity_of(peer, holding(0), is_idle=False).state == state


@pytest.mark.parametrize(
    ("missing", "chosen", "advice"),
    [
        ([4, 5, 6, 7], (2, 4), "restart this peer with --fragments 2:8, or all"),
        ([4, 5, 6, 7], (0, 2), "restart all peers with --fragments auto"),
        ([0, 1, 4, 7], (2, 4), "restart this peer with --fragments 0:5, or all"),
    ],
)
def test_a_peer_with_a_fixed_range_is_told_how_to_cover_missing_layers(missing, chosen, advice):
    blocks = [(layer, layer + 2) for layer in range(0, 16, 2)]
    text = report.missing_fragments_warning(missing, blocks, chosen).text
    assert "has 8 fragments" in text and advice in text
    assert "restart" not in report.missing_fragments_warning(missing, blocks).text
