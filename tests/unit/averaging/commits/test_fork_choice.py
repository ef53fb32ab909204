"""The choice of history: one example of each rule in docs/reference/protocol.md, and all small cases."""

import itertools
import re
from dataclasses import replace
from pathlib import Path

import pytest

from swarm.averaging.commits.fork_choice import Branch, ForkChoice, ForkView, Rule, choose
from swarm.averaging.commits.long_forks import Sides
from tests.seeds import slow

LOW, HIGH, COMMON, TOTAL = "1" * 64, "2" * 64, 10, 1000


def branch(peers, *, versions=3, tokens=500, digest=LOW, rollback_at=None):
    return Branch(
        COMMON + versions,
        tokens,
        digest,
        rollback=int(rollback_at is not None),
        rollback_tokens=rollback_at or 0,
        is_finished=tokens >= TOTAL,
        finisher=("owner" in peers, max(peers)),
        supporters=set(peers),
    )


def view(own, other, *, known=None, **more):
    """All peers have voted before the fork, unless only some are `known`."""
    known = {*own.supporters, *other.supporters} if known is None else set(known)
    sides = Sides(own.supporters, own.supporters, other.supporters, other.supporters & known, set())
    return ForkView(
        own,
        other,
        **{
            "common": COMMON,
            "sides": sides,
            "weights": dict.fromkeys(known, 1.0),
            "fresh_tokens": 25,
            "is_owner_there": "owner" in other.supporters,
            "is_final": own.is_finished,
            **more,
        },
    )


ONE, TWO = branch(["ann"]), branch(["bob", "cat"], digest=HIGH)
FINISHED = branch(["ann"], tokens=TOTAL)
EXAMPLES = [
    (Rule.F1, False, view(ONE, replace(TWO, digest=LOW))),
    (Rule.F2, False, view(branch(["ann"], rollback_at=400), replace(TWO, tokens=TOTAL, is_finished=True))),
    (Rule.F2, True, view(replace(TWO, tokens=900), branch(["owner"], rollback_at=400))),
    (Rule.F3, False, view(FINISHED, branch(["bob"], versions=4, tokens=1001, digest=HIGH), common=FINISHED.version)),
    (Rule.F4, False, view(FINISHED, TWO)),
    (Rule.F4, True, view(TWO, FINISHED)),
    (Rule.F5, False, view(ONE, replace(TWO, version=COMMON))),
    (Rule.F5, True, view(ONE, replace(TWO, version=COMMON), is_outvoted=True)),
    (
        Rule.F6,
        True,
        view(branch(["bob", "cat"], tokens=1100, digest=HIGH), branch(["owner"], tokens=TOTAL), is_invite_only=True),
    ),
    (
        Rule.F6,
        True,
        view(
            branch(["bob", "cat"], tokens=900, rollback_at=880, digest=HIGH),
            branch(["owner"], rollback_at=400),
            is_invite_only=True,
        ),
    ),
    (Rule.F7, True, view(TWO, replace(ONE, tokens=501), has_votes=False)),
    (Rule.F8, True, view(TWO, replace(ONE, tokens=501), is_confirmed=True)),
    (Rule.F9, True, view(Branch(0, 0, LOW), TWO, common=None)),
    (Rule.F10, True, view(replace(ONE, version=COMMON), TWO, has_half_of_votes=True)),
    (Rule.F11, True, view(replace(ONE, tokens=900), TWO)),
    (Rule.F12, False, view(replace(ONE, tokens=900), TWO, is_invite_only=True)),
    (Rule.F12, False, view(branch(["ann"], versions=9, tokens=900), TWO)),
]


@pytest.mark.parametrize(("rule", "switches", "seen"), EXAMPLES)
def test_each_rule_decides_its_case(rule, switches, seen):
    assert choose(seen) == ForkChoice(switches, rule)
    assert choose(seen).reason.startswith(f"{rule.name}: ")


def test_every_rule_has_an_example_and_is_documented():
    page = (Path(__file__).parents[4] / "docs" / "reference" / "protocol.md").read_text()
    assert re.findall(r"^\| (F\d+) ", page, re.MULTILINE) == [rule.name for rule in Rule]
    assert {rule for rule, _, _ in EXAMPLES} == set(Rule)


COUNTS = [2, *map(slow, (3, 4))]


def forks(count):
    """Every division of the peers into two sides, with short and long, finished and rolled-back histories."""
    shapes = [
        {"versions": versions, "tokens": tokens, "rollback_at": rollback_at}
        for versions in (1, 3, 9)
        for tokens in (500, 510, TOTAL, TOTAL + 10)
        for rollback_at in (None, 300, 490)
    ]
    peers = ["owner", "ann", "bob", "cat", "zed"][:count]
    for size, one, other in itertools.product(range(1, count), shapes, shapes):
        yield branch(peers[:size], **one), branch(peers[size:], digest=HIGH, **other)


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"is_invite_only": True},
        {"has_votes": False},
        {"common": None},
    ],
    ids=str,
)
def test_sides_never_swap_and_never_give_up_a_rollback_or_a_finished_model(settings, count):
    for one, other in forks(count):
        moves = [choose(view(*pair, **settings)).switches for pair in ((one, other), (other, one))]
        assert not all(moves), (one, other)
        if any(moves):
            left, new = (one, other) if moves[0] else (other, one)
            assert (new.rollback, new.is_finished) >= (left.rollback, left.is_finished), (left, new)
        else:  # the larger side reaches the end or the rollback by itself
            ahead, behind = sorted((one, other), key=lambda side: (side.rollback, side.is_finished), reverse=True)
            assert (ahead.rollback, ahead.is_finished) > (behind.rollback, behind.is_finished), (one, other)
            assert not settings.get("is_invite_only") and len(behind.supporters) > 2 * len(ahead.supporters)


@pytest.mark.parametrize("count", COUNTS)
def test_strangers_move_nobody_whatever_they_claim(count):
    for strangers, own in forks(count):
        if "owner" in strangers.supporters:
            strangers = replace(strangers, supporters={*strangers.supporters - {"owner"}, "key"})
        assert not choose(view(own, strangers, known=own.supporters)).switches, (own, strangers)


@pytest.mark.parametrize("sides", [(["ann"], ["bob"]), (["owner"], ["zed"]), (["ann", "zed"], ["bob"])])
def test_all_fragments_of_two_finished_models_are_taken_from_the_same_side(sides):
    choices = {
        choose(
            view(
                branch(sides[0], tokens=TOTAL + ours, versions=9),
                branch(sides[1], tokens=TOTAL + theirs, digest=HIGH),
                is_invite_only=is_invite_only,
            )
        ).switches
        for ours, theirs in ((0, 30), (30, 0))
        for is_invite_only in (False, True)
    }
    assert len(choices) == 1
