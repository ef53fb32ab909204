"""The names and the long runs of releases 0.6 and later keep working."""

import importlib

import pytest

from swarm.host.saved_run import saved_runs
from swarm.host.store.run_store import RunStore
from swarm.peer.local_swarm import LocalSwarm
from tests.compat import test_python
from tests.compat.released import ROOT
from tests.compat.test_peers import PATIENCE_S, rounds, shared_rounds
from tests.swarm.support import peers_in_process, write_run

TOTAL_TOKENS = 300_000
FORMATS = {"sixth_release": 6, "seventh_release": 7, "eighth_release": 8}


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", FORMATS)
def test_released_names_and_modules_are_there(request, name):
    release = request.getfixturevalue(name)
    test_python.test_released_names_are_there_and_take_the_same_arguments(request, name)
    # Only the modules that have moved are imported, since some others need the libraries of Windows.
    for path in (release / "swarm").rglob("*.py"):
        if not (ROOT / path.relative_to(release)).exists():
            importlib.import_module(test_python.module_name(release, path))


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FORMATS)
def test_a_half_finished_long_run_resumes_and_trains_with_a_peer_of_its_release(request, name, tmp_path):
    release = request.getfixturevalue(name)
    averaging = {"long_run": True, "adaptive": True, "tokens_per_round": 1000}
    file = write_run(tmp_path, format=None, share_text=True, train={"total_tokens": TOTAL_TOKENS}, averaging=averaging)
    with LocalSwarm(tmp_path, folder=release) as swarm:
        starter = swarm.start_peer("--new-swarm", "--run", str(file), "--no-validation")
        swarm.wait_for(lambda: starter.last("round", "version") >= 9, timeout_s=PATIENCE_S, what="half of the run")
        swarm.finish()
    [run] = saved_runs(starter.home)
    stored_tokens = RunStore.of(starter.home, run.run_id).progress(run).tokens
    assert (run.format, run.train.optimizer) == (FORMATS[name], "muon")
    assert run.averaging.lookahead == (run.format >= 7)
    assert TOTAL_TOKENS / 3 < stored_tokens < TOTAL_TOKENS

    events = []
    with (
        LocalSwarm(tmp_path / "friend", folder=release, on_event=lambda _, event: events.append(event)) as swarm,
        peers_in_process() as make,
    ):
        owner = make(starter.home, new_swarm=True, run=str(file), no_validation=True)
        owner.join()
        averager = owner.participant.averager
        assert owner.participant.run.run_id == run.run_id
        assert averager.swarm_tokens() == stored_tokens
        friend = swarm.start_peer("--no-validation", "--initial-peers", *owner.maddrs)
        averager.take_turn = lambda: "ready" in friend.newest  # or the run would end before the friend has joined
        owner.participant.start()
        swarm.wait_for(
            lambda: len(shared_rounds(events)) >= 8 and any(state.buffers[0].any() for state in averager.states()),
            timeout_s=PATIENCE_S,
            what="rounds of both with outer momentum",
        )
        swarm.finish()
    old = rounds(events)
    new = rounds([event.as_json() for event in owner.events])
    common = shared_rounds(events) & new.keys()
    assert len(common) >= 6
    assert all(old[key]["digest"] == new[key]["digest"] for key in common)
