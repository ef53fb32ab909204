"""Peers, home folders and exports of the released program go on with this one."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from swarm.session.local_swarm import ALL_FILES, LocalPeer, LocalSwarm, agree

from swarm import evaluate, export
from swarm.averaging.commits.messages import RoundProposal
from swarm.errors import ConfigError
from swarm.train.storage import state_file
from tests.compat.released import run_in
from tests.swarm.support import InProcessPeer, peers_in_process, wait_until, write_run

pytestmark = pytest.mark.timeout(600)
PATIENCE_S = 240.0


@dataclass(frozen=True)
class Meeting:
    """A swarm of one released peer and one of today, which have trained together and left."""

    home: Path
    """of the released peer"""
    peer: LocalPeer
    released_events: list[dict[str, Any]]
    events: list[dict[str, Any]]


@pytest.fixture(scope="module")
def run_file(tmp_path_factory) -> Path:
    return write_run(tmp_path_factory.mktemp("run"), format=None, averaging={"tokens_per_round": 500})


@pytest.fixture(scope="module")
def joined(released, run_file, tmp_path_factory) -> Meeting:
    """The released peer starts the run, and the one of today joins it; both hold the whole model."""
    events: list[dict[str, Any]] = []
    folder = tmp_path_factory.mktemp("joined")
    with (
        LocalSwarm(folder, folder=released, on_event=lambda _, event: events.append(event)) as swarm,
        peers_in_process() as make,
    ):
        old = swarm.start_peer("--new-swarm", "--run", str(run_file))
        swarm.wait_for(lambda: "ready" in old.newest, timeout_s=PATIENCE_S, what="the released peer")
        new = make(folder / "new", initial_peers=old.last("ready", "maddrs"))
        new.join()
        new.participant.start()
        swarm.wait_for(
            lambda: {fragment for fragment, _ in shared_rounds(events)} == {0, 1},
            timeout_s=PATIENCE_S,
            what="a round of each fragment by both",
        )
        new.participant.leave()
        swarm.finish()
        return Meeting(old.home, old, events, [event.as_json() for event in new.events])


@pytest.fixture(scope="module")
def started(released, run_file, tmp_path_factory) -> Meeting:
    """The peer of today starts a run of format 1; the released one joins, holds fragment 0 and copies fragment 1."""
    events: list[dict[str, Any]] = []
    folder = tmp_path_factory.mktemp("started")
    (folder / "run.yaml").write_text(f"format: 1\n{run_file.read_text()}")
    with (
        LocalSwarm(folder, folder=released, on_event=lambda _, event: events.append(event)) as swarm,
        peers_in_process() as make,
    ):
        new = make(folder / "new", new_swarm=True, run=str(folder / "run.yaml"))
        new.join()
        new.participant.start_averaging()
        old = swarm.start_peer("--initial-peers", *new.maddrs, "--fragments", "0:1")
        swarm.wait_for(lambda: "ready" in old.newest, timeout_s=PATIENCE_S, what="the released peer")
        new.participant.start_training()
        swarm.wait_for(
            lambda: bool(shared_rounds(events)) and spare_version(old.home) > 0,
            timeout_s=PATIENCE_S,
            what="a round by both, and a spare copy",
        )
        new.participant.leave()
        swarm.finish()
        return Meeting(old.home, old, events, [event.as_json() for event in new.events])


def rounds(events: list[dict[str, Any]]) -> dict[tuple[int, int], dict[str, Any]]:
    """(fragment, version) -> the event."""
    return {(event["fragment"], event["version"]): event for event in events if event["event"] == "round"}


def shared_rounds(events: list[dict[str, Any]]) -> set[tuple[int, int]]:
    return {key for key, event in rounds(events).items() if event["contributors"] == 2}


def spare_version(home: Path) -> int:
    """Of fragment 1; 0 where there is none."""
    files = list(home.glob("runs/*/spares/fragment-001.safetensors"))
    return state_file.read_tip(files[0])[1].version if files else 0


def run_id(events: list[dict[str, Any]]) -> str:
    return next(event["run_id"] for event in events if event["event"] == "ready")


@pytest.mark.parametrize("who", ["joined", "started"])
@pytest.mark.slow
def test_a_released_peer_and_one_of_today_make_the_same_rounds(who, request):
    meeting = request.getfixturevalue(who)
    released, today = rounds(meeting.released_events), rounds(meeting.events)
    both = released.keys() & today.keys()
    assert shared_rounds(meeting.released_events) & shared_rounds(meeting.events), "both contributed to one round"
    assert {key: released[key]["digest"] for key in both} == {key: today[key]["digest"] for key in both}
    assert run_id(meeting.released_events) == run_id(meeting.events)


@pytest.mark.slow
def test_two_of_each_train_together_and_the_new_ones_go_on_in_the_new_format(released, tmp_path):
    whole: dict[tuple[int, int], int] = {}
    """(fragment, version) -> peers that say that four have contributed"""

    def hear(peer: LocalPeer, event: dict[str, Any]) -> None:
        if event["event"] == "round" and event["contributors"] == 4:
            key = event["fragment"], event["version"]
            whole[key] = whole.get(key, 0) + 1

    run = write_run(tmp_path, format=None, averaging={"tokens_per_round": 2000})
    with (
        LocalSwarm(tmp_path / "released", folder=released, on_event=hear) as old,
        LocalSwarm(tmp_path / "today", on_event=hear) as today,
        peers_in_process() as make,
    ):
        first = old.start_peer("--new-swarm", "--run", str(run))
        old.wait_for(lambda: "ready" in first.newest, timeout_s=PATIENCE_S, what="the first peer")
        join = ["--initial-peers", *first.last("ready", "maddrs")]
        old.start_peer(*join)
        today.start_peer(*join, *ALL_FILES)
        here = make(tmp_path / "here", initial_peers=join[1:])
        here.join()
        here.participant.start()
        averager = here.participant.averager
        seen: dict[tuple[int, int], RoundProposal] = {}
        """A peer keeps only its newest commits, so they are collected all along."""

        def collect() -> None:
            for commits in averager.commits(averager.states()).values():
                seen.update({(one.proposal.fragment, one.proposal.version): one.proposal for one in commits})

        def rounds_of_four() -> int:
            collect()
            today.pump()
            return sum(peers == 3 for peers in whole.values())

        old.wait_for(lambda: rounds_of_four() >= 20, timeout_s=PATIENCE_S, what="20 rounds of all four")
        released_ids = {peer.last("ready", "peer_id") for peer in old.peers}

        def released_peers_have_exited() -> bool:
            collect()
            return not old.running()

        for peer in old.peers:
            peer.process.terminate()
        old.wait_for(released_peers_have_exited, timeout_s=PATIENCE_S, what="the released peers to leave")
        old.finish()
        # A holder decides the format for as long as it is there, also in rounds to which it does not contribute.
        versions = [state.version for state in averager.states()]

        def next_formats() -> list[list[int]]:
            """Of each fragment, in its first three rounds after the exit."""
            collect()
            later = [one for _, one in sorted(seen.items()) if one.version > versions[one.fragment]]
            return [[one.format for one in later if one.fragment == fragment][:3] for fragment in range(2)]

        today.wait_for(
            lambda: all(len(formats) == 3 for formats in next_formats()),
            timeout_s=PATIENCE_S,
            what="three more rounds of each fragment",
        )
        together = {(one.fragment, one.format) for one in seen.values() if released_ids & set(one.members)}
        assert together == {(0, 1), (1, 1)}
        assert all(2 in formats for formats in next_formats())
        here.participant.leave()
        today.finish()
        [other], mine = today.peers, rounds([event.as_json() for event in here.events])
        assert agree([*old.peers, other]) and len(mine.keys() & other.digests.keys()) >= 20
        assert all(event["digest"] == other.digests.get(key, event["digest"]) for key, event in mine.items())


@pytest.mark.slow
def test_a_run_has_the_same_id_whichever_program_starts_it(joined, started):
    assert run_id(joined.released_events) == run_id(started.events)


@pytest.mark.slow
def test_json_events_keep_their_keys(started):
    keys = {event["event"]: set(event) for event in started.events}
    released = {event["event"]: set(event) for event in started.released_events}
    assert {"check", "ready", "progress", "round", "left"} <= released.keys()
    missing = {kind: sorted(old - keys[kind]) for kind, old in released.items() if kind in keys and old - keys[kind]}
    assert not missing, f"keys that JSON events have lost: {missing}"


@pytest.mark.slow
def test_a_released_home_folder_is_resumed(started, tmp_path):
    home = Path(shutil.copytree(started.home, tmp_path / "home"))
    version, digest = started.peer.tips[0]
    with peers_in_process() as make:
        unsure = make(home)
        with pytest.raises(ConfigError, match="which of yours it may read") as caught:  # it reads files of this machine
            unsure.join()
        assert "whether you started this run yourself is not known" in caught.value.why
        unsure.close()
        peer: InProcessPeer = make(home, data="/")
        known = set(peer.home.address_book)
        peer.join()
        others = next(event for event in started.events if event["event"] == "ready")["maddrs"]
        assert known & set(others), "the address book"
        assert peer.tips()[0] == (version, digest), "the checkpoint"
        assert peer.tips()[1][0] == spare_version(started.home) > 0, "the spare copy"
        tokens = peer.participant.averager.states()[0].tokens
        peer.participant.start()
        ready = next(event.as_json() for event in peer.events if event.kind == "ready")
        assert ready["peer_id"] == started.peer.last("ready", "peer_id"), "the identity"
        assert ready["run_id"] == started.peer.last("ready", "run_id")
        wait_until(lambda: peer.tips()[0][0] > version, timeout_s=PATIENCE_S, what="the next round")
        assert peer.participant.averager.states()[0].tokens > tokens > 0
        peer.participant.leave()


@pytest.mark.slow
def test_a_released_home_folder_and_a_released_export_are_read(released, joined, tmp_path, capsys):
    old, new = tmp_path / "old", tmp_path / "new"
    arguments = ["--home", str(joined.home), "--json"]
    theirs = json.loads(run_in(released, "scripts/export.py", str(old), *arguments))
    assert export.main([str(new), *arguments]) == 0
    ours = json.loads(capsys.readouterr().out)
    assert {**ours, "folder": ""} == {**theirs, "folder": "", "is_best": False, "is_complete": False}
    assert (new / "model.safetensors").read_bytes() == (old / "model.safetensors").read_bytes()
    assert evaluate.main([str(old), "--json", "--sequences", "4"]) == 0
    assert 0 < json.loads(capsys.readouterr().out)["nats_per_token"] < 6
