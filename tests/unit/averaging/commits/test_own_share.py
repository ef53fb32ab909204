"""A part of a contribution that reducers leave out stays in the drift, but not for ever."""

from swarm.averaging.commits.own_share import SHARE_WINDOW_ROUNDS, OwnShare
from swarm.averaging.state.contribution import KeptShare
from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.events import Bus

RUN = RunConfig(name="a", model=ModelConfig(config={"model_type": "gptj"}), data=DataConfig(stdlib=True))


def test_a_part_that_is_always_left_out_is_discarded_with_one_warning_until_it_is_used_again():
    events = []
    own = OwnShare(RUN, fragment=1, bus=Bus(events.append))

    def commit(first, edge=10):
        kept = KeptShare(0, edge, first), KeptShare(edge, 30, 0.7)
        taken = own.leaving_drift(kept)
        own.record(kept)
        return [one.share for one in taken]

    for number in range(SHARE_WINDOW_ROUNDS - 1):
        assert commit(0.0, edge=10 + number) == [0.0, 0.7], "parts move when reducers come and go"
    assert not events
    assert commit(0.0) == commit(0.0) == [1.0, 0.7]
    assert len(events) == 1 and "that part is discarded" in events[0].text
    assert commit(0.4) == [0.4, 0.7] and commit(0.0) == [0.0, 0.7]


def test_a_much_faster_peer_is_not_warned_that_most_of_its_update_waits():
    for speed, warnings in [(30.0, 0), (1.0, 1)]:
        events = []
        own = OwnShare(RUN, fragment=0, bus=Bus(events.append))
        shares = {own.record((KeptShare(0, 1, 0.2),), speed=speed) for _ in range(SHARE_WINDOW_ROUNDS)}
        assert (shares, len(events)) == ({0.2}, warnings)
