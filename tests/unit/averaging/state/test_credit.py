"""Who has trained how much: sums of commits, of a bounded length, which no single peer can change."""

import dataclasses
import json
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import torch

from swarm.averaging.state import contributor_history, credit, outer_step
from swarm.averaging.state.contributor_history import HistoryEntry
from swarm.averaging.state.credit import MAX_LISTED, OTHERS
from swarm.averaging.state.global_state import initial_state
from swarm.config import RunConfig
from swarm.errors import BadMessage
from swarm.network.wire.keys import Keypair

ADA, BOB, EVE = (Keypair(bytes([i]) * 32).peer_id for i in range(1, 4))


@pytest.mark.parametrize("mode", ["local", "sync"])
def test_each_commit_adds_its_contributions_and_the_digest_does_not_depend_on_them(
    make_run: Callable[..., RunConfig], mode: str
) -> None:
    run = make_run({"total_tokens": 10**9}, mode=mode, bits=32)
    states = [initial_state(0, torch.zeros(600), outer_step.num_buffers(run))]
    for contributions in ({ADA: 100}, {ADA: 50, BOB: 500}, *[{BOB: 1}] * contributor_history.KEPT_VERSIONS, {ADA: 7}):
        states.append(
            outer_step.advance(run, states[-1], contributions, torch.ones(600), SimpleNamespace(decay_mask=lambda: 0))
        )
    assert [dict(state.credit) for state in states[:3]] == [{}, {ADA: 100}, {BOB: 500, ADA: 150}]
    assert states[-1].credit == {BOB: 516, ADA: 157}, "also of one that the contributor history has forgotten"
    assert dataclasses.replace(states[-1], credit={}).digest == states[-1].digest


def test_a_state_without_a_table_begins_with_what_its_contributor_history_knows() -> None:
    history = (HistoryEntry(ADA, 9, 10, 300), HistoryEntry(BOB, 8, 10, 40))
    assert credit.agreed_credit([], history, 1000) == {ADA: 300, BOB: 40, OTHERS: 660}
    after = credit.with_commit(
        {ADA: 300, BOB: 40, OTHERS: 660}, {EVE: 5}, (*history, HistoryEntry(EVE, 10, 5, 5)), 1005
    )
    assert after == {ADA: 300, BOB: 40, EVE: 5, OTHERS: 660}


def test_the_smallest_fall_out_and_come_back_once_they_have_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credit, "MAX_CREDITED", MAX_LISTED)
    crowd = {Keypair(i.to_bytes(32, "big")).peer_id: 1000 + i for i in range(1, MAX_LISTED + 1)}
    total = sum(crowd.values())
    full = credit.with_commit(crowd, {ADA: 600}, (HistoryEntry(ADA, 1, 600, 600),), total + 600)
    assert full == {**crowd, OTHERS: 600}
    again = credit.with_commit(full, {ADA: 600}, (HistoryEntry(ADA, 2, 600, 1200),), total + 1200)
    assert again[ADA] == 1200 and len(again) == MAX_LISTED + 1
    assert again[OTHERS] == 1001 and sum(again.values()) == total + 1200


@pytest.mark.slow
def test_40_000_peers_keep_their_credit_on_two_pages() -> None:
    crowd = {f"{'z' * 46}{number + 100_000}".replace("0", "a"): 1 + number for number in range(40_000)}
    total = sum(crowd.values()) + 7
    table = credit.with_commit(crowd, {}, (), total)
    assert table == {**crowd, OTHERS: 7}
    page, rest = credit.split_credit(table)
    assert len(credit.parse_credit(page)) == MAX_LISTED + 1 and sum(page.values()) == total
    assert credit.parse_credit(page, rest) == table
    for wrong in ({ADA: total}, {next(iter(page)): 1}, {OTHERS: 1}, []):
        with pytest.raises(BadMessage):
            credit.parse_credit(page, json.dumps(wrong).encode())


def test_one_of_several_peers_cannot_give_or_take_credit() -> None:
    true = {ADA: 600, BOB: 400}
    for lie in ({EVE: 1000}, {ADA: 1, BOB: 999}, {ADA: 10**9}, {}):
        assert credit.agreed_credit([lie, true, true], (), 1000) == true
        assert credit.agreed_credit([lie, true], (), 1000).get(EVE, 0) == 0
    assert credit.agreed_credit([true], (), 1000) == true, "there is no other to ask"
    assert credit.agreed_credit([{EVE: 999}], (), 1000) == {OTHERS: 1000}, "it does not even add up"


def test_credit_of_the_whole_model_is_the_mean_over_its_fragments() -> None:
    assert credit.mean_credit([{ADA: 100, OTHERS: 10}, {BOB: 300}]) == {BOB: 150, ADA: 50, OTHERS: 5}
    assert credit.mean_credit([]) == {}


@pytest.mark.parametrize(
    "document",
    [
        None,
        [],
        {"x": 1},
        {ADA: 0},
        {ADA: -1},
        {ADA: 1.0},
        {ADA: True},
        {ADA: 10**16},
        {ADA: "1"},
        {"0" * 52: 1},
        {f"{'a' * 40}{i:03d}".replace("0", "z"): 1 for i in range(MAX_LISTED + 200)},
    ],
)
def test_other_peers_tables_are_checked(document: object) -> None:
    with pytest.raises(BadMessage):
        credit.parse_credit(document)


def test_the_largest_table_fits_into_a_header() -> None:
    longest = {f"{'z' * 77}{i + 111}".replace("0", "a"): 10**15 for i in range(MAX_LISTED)} | {OTHERS: 10**15}
    assert len(credit.parse_credit(longest)) == MAX_LISTED + 1
    assert len(json.dumps(longest, separators=(",", ":"))) < 41_000
