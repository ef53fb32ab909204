"""Routing by the sender's own estimates, on a made-up clock."""

import random
from collections import Counter

import pytest

from swarm.pipeline.routing import (
    FASTEST,
    FIRST_BAN_S,
    LONGEST_BAN_S,
    SAMPLE,
    TRUST_S,
    TRUSTED_ANSWERS,
    Router,
    StagePeer,
)

A, B, C = (StagePeer(name, 1, 2) for name in "ABC")


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def router(seed: int = 0) -> tuple[Router, Clock]:
    """Of a peer that takes 0.1 s for a fragment itself."""
    clock = Clock()
    made = Router(clock=clock, rng=random.Random(seed))
    made.own_service_s = 0.1
    return made, clock


def learn(made: Router, peer_id: str, service_s: float, *, link_s: float = 0.0, queue: int = 0) -> None:
    made.asked(peer_id)
    made.answered(
        peer_id, fragments=1, total_s=service_s + link_s, inside_s=service_s, service_s=service_s, queue=queue
    )


def shares(speeds: dict[StagePeer, float], *, microbatches: int, in_flight: int) -> Counter[str]:
    """How many each peer gets of a stream of microbatches; each peer does one at a time."""
    made, clock = router()
    counts: Counter[str] = Counter()
    under_way: list[tuple[float, StagePeer, float]] = []
    free_at = dict.fromkeys(speeds, 0.0)
    for _ in range(microbatches):
        while len(under_way) >= in_flight:
            under_way.sort(key=lambda item: item[0])
            clock.now, holder, asked_at = under_way.pop(0)
            inside_s = clock.now - asked_at
            waiting = sum(other is holder for _, other, _ in under_way)
            made.answered(
                holder.peer_id,
                fragments=1,
                total_s=inside_s,
                inside_s=inside_s,
                service_s=speeds[holder],
                queue=waiting,
            )
        chosen = made.choose(list(speeds), 1)
        assert chosen is not None
        made.asked(chosen.peer_id)
        free_at[chosen] = max(clock.now, free_at[chosen]) + speeds[chosen]
        under_way.append((free_at[chosen], chosen, clock.now))
        counts[chosen.peer_id] += 1
    return counts


def steadily(
    made: Router, clock: Clock, speeds: dict[StagePeer, float], *, seconds: float, every_s: float
) -> Counter[str]:
    """How many each peer gets of a microbatch every `every_s`. One that takes no time makes its answers up."""
    counts: Counter[str] = Counter()
    under_way: list[tuple[float, StagePeer, float]] = []
    free_at = dict.fromkeys(speeds, clock.now)
    end = clock.now + seconds
    while clock.now < end:
        chosen = made.choose(list(speeds), 1)
        assert chosen is not None
        made.asked(chosen.peer_id)
        free_at[chosen] = max(clock.now, free_at[chosen]) + speeds[chosen]
        under_way.append((free_at[chosen], chosen, clock.now))
        counts[chosen.peer_id] += 1
        clock.now += every_s
        for answer in [item for item in under_way if item[0] <= clock.now]:
            under_way.remove(answer)
            answered_at, holder, asked_at = answer
            inside_s = answered_at - asked_at
            made.answered(
                holder.peer_id,
                fragments=1,
                total_s=inside_s,
                inside_s=inside_s,
                service_s=speeds[holder],
                queue=sum(other is holder for _, other, _ in under_way) if speeds[holder] else 0,
            )
    for _, holder, _ in under_way:
        made.withdrawn(holder.peer_id)
    return counts


@pytest.mark.parametrize("service_s", [0.08, 0.0])
def test_a_new_peer_gets_few_at_first_and_half_within_a_minute(service_s: float) -> None:
    """Whether it computes or makes its answers up: that cannot be seen from here."""
    made, clock = router()
    assert steadily(made, clock, {A: 0.08}, seconds=10, every_s=0.1)["A"] == pytest.approx(100, abs=1)
    speeds = {A: 0.08, B: service_s}
    assert 1 <= steadily(made, clock, speeds, seconds=5, every_s=0.1)["B"] <= 8, "of 50"
    steadily(made, clock, speeds, seconds=35, every_s=0.1)
    assert steadily(made, clock, speeds, seconds=20, every_s=0.1)["B"] == pytest.approx(100, abs=10), "of 200"


def test_when_all_are_new_none_gets_more_than_half() -> None:
    made, clock = router()
    counts = steadily(made, clock, {A: 0.08, B: 0.0}, seconds=20, every_s=0.1)
    assert counts["B"] == pytest.approx(100, abs=10), "of 200"


def test_slow_peer_does_not_hold_back_the_others() -> None:
    made, clock = router()
    steadily(made, clock, {A: 0.05}, seconds=10, every_s=0.1)
    counts = steadily(made, clock, {A: 0.05, B: 3.0}, seconds=60, every_s=0.1)
    assert counts["A"] > 0.9 * counts.total()


def test_no_peer_counts_as_more_than_four_times_as_fast_as_is_usual() -> None:
    made, _ = router()
    for peer_id in "AC":
        learn(made, peer_id, 0.1)
    learn(made, "B", 1e-6)
    assert made.expected_s(B, 1) == pytest.approx(0.1 / FASTEST)


def test_a_peer_that_restarts_is_not_new() -> None:
    made, clock = router()
    steadily(made, clock, {A: 0.08}, seconds=10, every_s=0.1)
    made.forget([])
    assert made.estimate_of("A").answers == TRUSTED_ANSWERS
    clock.now += TRUST_S
    made.forget([])
    assert made.estimate_of("A").answers == 0


def test_peer_with_mostly_non_finite_results_loses_its_trust() -> None:
    made, clock = router()
    steadily(made, clock, {A: 0.08, B: 0.05}, seconds=30, every_s=0.1)
    assert made.estimate_of("B").answers == TRUSTED_ANSWERS
    made.asked("B")
    made.gave_up("B")
    assert made.estimate_of("B").outstanding == made.estimate_of("B").answers == 0


def test_work_is_shared_in_proportion_to_speed() -> None:
    counts = shares({A: 0.1, B: 0.2, C: 0.4}, microbatches=700, in_flight=12)
    assert counts["A"] == pytest.approx(400, rel=0.1)
    assert counts["B"] == pytest.approx(200, rel=0.1)
    assert counts["C"] == pytest.approx(100, rel=0.15)


def test_a_newcomer_is_tried_at_once_and_by_all_that_it_is_then() -> None:
    made, _ = router()
    learn(made, "A", 0.5, link_s=0.1)
    assert made.choose([A, B], 1) is B, "nothing is known of it"
    learn(made, "B", 5.0)
    assert {made.choose([A, B], 1) for _ in range(20)} == {A}


def test_a_far_peer_is_chosen_less_than_a_near_one() -> None:
    made, _ = router()
    learn(made, "A", 0.1, link_s=0.5)
    learn(made, "B", 0.1, link_s=0.05)
    assert made.choose([A, B], 1) is B
    for _ in range(5):
        made.asked("B")
    assert made.choose([A, B], 1) is A, "but not at any price"


def test_a_queue_that_is_told_of_counts() -> None:
    made, _ = router()
    learn(made, "A", 0.1, queue=9)
    learn(made, "B", 0.3)
    assert made.choose([A, B], 1) is B


def test_a_bad_moment_is_not_remembered_for_ever() -> None:
    made, clock = router()
    learn(made, "B", 3.0, link_s=2.0, queue=9)
    chosen = []
    for _ in range(100):
        learn(made, "A", 0.1)
        chosen.append(made.choose([A, B], 1))
        clock.now += 0.1
    assert 1 <= chosen.count(B) <= 9 and chosen[0] is A


def test_failing_peer_is_banned_with_backoff_until_it_answers() -> None:
    made, clock = router()
    learn(made, "A", 0.1)
    learn(made, "B", 9.0)
    for times in range(8):
        made.asked("A")
        made.failed("A")
        ban_s = min(FIRST_BAN_S * 2**times, LONGEST_BAN_S)
        clock.now += ban_s - 0.01
        assert made.choose([A, B], 1) is B
        clock.now += 0.02
        made.asked("B")
        made.withdrawn("B")
        assert made.choose([A, B], 1) is A
    learn(made, "A", 0.1)
    made.asked("A")
    made.failed("A")
    clock.now += FIRST_BAN_S + 0.01
    assert made.choose([A, B], 1) is A


def test_simultaneous_failures_of_a_peer_count_once() -> None:
    made, clock = router()
    learn(made, "A", 0.1)
    learn(made, "B", 9.0)
    for _ in range(5):
        made.asked("A")
    for _ in range(5):
        clock.now += 0.01
        made.failed("A")
    assert made.estimate_of("A").outstanding == 0 and made.estimate_of("A").failures == 1
    clock.now += FIRST_BAN_S - 0.05
    assert made.choose([A, B], 1) is B
    clock.now += 0.02
    assert made.choose([A, B], 1) is A, "it is back, and would have been left alone for 31 s"


def test_a_banned_peer_is_better_than_nobody() -> None:
    made, clock = router()
    for peer_id in "AB":
        made.asked(peer_id)
        made.failed(peer_id)
        clock.now += 0.1
    assert made.choose([A, B], 1) is A, "the one whose ban ends first"
    assert made.choose([A, B], 1, excluded=["A", "B"]) is None and made.choose([], 1) is None


def test_only_holders_of_the_fragment_are_asked() -> None:
    made, _ = router()
    wide, late = StagePeer("W", 0, 4), StagePeer("L", 3, 4)
    assert {made.choose([A, wide, late], 3) for _ in range(20)} <= {wide, late}
    assert made.choose([A], 2) is None


def test_longer_stages_are_compared_by_what_a_fragment_takes() -> None:
    made, _ = router()
    learn(made, "A", 0.1)
    made.asked("W")
    made.answered("W", fragments=3, total_s=0.15, inside_s=0.15, service_s=0.15, queue=0)
    assert made.choose([A, StagePeer("W", 1, 4)], 1) == StagePeer("W", 1, 4)


def test_of_a_crowd_some_are_compared_and_each_is_tried() -> None:
    made, _ = router()
    crowd = [StagePeer(f"P{i}", 1, 2) for i in range(4 * SAMPLE)]
    for holder in crowd:
        learn(made, holder.peer_id, 0.1)
    assert len({made.choose(crowd, 1) for _ in range(500)}) > 3 * SAMPLE


def test_reported_times_are_bounded_by_the_measured_time() -> None:
    made, _ = router()
    made.asked("A")
    made.answered("A", fragments=1, total_s=1.0, inside_s=1e5, service_s=1e5, queue=0)
    assert made.estimate_of("A").service_s == 1.0 and made.estimate_of("A").link_s == 0.0


def test_busy_peer_hands_over_early() -> None:
    made, _ = router()
    learn(made, "N", 0.1)
    after = [StagePeer("N", 1, 4)]
    assert made.choose_end(after, start=0, end=3, queue=0, num_fragments=4) == 3
    assert made.choose_end(after, start=0, end=3, queue=9, num_fragments=4) == 1
    assert made.choose_end([], start=0, end=4, queue=9, num_fragments=4) == 4, "nobody else can do it"
    assert made.choose_end(after, start=2, end=3, queue=9, num_fragments=4) == 3, "at least one"


def test_peer_that_can_continue_hands_over_at_most_half() -> None:
    made, clock = router()
    quick, last = StagePeer("Q", 1, 4), StagePeer("L", 3, 4)
    for _ in range(TRUSTED_ANSWERS):
        clock.now += 1.0
        learn(made, "Q", 0.0)
        learn(made, "L", 0.1)
    ends = []
    for _ in range(100):
        ends.append(made.choose_end([quick, last], start=0, end=3, queue=0, num_fragments=4))
        clock.now += 0.1
        learn(made, "Q" if ends[-1] < 3 else "L", 0.0 if ends[-1] < 3 else 0.1)
    assert ends.count(1) == pytest.approx(50, abs=5) and ends.count(3) == 100 - ends.count(1)
    assert made.choose_end([quick, last], start=0, end=3, queue=9, num_fragments=4) == 1, "it has too much to do"
    busy = [
        made.choose_end([quick, last], start=0, end=3, queue=0, num_fragments=4, has_own_work=True) for _ in range(50)
    ]
    assert set(busy) == {1}, "its own training would wait"
    made.estimate_of("Q").answers = 0
    ends = [
        made.choose_end([quick, last], start=0, end=3, queue=0, num_fragments=4, has_own_work=True) for _ in range(64)
    ]
    assert 1 <= ends[32:].count(1) <= 3, "a new peer gets few all the same"
    assert {made.choose_end([quick], start=0, end=3, queue=0, num_fragments=4) for _ in range(9)} == {1}, "no other one"


def test_outstanding_counts_return_to_zero() -> None:
    made, clock = router()
    for end in (made.failed, made.refused, made.withdrawn):
        made.asked("A")
        end("A")
    assert made.estimate_of("A").outstanding == 0
    clock.now += LONGEST_BAN_S
    made.forget(["B"])
    assert made.estimate_of("A").queue == 0, "whoever is gone for good is forgotten"
