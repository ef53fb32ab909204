"""Names of contributors outlast their presence, and the restarts of the peer that knows them."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarm.home.run_store import RunStore
from swarm.home.unwritten import RecordWatch
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Status
from swarm.peer.reports.contributor_book import MAX_KEPT_NAMES, ContributorBook, learned_names, read_names


def called(name: str) -> Status:
    return Status(run_id="run-" + "0" * 12, name=name, role="trainer")


def book(folder: Path) -> ContributorBook:
    network: Any = SimpleNamespace(endpoint=None, directory=None)
    return ContributorBook(RunStore(folder), network, num_fragments=2)


def averager(*tables: dict[str, int]) -> Any:
    return SimpleNamespace(states=lambda: [SimpleNamespace(fragment=i, credit=t) for i, t in enumerate(tables)])


def test_departed_peer_keeps_credit_and_name(tmp_path: Path) -> None:
    holds = averager({"ada": 300, "bob": 100}, {"ada": 100})
    present = {"ada": called("Ada"), "bob": called(friendly_name("bob")), "eve": called("Eve")}
    credit = {"ada": 200, "bob": 50}
    assert book(tmp_path).poll(None, present) == ({}, {}), "nothing is known yet"
    first = book(tmp_path)
    assert first.poll(holds, present) == (credit, {"ada": "Ada"}), "Eve has trained nothing"
    assert first.poll(None, present)[0] == credit, "also after this peer has left"
    first.save(holds, {})
    assert book(tmp_path).poll(holds, {}) == (credit, {"ada": "Ada"})
    assert book(tmp_path).poll(holds, {"ada": called("Countess")})[1] == {"ada": "Countess"}


def test_a_peer_that_contributes_and_leaves_between_two_checkpoints_keeps_its_name(tmp_path: Path) -> None:
    names = book(tmp_path)
    names.note_names({"ada": called("Ada"), "eve": called("Eve")})
    names.note_names({})
    names.save(averager({"ada": 300}), {})
    assert read_names(RunStore(tmp_path)) == {"ada": "Ada", "eve": "Eve"}, "Eve may train while this peer is away"


@pytest.mark.parametrize("text", ["", "[1]", "{", "[" * 5000, '{"ada": 3}'])
def test_a_damaged_file_has_no_names(tmp_path: Path, text: str) -> None:
    assert read_names(RunStore(tmp_path)) == {}
    (tmp_path / "names.json").write_text(text)
    assert read_names(RunStore(tmp_path)) == {}


def test_saved_names_are_bounded(tmp_path: Path) -> None:
    known = {f"p{number}": "x" for number in range(MAX_KEPT_NAMES)}
    names = learned_names(known, {"ada": called("Ada")}, ["ada"])
    assert len(names) == MAX_KEPT_NAMES and names["ada"] == "Ada" and "p0" not in names
    nowhere = book(tmp_path / "full")
    nowhere.save(averager({"ada": 1}), {"ada": called("Ada")})
    (tmp_path / "full").mkdir()
    RecordWatch(tmp_path).poll()
    assert read_names(RunStore(tmp_path / "full")) == {"ada": "Ada"}
