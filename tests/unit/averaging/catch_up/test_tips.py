"""Which tip to believe: who is asked, whose word counts, and that the silent and the liars know nothing."""

import asyncio
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.averaging.catch_up.tips import (
    ASK_S,
    MAX_TIP_QUERIES,
    AttestedTip,
    SwarmTokenCounter,
    attested_tokens,
    choose_tip,
    peers_with_tip,
    rank_tips,
)
from swarm.errors import PeerGone, PeerRefused
from swarm.network.wire.records import MAX_TOKENS, Status, Tip

TIP = Tip(version=3, digest="a" * 64, tokens=700)


class Others:
    """An endpoint; `answers`: what each peer says, or raises."""

    def __init__(self, answers: dict[str, Any], *, keep: bool) -> None:
        self.answers, self.keep, self.asked = answers, keep, list[str]()

    async def call(
        self, peer_id: str, method: str, header: dict[str, Any], *, deadline_s: float
    ) -> tuple[dict[str, Any], bytes]:
        assert method == "knows" and deadline_s == ASK_S
        assert header == {"fragment": 2, "version": 3, "digest": "a" * 64, "keep": self.keep}
        self.asked.append(peer_id)
        answer = self.answers[peer_id]
        if isinstance(answer, Exception):
            raise answer
        return answer, b""


def ask(answers: dict[str, Any], *, keep: bool = False) -> tuple[list[str], list[str]]:
    others = Others(answers, keep=keep)
    found = asyncio.run(
        peers_with_tip(others, answers, fragment=2, tip=TIP, keep=keep)  # type: ignore[arg-type]
    )
    return found, others.asked


def test_only_an_explicit_true_confirms_a_tip() -> None:
    found, asked = ask(
        {
            "yes": {"known": True},
            "no": {"known": False},
            "gone": PeerGone("no answer"),
            "joins": PeerRefused("joining"),
            "mumbles": {},
            "nearly": {"known": 1},
            "text": {"known": "True"},
            "too": {"known": True},
        }
    )
    assert found == ["yes", "too"] and len(asked) == 8


def test_number_of_queried_peers_is_bounded() -> None:
    found, asked = ask({f"{number}": {"known": True} for number in range(3 * MAX_TIP_QUERIES)})
    assert found == asked == [f"{number}" for number in range(MAX_TIP_QUERIES)]


def test_request_announces_a_download() -> None:
    assert ask({"yes": {"known": True}}, keep=True) == (["yes"], ["yes"])


def test_empty_peer_list_confirms_nothing() -> None:
    assert ask({}) == ([], [])


OTHER = Tip(version=2, digest="b" * 64, tokens=600)


def choose(holders: dict[str, Tip | None], answers: dict[str, Any]) -> AttestedTip | None:
    """`answers`: of the peers that are asked whether they know TIP."""

    async def ask_holders() -> dict[str, Tip | None]:
        return holders

    others = Others(answers, keep=False)
    return asyncio.run(choose_tip(others, ask_holders, fragment=2))  # type: ignore[arg-type]


def test_the_best_tip_that_two_holders_know_is_chosen() -> None:
    assert choose({"a": None, "b": TIP, "c": None}, {"a": {"known": False}, "c": {"known": True}}) == AttestedTip(
        TIP, ["b", "c"], 3
    )
    assert choose({"a": OTHER, "b": TIP, "c": TIP}, {"a": {"known": False}}) == AttestedTip(TIP, ["b", "c"], 3)


def test_sole_holder_attests_its_tip() -> None:
    assert choose({"a": TIP}, {}) == AttestedTip(TIP, ["a"], 1)


def test_a_tip_that_one_of_several_knows_is_taken_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.averaging.catch_up.tips.ATTEST_S", 0.0)
    assert choose({"a": TIP, "b": None}, {"b": {"known": False}}) == AttestedTip(TIP, ["a"], 2)
    assert choose({}, {}) is None and choose({"a": None}, {}) is None


tips = st.builds(
    Tip, version=st.integers(0, 5), digest=st.sampled_from(["a" * 64, "b" * 64, "c" * 64]), tokens=st.integers(0, 9)
)


@given(st.lists(tips, max_size=12))
def test_the_order_is_the_same_for_everybody(found: list[Tip]) -> None:
    order = rank_tips(found)
    assert order == rank_tips(found[::-1]) and set(order) == set(found) and len(order) == len(set(found))
    for one, two in zip(order, order[1:], strict=False):
        assert one.tokens > two.tokens or (one.tokens == two.tokens and one.digest <= two.digest)


@pytest.mark.parametrize("more", [1, 100])
def test_more_tokens_win_over_a_later_version(more: int) -> None:
    """Versions count rounds, and a lone half of a parted swarm makes many small ones."""
    small, large = Tip(version=90, digest="0" * 64, tokens=500), Tip(version=7, digest="f" * 64, tokens=500 + more)
    assert rank_tips([small, large])[0] == large


def peer(*tokens: int | None) -> Status:
    tips = [None if t is None else Tip(version=1, digest="a" * 64, tokens=t) for t in tokens]
    return Status(run_id="demo-0123456789ab", name="x", role="trainer", tips=tips)


def test_token_count_is_the_highest_that_two_holders_report() -> None:
    assert attested_tokens([peer(100, None), peer(90, 50), peer(80, None)]) == {0: 90, 1: 50}
    assert attested_tokens([peer(100)]) == {0: 100}, "there is no other to ask"
    assert attested_tokens([peer(100), peer(100)]) == {0: 100}
    assert attested_tokens([]) == attested_tokens([peer(), peer(None, None)]) == {}, "nobody holds anything"


def test_one_liar_cannot_end_the_run() -> None:
    others = SwarmTokenCounter(2)
    others.on_statuses([peer(MAX_TOKENS, MAX_TOKENS), peer(None, 70), peer(None, 60)])
    assert others.swarm_tokens({0: 65}) == 65
    assert others.swarm_tokens({0: 900}) == 70


def test_own_ledger_counts_for_held_fragments() -> None:
    others = SwarmTokenCounter(2)
    others.on_statuses([peer(10, 500), peer(10, 500)])
    assert others.swarm_tokens({0: 80}) == 80, "whatever others say of fragment 0"
    assert others.swarm_tokens({0: 80, 1: 90}) == 80
    assert others.swarm_tokens({}) == 10


def test_unreported_fragments_do_not_bound_the_token_count() -> None:
    others = SwarmTokenCounter(4)
    assert others.swarm_tokens({}) == 0 and others.swarm_tokens({1: 30}) == 30
    others.on_statuses([peer(None, None, 0, None)])
    assert others.swarm_tokens({1: 30}) == 0, "fragment 2 is at its start"


def test_fragments_whose_holders_are_gone_are_remembered() -> None:
    others = SwarmTokenCounter(2)
    others.on_statuses([peer(40, None)])
    others.on_statuses([])
    assert others.swarm_tokens({1: 100}) == 40
    others.on_statuses([peer(35, None)])
    assert others.swarm_tokens({1: 100}) == 35, "brought back from an older copy"
    others.on_released(1, 20)
    assert others.swarm_tokens({}) == 20


def test_unknown_fragments_are_ignored() -> None:
    others = SwarmTokenCounter(1)
    others.on_statuses([peer(50, 1, 2)])
    assert others.swarm_tokens({}) == 50


tokens = st.one_of(st.none(), st.integers(0, 1000))


@settings(max_examples=80, derandomize=True, deadline=None)
@given(st.lists(st.lists(tokens, max_size=4), max_size=6), st.permutations(range(6)))
def test_the_order_of_statuses_makes_no_difference(rows: list[list[int | None]], order: list[int]) -> None:
    statuses = [peer(*row) for row in rows]
    shuffled = [statuses[i] for i in order if i < len(statuses)]
    said = attested_tokens(statuses)
    assert said == attested_tokens(shuffled)
    for fragment, found in said.items():
        claims = sorted((t for row in rows if len(row) > fragment and (t := row[fragment]) is not None), reverse=True)
        assert found == claims[min(1, len(claims) - 1)]
