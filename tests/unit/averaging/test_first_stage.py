"""When a first stage beside whole peers is worth their time."""

from dataclasses import replace

import pytest

from swarm.averaging.seats.surplus import SLOW_UPLINK, TOO_FEW_LAYERS, dependence_of, reason_to_stand_by
from swarm.config import load_run
from swarm.network.wire.records import Status, Tip
from tests.swarm.support import write_run

TIP = Tip(version=1, digest="0" * 64, tokens=1)


@pytest.fixture
def run(tmp_path):
    averaging = {"adaptive": True, "tokens_per_round": 512}
    return load_run(
        str(write_run(tmp_path, access={"join": "invite"}, share_text=True, averaging=averaging, fragments=4))
    )


def status(first=0, end=4, **fields):
    tips = [TIP if first <= index < end else None for index in range(4)]
    return Status.model_construct(tips=tips, **{"tokens_per_s": 100.0} | fields)


@pytest.mark.parametrize(
    "steps, covered, upload_s, reason",
    [
        (100, 3, 0, TOO_FEW_LAYERS),
        (1000, 1, 0, TOO_FEW_LAYERS),
        (1000, 2, 5, ""),
        (1000, 2, 200, SLOW_UPLINK),
        (100_000, 2, 200, ""),
    ],
)
def test_the_gain_depends_on_the_run_the_layers_and_the_line(run, steps, covered, upload_s, reason):
    run = replace(run, train=replace(run.train, total_tokens=steps * run.train.step_tokens))
    for others in ([status(), status()], [status(), status(tokens_per_s=0.0)]):
        assert reason_to_stand_by(run, others, covered=covered, model_bytes=1e6, upload_s=upload_s) == reason


def test_a_stage_trains_until_a_whole_peer_has_been_timed(run):
    assert not reason_to_stand_by(run, [status(tokens_per_s=0.0)], covered=1, model_bytes=1e6, upload_s=0)


def test_only_layers_that_no_stage_holds_depend_on_whole_peers(run):
    def covered(*others, held=(0,)):
        found = dependence_of(run, held, dict(enumerate(others)), total_tokens=1)
        return found and found.covered

    assert covered(status()) == 1
    assert covered(status(), status(1, 3)) == 3
    assert covered(status(), status(1, 4, leaving=True)) == 1
    assert covered(status(), status(1, 4)) is None
    assert covered(status(leaving=True), status(duty="surplus")) is None
    assert covered(status(), held=range(4)) is None
    assert covered(status(), held=[]) is None


def test_later_stages_decide_like_the_first_one(run):
    def found(held, *stages):
        return dependence_of(run, held, dict(enumerate([status(), *stages])), total_tokens=1)

    assert found([1], status(0, 1, duty="surplus")) == found([0], status(1, 2, duty="surplus")) is not None
    assert found([2, 3], status(0, 2, duty="surplus")) is None
    assert found([2, 3]).covered == 0


@pytest.mark.parametrize("whole_peers", [1, 2, 20])
def test_a_later_stage_without_a_first_one_stands_by_in_the_longest_run(run, whole_peers):
    run = replace(run, train=replace(run.train, total_tokens=10**6 * run.train.step_tokens))
    assert reason_to_stand_by(run, [status()] * whole_peers, covered=0, model_bytes=1e6, upload_s=0)


def test_strangers_and_peers_without_its_text_do_not_displace_a_stage(run):
    is_open = replace(run, access=replace(run.access, join="open"))
    for other in (is_open, replace(run, share_text=False)):
        assert dependence_of(other, [0], {"whole": status()}, total_tokens=1) is None
