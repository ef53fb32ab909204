"""Which microbatches are done is remembered for each origin by itself."""

from swarm.pipeline.admission import MAX_NUMBERS, MAX_ORIGINS, FinishedMicrobatches


def test_no_origin_makes_a_peer_forget_the_microbatches_of_another() -> None:
    finished = FinishedMicrobatches()
    finished.add("A", [1, 2])
    for first in range(0, 4 * MAX_NUMBERS, 256):
        finished.add("B", range(first, first + 256))
    assert ("A", 1) in finished and ("A", 2) in finished and ("A", 3) not in finished
    assert ("B", 4 * MAX_NUMBERS - 1) in finished and ("B", 0) not in finished, "the oldest numbers go first"
    assert len(finished) == MAX_NUMBERS + 2


def test_of_too_many_origins_the_one_that_was_idle_for_longest_is_forgotten() -> None:
    finished = FinishedMicrobatches()
    finished.add("idle", [1])
    finished.add("busy", [1])
    for number in range(MAX_ORIGINS - 1):
        finished.add("busy", [number])
        finished.add(f"other {number}", [1])
    assert ("busy", 1) in finished and ("idle", 1) not in finished
    assert len({origin for origin in finished._numbers}) == MAX_ORIGINS
