"""Hours that cannot work with unshared texts are reported when they are set, and when a friend's hours are seen."""

import json

import pytest

from swarm.cli import limits
from swarm.config import PeerConfig, load_run
from swarm.events import Bus
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.network.wire.records import Status
from swarm.private_data.hours_check import MUST_OVERLAP, HoursWatch, hours_note
from tests.swarm.support import write_run

RUN_ID = "tiny-0123456789ab"


@pytest.mark.parametrize(
    ("options", "is_noted"),
    [
        ({"new_swarm": True, "model": "a/b", "data": ".", "private": True}, True),
        ({"new_swarm": True, "model": "a/b", "data": ".", "private": True, "share_text": True}, False),
        ({"new_swarm": True, "model": "a/b", "data": "hub/data-set", "private": True}, False),
        ({"new_swarm": True, "model": "a/b", "data": "."}, False),
        ({"initial_peers": ["/ip4/127.0.0.1"], "ticket": "word", "data": "."}, True),
        ({"initial_peers": ["/ip4/127.0.0.1"], "ticket": "word"}, False),
    ],
)
def test_a_command_with_hours_and_an_unshared_text_gets_a_note(tmp_path, options, is_noted):
    home = str(tmp_path / "home")
    assert hours_note(PeerConfig(home=home, hours="22:00-07:00", **options)) == MUST_OVERLAP * is_noted
    assert not hours_note(PeerConfig(home=home, **options))


@pytest.mark.parametrize("is_shared", [False, True])
def test_hours_that_are_set_for_a_running_peer_get_the_note_too(tmp_path, monkeypatch, capsys, is_shared):
    run = load_run(write_run(tmp_path, access={"join": "invite"}, share_text=is_shared, averaging={"adaptive": True}))
    with Home.open(tmp_path / "home") as home:
        save_run(run, home)
    monkeypatch.setattr(limits, "ask_peer", lambda *_, changes: {"limits": changes, "pause": ""})
    assert limits.main(["--hours", "22-7", "--home", str(home.path)]) == 0
    assert ("cannot take turns" in " ".join(capsys.readouterr().err.split())) != is_shared


def warnings_of(tmp_path, holders, *moments):
    """What the owner is told at each moment. A holder that is None stands for the shared text."""
    texts = [
        {"tokens": 100 + number, "num_bytes": 0 if holder is None else 50, "holder": holder or "owner", "name": "x"}
        for number, holder in enumerate(holders)
    ]
    store = RunStore(tmp_path)
    store.amendment.write(json.dumps({"changes": {}, "texts": texts, "signature": "0" * 128}))
    events = []
    watch = HoursWatch(store, Bus(events.append))
    for hours in moments:
        statuses = {name: Status(run_id=RUN_ID, name=name, role="trainer", hours=one) for name, one in hours.items()}
        watch.poll("owner", statuses)
    return ["over" if event.is_over else event.text.partition(" do not overlap")[0] for event in events]


@pytest.mark.parametrize("holders", [("owner", "ada"), (None, "ada"), (None, "owner")])
def test_a_friend_whose_hours_are_apart_is_named_until_they_overlap(tmp_path, holders):
    apart = {"owner": "22:00-06:00", "ada": "06:00-14:00"}
    said = warnings_of(tmp_path, holders, apart, apart, apart | {"ada": "05:00-14:00"})
    assert said == ["your hours and those of ada", "over"]


@pytest.mark.parametrize(
    ("holders", "adas_hours"),
    [([None], "06:00-14:00"), (["owner"], "06:00-14:00"), (["owner", "ada"], ""), (["owner", "ada"], "no hours")],
    ids=["shared", "copies of one text", "always on", "malformed"],
)
def test_hours_that_can_work_get_no_warning(tmp_path, holders, adas_hours):
    assert not warnings_of(tmp_path, holders, {"owner": "22:00-06:00", "ada": adas_hours})
