"""Live peers, home folders and exports of the second release go on with this version, in a run of format 2."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from swarm.session.local_swarm import ALL_FILES, LocalSwarm

from swarm import export
from swarm.train.storage.paused import PAUSED_FOLDER
from tests.compat.released import run_in
from tests.compat.test_peers import PATIENCE_S, Meeting, rounds, run_id, shared_rounds
from tests.swarm.support import peers_in_process, wait_until, write_run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def train_together(release: Path, folder: Path, *, released_starts: bool) -> Meeting:
    """One released peer and one of this version make two rounds of each fragment together, and leave."""
    events: list[dict] = []
    run_file = str(write_run(folder, format=2, averaging={"tokens_per_round": 2000}))
    with (
        LocalSwarm(folder, folder=release, on_event=lambda _, event: events.append(event)) as swarm,
        peers_in_process() as make,
    ):
        if released_starts:
            old = swarm.start_peer("--new-swarm", "--run", run_file)
            swarm.wait_for(lambda: "ready" in old.newest, timeout_s=PATIENCE_S, what="the released peer")
            new = make(folder / "new", initial_peers=old.last("ready", "maddrs"))
            new.join()
            new.participant.start()
        else:
            new = make(folder / "new", new_swarm=True, run=run_file)
            new.join()
            new.participant.start_averaging()
            old = swarm.start_peer("--initial-peers", *new.maddrs, *ALL_FILES)
            swarm.wait_for(lambda: "ready" in old.newest, timeout_s=PATIENCE_S, what="the released peer")
            new.participant.start_training()
        assert new.participant.run.format == 2
        swarm.wait_for(
            lambda: all(sum(index == fragment for index, _ in shared_rounds(events)) >= 2 for fragment in (0, 1)),
            timeout_s=PATIENCE_S,
            what="two rounds of each fragment by both",
        )
        new.participant.leave()
        swarm.finish()
        return Meeting(old.home, old, events, [event.as_json() for event in new.events])


@pytest.fixture(scope="module")
def joined(second_release, tmp_path_factory) -> Meeting:
    return train_together(second_release, tmp_path_factory.mktemp("joined"), released_starts=True)


@pytest.fixture(scope="module")
def started(second_release, tmp_path_factory) -> Meeting:
    return train_together(second_release, tmp_path_factory.mktemp("started"), released_starts=False)


@pytest.mark.parametrize("who", ["joined", "started"])
def test_both_versions_make_the_same_rounds(who, request):
    meeting = request.getfixturevalue(who)
    released, today = rounds(meeting.released_events), rounds(meeting.events)
    both = released.keys() & today.keys()
    assert len(shared_rounds(meeting.released_events) & shared_rounds(meeting.events)) >= 4
    assert {key: released[key]["digest"] for key in both} == {key: today[key]["digest"] for key in both}
    assert run_id(meeting.released_events) == run_id(meeting.events)


def test_json_events_keep_their_keys(joined):
    keys = {event["event"]: set(event) for event in joined.events}
    released = {event["event"]: set(event) for event in joined.released_events}
    assert {"check", "ready", "round"} <= released.keys() & keys.keys()
    assert not {kind: old - keys[kind] for kind, old in released.items() if kind in keys and old - keys[kind]}


def test_a_home_folder_goes_to_this_version_and_back(second_release, joined, tmp_path):
    home = Path(shutil.copytree(joined.home, tmp_path / "home"))
    with peers_in_process() as make:
        peer = make(home)
        peer.join()
        assert peer.tips() == [joined.peer.tips[fragment] for fragment in (0, 1)], "the checkpoint"
        assert joined.peer.last("ready", "peer_id") in peer.participant.averager.states()[0].credit, "the credit"
        peer.participant.start()
        ready = next(event.as_json() for event in peer.events if event.kind == "ready")
        assert all(ready[key] == joined.peer.last("ready", key) for key in ("peer_id", "run_id"))
        wait_until(lambda: peer.tips()[0][0] > joined.peer.tips[0][0], timeout_s=PATIENCE_S, what="the next round")
        peer.participant.leave()
        tokens = peer.participant.swarm_tokens()
    assert list(home.glob(f"runs/*/{PAUSED_FOLDER}/*")), "files that the release does not know"
    said = run_in(
        second_release,
        "-m",
        "swarm.peer",
        "--home",
        str(home),
        "--ui",
        "json",
        "--device",
        "cpu",
        "--until-tokens",
        str(tokens + 1),
    )
    events = [json.loads(line) for line in said.splitlines()]
    assert run_id(events) == ready["run_id"] and events[-1]["event"] == "left"
    assert any("from this peer's checkpoint" in event["text"] for event in events if event["event"] == "check")


def test_both_versions_export_the_same_weights(second_release, joined, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    run_in(second_release, "-m", "swarm.export", str(old), "--home", str(joined.home))
    assert export.main([str(new), "--home", str(joined.home)]) == 0
    assert (new / "model.safetensors").read_bytes() == (old / "model.safetensors").read_bytes()
