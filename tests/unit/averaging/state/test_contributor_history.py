"""What a state remembers of those who contributed: the same for everybody, bounded, and no lever for a liar."""

import dataclasses
import json
import statistics
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.averaging.state import contributor_history, policy
from swarm.averaging.state.contributor_history import (
    KEPT_VERSIONS,
    MAX_ENTRIES,
    PRESENT_VERSIONS,
    ContributorHistory,
    HistoryEntry,
    is_membership_shock,
    updated_history,
    warmth,
)
from swarm.config import RunConfig
from swarm.errors import BadMessage
from swarm.network.wire.keys import Keypair

MakeRun = Callable[..., RunConfig]
NAMES = [Keypair(bytes([number]) * 32).peer_id for number in range(1, 9)]
fixed = settings(max_examples=40, derandomize=True, deadline=None)
commits = st.lists(
    st.dictionaries(st.sampled_from(NAMES), st.integers(1, 2**40), min_size=1, max_size=8), min_size=1, max_size=30
)


def history(*rounds: dict[str, int], start: ContributorHistory = (), version: int = 0) -> ContributorHistory:
    """The roll after these rounds, each one who contributed how many tokens."""
    for contributions in rounds:
        version += 1
        start = updated_history(start, version, contributions)
    return start


def shocks(*rounds: dict[str, int], limit: float = 0.5) -> list[int]:
    """Versions whose commit is a shock."""
    found, before = [], ContributorHistory()
    for version, contributions in enumerate(rounds, start=1):
        now = updated_history(before, version, contributions)
        if is_membership_shock(before, now, version=version, limit=limit):
            found.append(version)
        before = now
    return found


def equal(names: str, tokens: int = 100) -> dict[str, int]:
    return dict.fromkeys(names, tokens)


# ---- the roll ----


@fixed
@given(commits)
def test_history_records_versions_and_tokens_of_contributors(rounds: list[dict[str, int]]) -> None:
    found, last = history(*rounds), len(rounds)
    assert [entry.peer_id for entry in found] == sorted({entry.peer_id for entry in found})
    for name in NAMES:
        mine = [(version, of[name]) for version, of in enumerate(rounds, start=1) if name in of]
        entry = next((entry for entry in found if entry.peer_id == name), None)
        assert (entry is not None) == bool(mine and mine[-1][0] > last - KEPT_VERSIONS)
        if entry is not None:
            assert (entry.version, entry.tokens) == mine[-1]
            assert entry.trained <= sum(tokens for _, tokens in mine)
            gaps = [two[0] - one[0] for one, two in zip(mine, mine[1:], strict=False)]
            if all(gap < KEPT_VERSIONS for gap in gaps):
                assert entry.trained == sum(tokens for _, tokens in mine)


def test_long_absent_contributor_is_forgotten() -> None:
    others = [{"b": 10}] * (KEPT_VERSIONS - 1)
    assert "a" in contributor_history.recent_contributors(history({"a": 500}, {"b": 10}), 2)
    [known, _] = history({"a": 500}, *others, {"a": 7, "b": 10})
    assert known == HistoryEntry("a", KEPT_VERSIONS + 1, 7, 7), "sixteen versions later it is new"
    [known, _] = history({"a": 500}, *others[:-1], {"a": 7, "b": 10})
    assert known.trained == 507


def test_history_is_bounded_and_keeps_the_newest() -> None:
    crowd = [{f"peer-{number:03}": 1 for number in range(64 * i, 64 * i + 64)} for i in range(4)]
    found = history(*crowd)
    assert len(found) == MAX_ENTRIES and {entry.version for entry in found} == {3, 4}
    huge = history(*[{"a": 2**40}] * 15, start=(HistoryEntry("a", 1, 1, 10**15 - 5),), version=1)
    assert huge[0].trained == 10**15, "a number of tokens that travels"


@fixed
@given(commits, st.randoms(use_true_random=False))
# type: ignore[no-untyped-def]
def test_history_does_not_depend_on_the_order_of_contributors(rounds: list[dict[str, int]], random) -> None:
    shuffled = []
    for contributions in rounds:
        items = list(contributions.items())
        random.shuffle(items)
        shuffled.append(dict(items))
    one, two = history(*rounds), history(*shuffled)
    assert one == two and contributor_history.canonical_history(one) == contributor_history.canonical_history(two)


def test_peers_that_rotate_in_a_full_commit_have_not_left() -> None:
    halves = [equal([f"{side}{number:02}" for number in range(40)]) for side in "ab"]  # type: ignore[arg-type]
    rounds = [halves[0]] * 4 + [halves[1]] * 4
    assert shocks(*rounds) == [], "80 peers of late: too many for one commit"
    assert shocks(*[dict(list(half.items())[:30]) for half in rounds]) == [5], "60 would all have had a place"


# ---- as it travels ----


@fixed
@given(commits)
def test_history_round_trips_through_json(rounds: list[dict[str, int]]) -> None:
    found = history(*rounds)
    assert contributor_history.from_json(json.loads(contributor_history.canonical_history(found))) == found
    assert contributor_history.from_json(contributor_history.to_json(found)) == found


def test_largest_history_fits_a_tip_and_a_file_header() -> None:
    longest = tuple(HistoryEntry("Q" * 79 + f"{i}"[:1], 2**40, 2**40, 10**15) for i in range(1, MAX_ENTRIES + 1))
    assert len(contributor_history.canonical_history(longest)) < 24_000
    assert len(json.dumps({"roll": contributor_history.canonical_history(longest).decode()})) < 32_000


GOOD = {"peer_id": NAMES[0], "version": 3, "tokens": 5, "trained": 9}


@pytest.mark.parametrize(
    "said",
    [
        None,
        {},
        "[]",
        7,
        [None],
        [[]],
        [{}],
        [{**GOOD, "version": 0}],
        [{**GOOD, "tokens": 0}],
        [{**GOOD, "tokens": 2**41}],
        [{**GOOD, "trained": 10**16}],
        [{**GOOD, "trained": True}],
        [{**GOOD, "tokens": 1.0}],
        [{**GOOD, "peer_id": "x"}],
        [{**GOOD, "peer_id": "../" * 9}],
        [GOOD, GOOD],
        [GOOD] * (MAX_ENTRIES + 1),
        [{**GOOD, "version": float("nan")}],
        [{**GOOD, "peer_id": name} for name in sorted(NAMES, reverse=True)],
    ],
)
def test_malformed_history_is_refused(said: object) -> None:
    with pytest.raises(BadMessage):
        contributor_history.from_json(said)


# ---- shocks ----


def test_first_round_and_steady_swarm_keep_the_momentum() -> None:
    assert shocks({"a": 10}) == shocks(*[equal("abcd")] * 9) == []
    assert shocks(*[{"a": 10 + i % 7, "b": 90 - i % 5, "c": 33} for i in range(20)]) == []


def test_small_or_slow_membership_changes_keep_the_momentum() -> None:
    assert shocks(*[equal("a")] * 3, *[equal("ab")] * 5) == []
    assert shocks(*[equal("ab")] * 3, *[equal("a")] * 9) == []
    assert shocks(*[equal(names) for names in ("abcd", "abce", "abfe", "agfe", "hgfe", "hgfi")]) == []


def test_mostly_new_contributors_restart_the_momentum() -> None:
    assert shocks(*[equal("a")] * 3, *[equal("abcd")] * 5) == [4]
    assert shocks(*[equal("abcd")] * 3, *[equal("efgh")] * 5) == [4], "and not again when the old ones are gone"
    assert shocks(*[equal("abcd")] * 3, *[equal("aefg")] * 9, limit=1.0) == [], "1: never"


def test_missing_two_rounds_does_not_count_as_leaving() -> None:
    steady, few = equal("abcd"), equal("a")
    for missed in range(1, PRESENT_VERSIONS):
        assert shocks(*[steady] * 3, *[few] * missed, *[steady] * 4) == []
    assert shocks(*[steady] * 3, *[few] * PRESENT_VERSIONS, *[steady] * 4) == [6, 7], "three have left, and come again"


def test_inflated_claim_does_not_restart_the_momentum() -> None:
    honest = equal("abcd")
    assert shocks(*[honest] * 3, {**honest, "d": 2**40}, honest, {**honest, "d": 2**40}, honest) == []
    assert shocks(*[honest] * 3, {**honest, "liar": 2**40}, *[honest] * 6) == []


@fixed
@given(commits, st.floats(0.05, 0.95))
def test_momentum_restart_depends_on_token_shares(rounds: list[dict[str, int]], limit: float) -> None:
    """Ten times as many tokens of everybody are no other swarm."""
    small = [{name: tokens % 2**20 + 1 for name, tokens in of.items()} for of in rounds]
    more = [{name: tokens * 8 for name, tokens in of.items()} for of in small]  # 8: shares keep their very bits
    assert shocks(*small, limit=limit) == shocks(*more, limit=limit)
    assert shocks(*small, limit=1.0) == []


# ---- warmth ----


def test_a_newcomer_weighs_little_and_grows(make_run: MakeRun) -> None:
    """Rounds of eight inner steps of 1,024 tokens: forty steps are warm."""
    run = make_run()
    step = run.train.batch_sequences * run.train.sequence_length
    tokens = {"old": 8 * step, "new": 8 * step}
    found, weighed = history(*[{"old": 8 * step}] * 9), []
    for version in range(10, 16):
        weighed.append(warmth(found, tokens, run)["new"])
        assert warmth(found, tokens, run)["old"] == 1.0
        found = updated_history(found, version, tokens)
    assert weighed == pytest.approx([0.1, 0.3, 0.5, 0.7, 0.9, 1.0])
    shares = policy.contribution_shares(tokens, {"old": 1.0, "new": 0.1})
    assert shares == pytest.approx({"old": 1 / 1.1, "new": 0.1 / 1.1})


def test_all_new_contributors_are_weighted_by_tokens(make_run: MakeRun) -> None:
    tokens = {"a": 3000, "b": 1000, "c": 2000}
    assert policy.contribution_shares(tokens, warmth((), tokens, make_run())) == pytest.approx(
        policy.contribution_shares(tokens)
    )


def test_warm_up_is_off_if_disabled_or_in_sync_runs(make_run: MakeRun) -> None:
    tokens = {"a": 3000, "b": 1000}
    assert warmth((), tokens, make_run(warm_steps=0)) == warmth((), tokens, make_run(mode="sync", bits=32)) == {}


@fixed
@given(commits, st.dictionaries(st.sampled_from(NAMES), st.integers(1, 2**40), min_size=1))
def test_warmth_is_bounded_and_what_a_peer_claims_now_hardly_warms_it(
    rounds: list[dict[str, int]], tokens: dict[str, int]
) -> None:
    run = dataclasses.replace(RUN, averaging=dataclasses.replace(RUN.averaging, warm_steps=1000))
    found = warmth(history(*rounds), tokens, run)
    assert found.keys() == tokens.keys()
    assert all(contributor_history.LEAST_WARMTH <= value <= 1.0 for value in found.values())
    liar = max(tokens, key=lambda name: (tokens[name], name))
    if len(tokens) > 2 and tokens[liar] > statistics.median(tokens.values()):
        assert warmth(history(*rounds), {**tokens, liar: 2**41}, run) == found


@fixed
@given(
    st.dictionaries(st.text("abcdef", min_size=1, max_size=5), st.integers(1, 2**40), min_size=1, max_size=20),
    st.floats(0.1, 1.0),
    st.integers(0, 19),
)
def test_a_colder_contribution_weighs_less_and_never_nothing(tokens: dict[str, int], warm: float, which: int) -> None:
    name = sorted(tokens)[which % len(tokens)]
    cold, full = policy.contribution_shares(tokens, {name: warm}), policy.contribution_shares(tokens)
    assert sum(cold.values()) == pytest.approx(1, abs=1e-12) and cold.keys() == tokens.keys()
    assert 0 < cold[name] <= full[name] * (1 + 1e-12)
    assert all(cold[other] >= full[other] * (1 - 1e-12) for other in tokens if other != name)


@pytest.fixture(autouse=True)
def _run(make_run: MakeRun) -> None:
    global RUN
    RUN = make_run()


RUN: RunConfig
