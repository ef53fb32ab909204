"""What the trainer of a real peer does in each position: as a whole model, with offloading, and as a first or last
stage."""

import math
from collections import defaultdict

import pytest

from swarm.events import Round, Warning
from swarm.model.compute.compile_trials import CompileTrials
from swarm.train.memory.mode_selector import MemoryModeSelector
from swarm.train.optim import step_size
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.schedule import TrainingSchedule
from tests.swarm.support import peers_in_process, wait_until, write_run

WHOLE = ["0:2"]
STAGES = ["0:1", "1:2"]
WAIT_S = 120


def start(make, folder, spans, **changes):
    peers = []
    for span in spans:
        entry = (
            {"initial_peers": peers[0].maddrs}
            if peers
            else {"new_swarm": True, "run": str(write_run(folder, **changes))}
        )
        peers.append(make(folder / f"peer-{len(peers)}", fragments=span, **entry))
        peers[-1].join()
        peers[-1].participant.start()
    return peers


def wait_for_rounds(peers, count):
    def rounds(peer):
        assert peer.participant.trainer.error is None
        return sum(isinstance(event, Round) for event in peer.events)

    goals = {peer: rounds(peer) + count for peer in peers}
    wait_until(lambda: all(rounds(peer) >= goals[peer] for peer in peers), timeout_s=WAIT_S, what="rounds")


def warnings_of(peer):
    return " ".join(event.text for event in peer.events if isinstance(event, Warning))


@pytest.mark.slow
@pytest.mark.parametrize("spans", [WHOLE, STAGES], ids=["whole", "stages"])
def test_a_slow_peer_of_a_long_run_takes_partial_steps_and_tries_to_compile(tmp_path, monkeypatch, spans):
    rates = defaultdict(list)
    compiling = set()
    monkeypatch.setattr(step_size, "fewest_step_rows", lambda run, width: 1)
    monkeypatch.setattr(step_size, "SLOW_STEP_S", 0.0)
    monkeypatch.setattr("swarm.train.fast_paths.FEWEST_PARAMETERS", 0)
    monkeypatch.setattr(TrainingSchedule, "learning_rate", lambda self: 0.01)
    monkeypatch.setattr(FragmentOptimizer, "step", lambda self, rate: rates[self].append(rate))
    monkeypatch.setattr(CompileTrials, "try_if_due", lambda self, *_, **__: compiling.add(self))
    with peers_in_process() as make:
        peers = start(make, tmp_path, spans, averaging={"long_run": True, "adaptive": True})
        assert all(peer.participant.trainer.may_compile for peer in peers)
        wait_until(lambda: sum(0.005 in own for own in list(rates.values())) == 2, timeout_s=30, what="half the rate")
    assert len(compiling) == len(spans)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("spans", [WHOLE, STAGES], ids=["whole", "stages"])
def test_real_peers_learn_in_the_leanest_mode(tmp_path, monkeypatch, spans):
    monkeypatch.setattr(
        MemoryModeSelector, "best", lambda self, part, why: self._offloading_planners[-1].plan_span(part, why)
    )
    with peers_in_process() as make:
        peers = start(make, tmp_path, spans, averaging={"tokens_per_round": 1000}, train={"warmup_tokens": 0})
        wait_for_rounds(peers, 2)
        wait_until(lambda: peers[0].participant.trainer.loss < 4, timeout_s=WAIT_S, what="a lower loss")
        assert all("Adafactor, layers offloaded" in peer.participant.plan.description for peer in peers)


@pytest.mark.nightly
@pytest.mark.parametrize("value", [math.nan, 1e30])
def test_a_later_stage_recovers_from_its_own_accident(tmp_path, value):
    with peers_in_process() as make:
        peers = start(make, tmp_path, STAGES, averaging={"tokens_per_round": 10**6, "max_round_s": 600.0})
        first, last = (peer.participant.trainer for peer in peers)
        wait_until(lambda: last.tokens, timeout_s=WAIT_S, what="training")
        last.boundary.submit(lambda: last.step.parameters["transformer.ln_f.weight"].data.fill_(value))
        wait_until(lambda: "This stage continues" in warnings_of(peers[1]), timeout_s=30, what="the warning")
        tokens = first.tokens
        wait_until(lambda: first.tokens > tokens + 2000, timeout_s=WAIT_S, what="further training")
        assert "collapsed" not in warnings_of(peers[0])
