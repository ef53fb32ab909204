"""Who opens rounds and never ends them is refused for a while; who has bad luck is not."""

from swarm.averaging.round.deadlines import MAX_PAUSE_S, PAUSE_S, OpenerPatience


def refuses(patience: OpenerPatience, now: float, *, version: int = 1, opener: str = "ann") -> bool:
    return patience.refuses(opener, version=version, limit_s=10.0, now=now)


def test_rounds_that_fail_at_once_are_forgiven_and_long_ones_are_not() -> None:
    patience = OpenerPatience()
    for _ in range(20):
        patience.left("ann", version=1, after_s=0.5)
        assert not refuses(patience, 0.0)
    patience.left("ann", version=1, after_s=0.5)
    assert refuses(patience, 0.0) and not refuses(patience, 0.0, opener="bob")
    assert refuses(patience, PAUSE_S - 1) and not refuses(patience, PAUSE_S), "then it has as much time again"
    patience.left("ann", version=1, after_s=9.0)
    assert not refuses(patience, PAUSE_S)


def test_a_pause_is_twice_as_long_each_time_until_the_opener_commits() -> None:
    patience, now = OpenerPatience(), 0.0
    for pause_s in (30.0, 60.0, 120.0, 240.0, 480.0, 960.0, MAX_PAUSE_S, MAX_PAUSE_S):
        patience.pause("ann", now)
        patience.pause("ann", now + 1.0)  # it is told once
        assert refuses(patience, now + pause_s - 0.1) and not refuses(patience, now + pause_s)
        now += pause_s
    patience.pause("ann", now)
    patience.forgive("ann", version=1)
    assert not refuses(patience, now)


def test_time_counts_for_one_version() -> None:
    patience = OpenerPatience()
    patience.left("ann", version=1, after_s=9.0)
    patience.left("ann", version=2, after_s=9.0)
    assert not refuses(patience, 0.0, version=2)
    patience.forgive("bob", version=2)
    patience.left("ann", version=2, after_s=9.0)
    assert not refuses(patience, 0.0, version=2)
