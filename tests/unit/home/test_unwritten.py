"""A running peer says that a record is not written, and writes it as soon as there is room."""

import pytest

from swarm.home.run_store import RunStore
from swarm.home.unwritten import RecordWatch
from tests.full_disk import FullDisk


@pytest.fixture
def watch(tmp_path):
    watch = RecordWatch(tmp_path)
    yield watch
    watch.close()


def test_failure_is_reported_once_and_the_newest_content_is_written_later(tmp_path, watch):
    names = RunStore(tmp_path).names
    names.write_soon("old")
    assert not watch.poll()
    with FullDisk(tmp_path):
        names.write_soon("new")
        [warning] = watch.poll()
        names.write_soon("newest")
        assert not watch.poll() and names.read_text() == "old"
    assert "names.json: the disk is full" in warning.text
    [end] = watch.poll()
    assert (end.topic, end.is_over, names.read_text()) == (warning.topic, True, "newest")


@pytest.mark.parametrize("later", ["adopted", None])
def test_late_write_does_not_undo_a_later_change(tmp_path, watch, later):
    card = RunStore(tmp_path).scorecard
    with FullDisk(tmp_path):
        card.write_soon("outdated")
    card.write(later) if later else card.delete()
    assert not watch.poll() and card.read_text() == later


def test_records_that_are_lost_with_the_peer_are_named_but_not_those_of_another_home(tmp_path, watch):
    (tmp_path / "other").mkdir()
    with FullDisk(tmp_path):
        RunStore(tmp_path).mailbox_found.write_soon("")
        assert not RecordWatch(tmp_path / "other").close()
        [warning] = watch.close()
    assert "mailbox-found are not stored" in warning.text and not watch.poll()
