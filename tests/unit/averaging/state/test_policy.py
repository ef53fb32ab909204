"""A round's decisions: pure functions that all peers must answer alike, and that no peer can bend."""

import dataclasses
import statistics
from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.averaging.methods.diloco import DiLoCo
from swarm.averaging.state import policy
from swarm.config import RunConfig

MakeRun = Callable[..., RunConfig]
fixed = settings(max_examples=80, derandomize=True, deadline=None)
peers = st.lists(st.text("abcdefghijk123", min_size=1, max_size=12), min_size=1, max_size=12, unique=True)
durations = st.lists(st.floats(0.001, 300), min_size=3, max_size=16)


@fixed
@given(peers, st.integers(0, 255), st.integers(1, 2**40), st.randoms(use_true_random=False))
# type: ignore[no-untyped-def]
def test_rank_is_the_same_permutation_for_everybody(some: list[str], fragment: int, version: int, random) -> None:
    order = policy.rendezvous_order(some, fragment=fragment, version=version)
    assert sorted(order) == sorted(some)
    shuffled = list(some)
    random.shuffle(shuffled)
    assert policy.rendezvous_order(shuffled, fragment=fragment, version=version) == order


@fixed
@given(peers, st.integers(0, 255), st.integers(1, 1000), st.integers(0, 11))
def test_a_peer_that_leaves_moves_nobody_else(some: list[str], fragment: int, version: int, leaver: int) -> None:
    gone = some[leaver % len(some)]
    order = policy.rendezvous_order(some, fragment=fragment, version=version)
    rest = policy.rendezvous_order([peer for peer in some if peer != gone], fragment=fragment, version=version)
    assert rest == [peer for peer in order if peer != gone]


def test_every_peer_opens_about_as_often() -> None:
    names = [f"peer-{i}" for i in range(5)]
    first = Counter(policy.rendezvous_order(names, fragment=f, version=v)[0] for f in range(4) for v in range(1, 251))
    assert all(140 < first[name] < 260 for name in names)
    orders = {tuple(policy.rendezvous_order(names, fragment=0, version=version)) for version in range(1, 60)}
    assert len(orders) > 30, "each round has another order"
    assert policy.rendezvous_order(names, fragment=0, version=11) != policy.rendezvous_order(
        names, fragment=1, version=11
    )


def due_at(run: RunConfig, fragment: int, *, step: int = 0) -> list[int]:
    """Tokens trained at each commit of a fragment until the run is complete. `step`: what everybody trains between two
    looks, so that a round may come a little late."""
    found, tokens = [], 0
    while tokens < run.train.total_tokens:
        target = policy.target_tokens(run, fragment=fragment, version=len(found), tokens=tokens, staggered=True)
        assert target >= 1
        tokens += target if not step else -(-target // step) * step
        found.append(tokens)
    return found


def lengths(commits: list[int]) -> list[int]:
    return [later - earlier for earlier, later in zip([0, *commits], commits, strict=False)]


def test_fragments_are_staggered_from_the_first_round_on(make_run: MakeRun) -> None:
    run = make_run({"total_tokens": 10_000}, tokens_per_round=1000)
    assert [due_at(run, fragment)[:3] for fragment in range(4)] == [
        [250, 1250, 2250],
        [500, 1500, 2500],
        [750, 1750, 2750],
        [1000, 2000, 3000],
    ]
    assert {
        policy.target_tokens(run, fragment=f, version=v, tokens=9_900, staggered=False)
        for f in range(4)
        for v in (0, 3)
    } == {1000}, "sync runs: a step is a step"
    many = dataclasses.replace(make_run(tokens_per_round=1), fragments=256)
    assert policy.target_tokens(many, fragment=0, version=0, tokens=0, staggered=True) == 1, "never zero"


def test_all_fragments_end_with_the_run_and_none_in_a_short_round(make_run: MakeRun) -> None:
    run = make_run({"total_tokens": 10_000}, tokens_per_round=1000)
    for fragment in range(4):
        commits = due_at(run, fragment)
        assert commits[-1] == 10_000 and 500 <= lengths(commits)[-1] < 1500
        assert set(lengths(commits)[1:-1]) == {1000}
    assert due_at(make_run({"total_tokens": 400}, tokens_per_round=1000), 3) == [400], "a run of one round"


@fixed
@given(st.integers(1, 3_000), st.integers(1, 40), st.integers(0, 3), st.integers(1, 700))
def test_every_fragment_has_one_last_round_in_which_nothing_is_cut_short(
    length: int, rounds: int, fragment: int, step: int
) -> None:
    """Whatever a step is: the plain average comes once, or once more for what was only estimated."""
    total = length * rounds
    run = dataclasses.replace(
        RUN,
        train=dataclasses.replace(RUN.train, total_tokens=total),
        averaging=dataclasses.replace(RUN.averaging, tokens_per_round=length),
    )
    commits = [0, *due_at(run, fragment, step=step)]
    last = [DiLoCo(run).is_plain_average(before, now) for before, now in zip(commits, commits[1:], strict=False)]
    assert last[-1] and 1 <= sum(last) <= 2 and last == sorted(last)


def test_rounds_grow_from_a_fresh_start_and_then_stay(make_run: MakeRun) -> None:
    run = make_run({"total_tokens": 10**6}, tokens_per_round=8_000, first_round_tokens=1_000, ramp_tokens=50_000)
    for fragment in range(4):
        found = lengths(due_at(run, fragment))
        growing = [length for length in found[1:-1] if length < 8_000]
        assert growing == sorted(growing) and 1_000 <= growing[0] < 1_200 and 10 < len(growing) < 20
        assert set(found[1 + len(growing) : -1]) == {8_000}, "from the end of the ramp on"
    assert policy.round_tokens(run.averaging, 25_000) == 4_500
    assert [policy.round_tokens(run.averaging, tokens) for tokens in (0, 50_000, 10**9)] == [1_000, 8_000, 8_000]


def test_fragments_stay_staggered_while_rounds_grow(make_run: MakeRun) -> None:
    run = make_run({"total_tokens": 10**6}, tokens_per_round=8_000, first_round_tokens=1_000, ramp_tokens=50_000)
    commits = sorted((at, fragment) for fragment in range(4) for at in due_at(run, fragment)[:-1])
    order = [fragment for _, fragment in commits]
    assert order[:200] == [0, 1, 2, 3] * 50
    gaps = [later - earlier for (earlier, _), (later, _) in zip(commits[80:], commits[81:300], strict=False)]
    assert min(gaps) > 500 and max(gaps) < 4_000, "and their distance, roughly: the uplink has pauses"


def test_without_a_ramp_rounds_are_as_ever_and_a_trained_start_has_none(make_run: MakeRun) -> None:
    averaging = make_run(tokens_per_round=700).averaging
    assert {policy.round_tokens(averaging, tokens) for tokens in (0, 1, 699, 10**12)} == {700}


@fixed
@given(st.integers(1, 5000), peers)
def test_parts_tile_the_fragment(num_blocks: int, reducers: list[str]) -> None:
    parts = policy.split_into_parts(num_blocks, reducers)
    assert parts[0][0] == 0 and parts[-1][1] == num_blocks
    assert all(one[1] == two[0] for one, two in zip(parts, parts[1:], strict=False))
    sizes = [end - start for start, end, _ in parts]
    assert min(sizes) >= 1 and max(sizes) - min(sizes) <= 1
    of_reducers = [reducer for _, _, reducer in parts]
    most = max(policy.FEW_REDUCERS, num_blocks // policy.MIN_BLOCKS_PER_REDUCER)
    assert of_reducers == sorted(of_reducers) and len(set(of_reducers)) == min(num_blocks, len(reducers), most)
    assert len({of_reducers.count(reducer) for reducer in of_reducers}) == 1, "as many parts for each"
    assert parts == policy.split_into_parts(num_blocks, reducers[::-1])


def test_only_long_runs_are_cut_and_never_into_too_many_parts() -> None:
    one = policy.MIN_PART_BLOCKS
    lengths = (2, 4 * one - 1, 4 * one, 6 * one, 8 * one, 99 * one)
    assert [len(policy.split_into_parts(num_blocks, ["a", "b"])) for num_blocks in lengths] == [2, 2, 4, 6, 8, 8]
    for count in range(1, 100):
        parts = policy.split_into_parts(10**6, [f"{number:03}" for number in range(count)])
        assert len(parts) <= policy.MAX_PARTS
        assert len({reducer for _, _, reducer in parts}) == min(count, policy.MAX_PARTS)


def test_no_part_is_longer_than_a_reducer_can_hold_of_everybody() -> None:
    """700 million values that only one peer can own: its parts were 73 MB each at 4 bits, of every member at once."""
    for reducers in (["a"], ["a", "b", "c"]):
        sizes = [end - start for start, end, _ in policy.split_into_parts(700 * 10**6 // 256, reducers)]
        assert max(sizes) <= policy.MAX_PART_BLOCKS


def test_in_a_crowd_nobody_owns_a_part_that_is_not_worth_its_messages() -> None:
    """64 that all owned a bit of a tiny fragment sent each other 8,000 messages a round."""
    crowd = [f"{number:03}" for number in range(64)]

    def owning(num_blocks: int, fragment: int = 0) -> set[str]:
        return {reducer for _, _, reducer in policy.split_into_parts(num_blocks, crowd, fragment=fragment)}

    sizes = (129, 20 * policy.MIN_BLOCKS_PER_REDUCER, 64 * policy.MIN_BLOCKS_PER_REDUCER, 10**6)
    assert [len(owning(num_blocks)) for num_blocks in sizes] == [policy.FEW_REDUCERS, 20, 64, 64]
    assert len(set.union(*(owning(129, fragment) for fragment in range(30)))) > 56, "the work goes round by fragments"


@fixed
@given(st.integers(1, 10**5), peers)
def test_every_reducer_gets_its_first_part_before_anybody_its_second(num_blocks: int, reducers: list[str]) -> None:
    of_parts = [sorted(reducers).index(reducer) for _, _, reducer in policy.split_into_parts(num_blocks, reducers)]
    waves = policy.waves(of_parts)
    assert sorted(part for wave in waves for part in wave) == list(range(len(of_parts)))
    for wave in waves:
        assert (
            sorted({of_parts[part] for part in wave})
            == sorted(of_parts[part] for part in wave)
            == sorted(set(of_parts))
        )
    for reducer in set(of_parts):
        order = [part for wave in waves for part in wave if of_parts[part] == reducer]
        assert order == sorted(order)


claims = st.dictionaries(st.text("abcdef", min_size=1, max_size=5), st.integers(1, 2**40), min_size=1, max_size=20)


@fixed
@given(claims)
def test_weights_add_up_and_the_cap_holds(tokens: dict[str, int]) -> None:
    shares = policy.contribution_shares(tokens)
    assert shares.keys() == tokens.keys()
    assert sum(shares.values()) == pytest.approx(1, abs=1e-12)
    assert all(0 < share <= 1 for share in shares.values())
    median = statistics.median(tokens.values())
    typical = [peer for peer, count in tokens.items() if count <= median]
    for peer, count in tokens.items():
        for other in typical:
            cap = min(count, policy.WEIGHT_CAP * median)
            assert shares[peer] / shares[other] == pytest.approx(cap / tokens[other], rel=1e-9)


def test_weights_of_honest_peers_are_their_tokens_and_claims_gain_little() -> None:
    assert policy.contribution_shares({"a": 100, "b": 300}) == {"a": 0.25, "b": 0.75}
    assert policy.contribution_shares({"a": 3, "b": 2, "c": 5}) == {"a": 0.3, "b": 0.2, "c": 0.5}
    greedy = policy.contribution_shares({"a": 100, "b": 100, "c": 100, "liar": 2**40})
    assert greedy["liar"] == pytest.approx(0.4)


def test_the_deadline_before_anything_is_known_follows_the_bytes() -> None:
    assert policy.deadline_s([], bytes_each=0) == policy.deadline_s([1.0, 1.0], bytes_each=0) == 10.0
    assert policy.deadline_s([], bytes_each=1_280_000) == pytest.approx(20.0)
    assert policy.deadline_s([], bytes_each=10**12) == 600.0


@fixed
@given(durations, st.floats(0, 60))
def test_the_deadline_is_bounded_and_follows_the_durations(recent: list[float], later: float) -> None:
    deadline = policy.deadline_s(recent, bytes_each=10**9)
    assert 3.0 <= deadline <= 600.0
    assert deadline >= min(600.0, 2 * statistics.median(recent))
    assert policy.deadline_s([value + later for value in recent], bytes_each=0) >= deadline - 1e-9
    assert policy.deadline_s(recent[::-1], bytes_each=0) == deadline


@fixed
@given(st.lists(st.floats(0.5, 2.0), min_size=5, max_size=15), st.floats(0, 10_000))
def test_one_outlier_does_not_carry_the_deadline_away(recent: list[float], outlier: float) -> None:
    """One frozen peer in a round must not make the next ones wait for minutes."""
    assert policy.deadline_s([*recent, outlier], bytes_each=0) <= 2 * (2.0 + 6 * 1.5)


def test_the_deadline_grows_with_the_spread_up_to_twice_the_longest() -> None:
    steady, jumpy = [4.0, 4.1, 3.9, 4.0, 4.0], [2.0, 7.0, 4.0, 1.0, 6.0]
    assert policy.deadline_s(steady, bytes_each=0) == pytest.approx(8.0)
    assert policy.deadline_s(jumpy, bytes_each=0) == pytest.approx(14.0)
    assert policy.deadline_s([3.0, 3.1, 2.9, 3.0, 4.5], bytes_each=0) == pytest.approx(7.2)
    assert policy.deadline_s([20.0, 1.0, 10.0], bytes_each=0) == pytest.approx(40.0), "three say little of their spread"


@pytest.mark.parametrize(
    ("reaches", "leading"),
    [
        ({"a": "public", "b": "", "c": "punched"}, "abc"),
        ({"a": "public", "b": "", "c": "punched", "d": "outbound"}, "ab"),
        ({"a": "public", "d": "outbound"}, "a"),
        ({"c": "punched", "e": "punched"}, "ce"),
        ({"c": "punched", "d": "outbound"}, "cd"),  # nobody whom all can dial: better anybody than nobody
        ({"d": "outbound"}, "d"),
    ],
)
def test_leaders_are_reachable_by_all_peers(reaches: dict[str, str], leading: str) -> None:
    assert policy.reachable_by_all(reaches) == list(leading)


def test_an_outbound_peer_that_is_only_heard_of_counts_too() -> None:
    reaches = {"a": "public", "c": "punched"}
    assert policy.reachable_by_all(reaches, others_outbound=True) == ["a"]
    assert policy.reachable_by_all({"c": "punched"}, others_outbound=True) == ["c"]


@pytest.fixture(autouse=True)
def _run(make_run: MakeRun) -> None:
    global RUN
    RUN = make_run()


RUN: RunConfig


# ---- more peers than a round has room for ----


def test_all_are_invited_while_there_is_room() -> None:
    peers = [f"peer {number}" for number in range(63)]
    assert policy.select_members(peers, fragment=0, version=1, most=63) == peers
    assert policy.select_members([], fragment=0, version=1, most=63) == []


def test_of_many_others_have_a_place_each_time_and_nobody_is_left_out_for_long() -> None:
    peers = [f"peer {number}" for number in range(150)]
    selections = [policy.select_members(peers, fragment=0, version=version, most=50) for version in range(1, 31)]
    assert all(len(set(selected)) == 50 and set(selected) <= set(peers) for selected in selections)
    assert selections[0] == policy.select_members(peers[::-1], fragment=0, version=1, most=50), (
        "every opener would invite the same"
    )
    times = [sum(peer in selected for selected in selections) for peer in peers]
    assert min(times) >= 3 and max(times) <= 18 and sum(times) == 30 * 50


def test_leaving_peers_are_selected_first() -> None:
    peers = [f"peer {number}" for number in range(100)]
    leaving = peers[90:]
    for version in range(5):
        selected = policy.select_members(peers, first=leaving, fragment=0, version=version, most=20)
        assert set(selected[:10]) == set(leaving) and len(set(selected)) == 20
    assert set(policy.select_members(peers, first=peers, fragment=0, version=1, most=20)) <= set(peers)


# ---- bits a value ----


@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8, 32])
def test_last_round_has_at_least_four_bits(make_run: MakeRun, bits: int) -> None:
    run = make_run(bits=bits, tokens_per_round=1000)
    total = run.train.total_tokens
    before = {policy.round_bits(run, tokens) for tokens in (0, total // 2, total - 1500)}
    last = {policy.round_bits(run, tokens) for tokens in (total - 1499, total - 1, total, total + 5000)}
    assert before == {bits} and last == {max(bits, 4)}


@pytest.mark.parametrize(("bits", "last_bits", "last"), [(1, 1, 1), (1, 2, 2), (3, 1, 3)])
def test_a_run_may_spare_the_bits_of_its_last_round(make_run, bits, last_bits, last):
    run = make_run(bits=bits, last_bits=last_bits, tokens_per_round=1000)
    end = run.train.total_tokens - 1
    assert (policy.round_bits(run, 0), policy.round_bits(run, end)) == (bits, last)
    assert policy.max_bits(run) == last


def test_last_round_takes_all_remaining_tokens(make_run: MakeRun) -> None:
    """As long as a round goes on to the run's end, it has the bits of the last one."""
    run = make_run(bits=1, tokens_per_round=1000)
    for left in range(1, 4000, 7):
        tokens = run.train.total_tokens - left
        target = policy.target_tokens(run, fragment=0, version=9, tokens=tokens, staggered=True)
        assert (target == left) == (policy.round_bits(run, tokens) == 4)
