"""What a reducer makes of its contributors, from commit to commit, and what people hear of it."""

import logging
from dataclasses import replace

import pytest
import torch

from swarm.averaging.reduce.trust import Trust
from swarm.averaging.state.policy import MAX_MEMBERS
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig
from swarm.events import Bus, Event, Warning
from swarm.network.wire.keys import Keypair

N = 2048


def contributions(*names: str) -> dict[str, torch.Tensor]:
    common = torch.randn(N, generator=torch.Generator().manual_seed(0))
    return {
        name: common + torch.randn(N, generator=torch.Generator().manual_seed(1 + number))
        for number, name in enumerate(names)
    }


RUN = RunConfig(name="test", model=ModelConfig(config={"model_type": "gptj"}), data=DataConfig(stdlib=True))


def trust(heard: list[Event] | None = None, **averaging: object) -> Trust:
    events = [] if heard is None else heard
    return Trust(replace(RUN, averaging=AveragingConfig(**averaging)), fragment=2, bus=Bus(events.append))


def judged(reducer: Trust, values: dict[str, torch.Tensor], *, version: int = 2) -> dict[str, float]:
    verdict = reducer.judge(values, dict.fromkeys(values, 100), {})
    reducer.say(verdict, version=version)
    return verdict.kept


def test_commits_are_the_past_that_supports_a_claim() -> None:
    reducer = trust()
    members = ["a", "b", "c"]
    for version in range(1, 5):
        reducer.record(dict.fromkeys(members, 100), version=version)
    claims = {members[0]: 100, members[1]: 100, members[2]: 5000}
    assert reducer.believed(claims, version=5)[members[2]] == 200
    assert reducer.believed({**claims, "stranger": 5000}, version=5)["stranger"] <= 2550, "the median, though too high"


@pytest.mark.parametrize("averaging", [{"robust": False}, {"mode": "sync", "bits": 32}])
def test_runs_that_want_an_exact_mean_believe_every_claim(
    averaging: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    heard: list[Event] = []
    reducer = trust(heard, **averaging)
    reducer.record(dict.fromkeys("abc", 100), version=4)
    claims = {"a": 1, "b": 1, "c": 5000, "d": 1}
    assert reducer.believed(claims, version=5) == claims
    values = contributions("a", "b", "c", "d")
    values["a"] = -values["a"]
    assert judged(reducer, values) == dict.fromkeys(values, 1.0)
    assert judged(reducer, contributions("a", "b")) == {"a": 1.0, "b": 1.0}
    assert not heard and not caplog.records


def test_oversized_contributor_is_reported_once() -> None:
    heard: list[Event] = []
    reducer = trust(heard)
    values = contributions("12D3KooWamber", "b", "c", "d")
    values["12D3KooWamber"] *= -1000
    for _ in range(3):
        assert judged(reducer, values)["12D3KooWamber"] == 0
    [warning] = heard
    assert isinstance(warning, Warning)
    assert "Wamber" in warning.text and "fragment 2" in warning.text and "its loss" in warning.text
    values["b"] *= 1e12
    judged(reducer, values)
    assert len(heard) == 2, "another one is news"


def test_oversized_first_contribution_is_not_reported() -> None:
    heard: list[Event] = []
    reducer, values = trust(heard), contributions("a", "b", "c", "d")
    values["a"] *= 100
    judged(reducer, values, version=1)
    assert not heard
    judged(reducer, values)
    assert len(heard) == 1


def test_an_exact_run_names_who_is_left_out_too() -> None:
    heard: list[Event] = []
    values = contributions("a", "b", "c")
    values["c"] *= 1e6
    assert judged(trust(heard, mode="sync", bits=32), values)["c"] == 0
    assert len(heard) == 1


def test_opposing_contributor_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    heard: list[Event] = []
    reducer = trust(heard)
    values = contributions("amber-heron", "b", "c", "d")
    values["amber-heron"] *= -1
    for _ in range(3):
        assert judged(reducer, values)["amber-heron"] == 0
    assert [record.getMessage() for record in caplog.records] == [
        "fragment 2: only 0 % of what -heron contributes counts: it differs from the others' work"
    ]
    assert not heard


@pytest.mark.parametrize(("names", "said"), [("a", 0), ("ab", 1), ("abc", 1), ("abcd", 0)])
def test_too_few_contributors_are_logged_once(names: str, said: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    reducer = trust()
    for _ in range(3):
        assert min(judged(reducer, contributions(*names)).values()) > 0.9
    assert len(caplog.records) == said
    assert all(f"{ {2: 'two', 3: 'three'}[len(names)] } contributors" in r.getMessage() for r in caplog.records)


def test_warnings_about_contributors_are_bounded() -> None:
    heard: list[Event] = []
    reducer = trust(heard)
    for number in range(5 * MAX_MEMBERS):
        values = contributions(f"liar-{number}", "b", "c")
        values[f"liar-{number}"] *= 1e6
        judged(reducer, values)
    assert len(heard) <= 4 * MAX_MEMBERS + 1


@pytest.mark.parametrize(("plausible_below", "kept"), [(0.0, 0.0), (1.0, 0.0), (10.0, 1.0)])
def test_a_member_who_still_learns_counts_beside_others_who_have_converged(plausible_below, kept):
    values = {name: one * (1 if name == "c" else 1e-4) for name, one in contributions("a", "b", "c").items()}
    access = AccessConfig(Keypair(bytes(32)).peer_id, "invite")
    reducer = Trust(replace(RUN, averaging=AveragingConfig(adaptive=True), access=access), fragment=0, bus=Bus(print))
    assert reducer.judge(values, dict.fromkeys(values, 100), {}, plausible_below=plausible_below).kept["c"] == kept


@pytest.mark.parametrize("scale", [0.0, 1e6, 1e20], ids=["empty", "faulty", "overflowing"])
def test_a_useless_contribution_changes_no_verdict_on_a_member_who_still_learns(scale):
    scales = {"a": 1e-4, "b": 1e-4, "c": 1, "d": scale}
    values = {name: one * scales[name] for name, one in contributions(*scales).items()}
    access = AccessConfig(Keypair(bytes(32)).peer_id, "invite")
    reducer = Trust(replace(RUN, averaging=AveragingConfig(adaptive=True), access=access), fragment=0, bus=Bus(print))
    kept = reducer.judge(values, dict.fromkeys(values, 100), {}, empty_below=1e-8, plausible_below=10.0).kept
    assert kept["a"] == kept["b"] == kept["c"] == 1 and not (scale and kept["d"])


@pytest.mark.parametrize("join", ["open", "invite"])
@pytest.mark.parametrize("plausible_below", [0.0, 10.0])
@pytest.mark.parametrize("scales", [(1e-4, 1e-4, 1), (1e-4, 1, 1), (1e-4, 1), (1, 1, 1e4), (1, 1, -1)])
@pytest.mark.parametrize("empty", ["y", "yz"])
def test_empty_contributions_change_no_verdict_on_another_peer(join, plausible_below, scales, empty):
    values = {name: scale * one for scale, (name, one) in zip(scales, contributions(*"abc").items(), strict=False)}
    access = AccessConfig(Keypair(bytes(32)).peer_id, join)
    reducer = Trust(replace(RUN, averaging=AveragingConfig(adaptive=True), access=access), fragment=0, bus=Bus(print))

    def kept(found):
        verdict = reducer.judge(found, dict.fromkeys(found, 100), {}, plausible_below=plausible_below)
        return {name: verdict.kept[name] for name in values}

    assert kept(values | dict.fromkeys(empty, torch.zeros(N))) == kept(values)
