"""What placement is told of the others: from statuses alone."""

from typing import Any

import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.network.wire.records import StageClaim, Status
from swarm.pipeline.placement.placement_snapshot import NO_STAGE, Claim, FragmentCosts
from swarm.train.memory import peer_snapshot

RUN = RunConfig(
    name="test", model=ModelConfig(config={"model_type": "gptj"}), data=DataConfig(stdlib=True), fragments=4
)
FRAGMENTS = FragmentCosts((1.0, 1.0, 1.0, 1.0))


def status(**changes: Any) -> Status:
    return Status(**{"run_id": "demo-0123456789ab", "name": "x", "role": "trainer", **changes})


def test_a_peer_is_where_it_serves_and_goes_where_it_says() -> None:
    claim = StageClaim(stage=[2, 4], gain=1.5, heals=True)
    found = peer_snapshot.snapshot_of_peers(
        RUN,
        {
            "a": status(serving=[0, 2], speed=7.0),
            "b": status(serving=[0, 1], target=[0, 3], speed=2.0, claim=claim),
            "c": status(target=[3, 4], speed=1.0),
        },
        FRAGMENTS,
    )
    a, b, c = found.peers
    assert (a.serving, a.target, a.speed, a.claim) == ((0, 2), (0, 2), 7.0, None)
    assert (b.serving, b.target, b.claim) == ((0, 1), (0, 3), Claim((2, 4), 1.5, heals=True))
    assert (c.serving, c.target) == (NO_STAGE, (3, 4)), "it is still loading"


@pytest.mark.parametrize(
    "changes",
    [
        {"leaving": True},
        {"role": "rendezvous"},
        {"role": "observer"},
        {"serving": [2, 200]},
        {"target": [3, 1]},
    ],
)
def test_leaving_or_invalid_peer_is_omitted(changes: dict[str, Any]) -> None:
    odd = status(**{"serving": [0, 2], "speed": 1.0, **changes})
    found = peer_snapshot.snapshot_of_peers(RUN, {"x": odd, "y": status(speed=1.0)}, FRAGMENTS)
    assert [holder.peer_id for holder in found.peers] == ["y"]


def test_peer_without_a_speed_gets_the_median() -> None:
    statuses = {
        "a": status(speed=4.0),
        "b": status(tokens_per_s=2.0),
        "c": status(speed=100.0),
        "d": status(serving=[0, 1]),
    }
    assert peer_snapshot.reported_speed(RUN, statuses["b"]) == 8.0, (
        "a peer with the whole model tells tokens of all fragments"
    )
    assert peer_snapshot.median_speed(RUN, statuses) == 8.0
    assert peer_snapshot.snapshot_of_peers(RUN, statuses, FRAGMENTS).peers[3].speed == 8.0
    assert peer_snapshot.median_speed(RUN, {}) == peer_snapshot.median_speed(RUN, {"d": statuses["d"]}) == 1.0


def test_placements_are_reused_if_only_claims_change() -> None:
    statuses = {"a": status(serving=[0, 2], speed=1.0)}
    first = peer_snapshot.snapshot_of_peers(RUN, statuses, FRAGMENTS)
    claimed = {"a": status(serving=[0, 2], speed=1.0, claim=StageClaim(stage=[1, 3], gain=2.0))}
    second = peer_snapshot.snapshot_of_peers(RUN, claimed, FRAGMENTS, like=first)
    assert second._places is first._places and second.claims["a"].stage == (1, 3)
    moved = peer_snapshot.snapshot_of_peers(RUN, {"a": status(serving=[1, 3], speed=1.0)}, FRAGMENTS, like=first)
    assert moved._places is not first._places
