"""Spare copies on a disk: within their room, checked when read, and whole when the disk is full."""

import resource
import signal
from pathlib import Path

import pytest
import torch

from simulators.forked import Forked
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import Checkpoint, write_checkpoint
from swarm.checkpoint.spare_disk import SpareDisk
from swarm.errors import DiskFull, HomeError
from swarm.home.run_store import RunStore
from swarm.store import garbage
from swarm.store.garbage import copies_budget_bytes, spare_budget_bytes
from swarm.store.models import Wanted, newest_model
from swarm.store.state_file import file_bytes
from tests.buses import warning_bus
from tests.unit.checkpoint.test_state_io import tip_of
from tests.unit.store.support import file_of, object_names

NUMELS = {0: 512, 1: 256, 2: 512}


def state(fragment: int, version: int = 1) -> GlobalState:
    generator = torch.Generator().manual_seed(100 * fragment + version)
    weights, momentum = (torch.randn(NUMELS[fragment], generator=generator) for _ in range(2))
    return GlobalState(fragment, version, version * 100, weights, (momentum,))


def make(folder: Path, room: int = 10**6, warnings: list[str] | None = None) -> SpareDisk:
    said = [] if warnings is None else warnings
    return SpareDisk(RunStore(folder), room_bytes=room, numels=NUMELS, num_buffers=1, bus=warning_bus(said.append))


def files(folder: Path) -> list[str]:
    """The references to copies. Nothing but their objects is stored."""
    names = sorted(path.name for path in (folder / "spares").iterdir())
    assert object_names(folder) == sorted(copy_of(folder, int(name)).name for name in names if name.isdigit())
    return names


def copy_of(folder: Path, fragment: int) -> Path:
    return file_of(folder / "spares" / f"{fragment:06d}", fragment)


def test_copies_come_back_after_a_new_start(tmp_path: Path) -> None:
    disk = make(tmp_path)
    assert disk.tips() == {} and disk.read(0) is None
    disk.write(state(0))
    disk.write(state(2, 5))
    disk.write(state(0, 7))
    for again in (disk, make(tmp_path)):
        assert again.tips() == {0: tip_of(state(0, 7)), 2: tip_of(state(2, 5))}
        read = again.read(0)
        assert read is not None and torch.equal(read.weights, state(0, 7).weights)
    assert files(tmp_path) == ["000000", "000002"]


def test_empty_store_creates_no_folder(tmp_path: Path) -> None:
    assert make(tmp_path).tips() == {} and list(tmp_path.iterdir()) == []


def test_without_memory_nothing_is_offered_and_nothing_is_lost(tmp_path: Path) -> None:
    make(tmp_path).write(state(0))
    disk = make(tmp_path)
    disk.stop_offering_space()
    assert disk.room_bytes == 0 and disk.tips() == {0: tip_of(state(0))}, "others may lack it"
    disk.write(state(1))  # a fragment that this peer lets go of, and nobody else has
    assert set(make(tmp_path).tips()) == {0, 1}


def test_copy_over_the_limit_is_refused_and_others_stay(tmp_path: Path) -> None:
    warnings: list[str] = []
    disk = make(tmp_path, make(tmp_path).size_bytes(0) + make(tmp_path).size_bytes(1), warnings)
    disk.write(state(0))
    disk.write(state(1))
    assert not disk.has_room_for(2) and disk.has_room_for(0), "in the place of the older one"
    with pytest.raises(DiskFull, match="--spare-disk"):
        disk.write(state(2))
    disk.write(state(0, 2))
    assert sum(path.stat().st_size for path in (tmp_path / "objects").iterdir()) <= disk.used_bytes() <= disk.room_bytes
    disk.drop(0)
    disk.write(state(2))
    assert set(disk.tips()) == {1, 2}
    assert not warnings


def test_no_room_means_no_copy(tmp_path: Path) -> None:
    disk = make(tmp_path, 0)
    with pytest.raises(DiskFull):
        disk.write(state(1))
    assert not disk.has_room_for(1) and not (tmp_path / "spares").exists()


def test_a_start_with_less_room_lets_go_of_the_copies_with_fewest_tokens(tmp_path: Path) -> None:
    disk = make(tmp_path)
    for copy in (state(0, 5), state(1, 9), state(2, 7)):
        disk.write(copy)
    assert set(make(tmp_path, disk.size_bytes(1) + disk.size_bytes(2)).tips()) == {1, 2}
    assert set(make(tmp_path, disk.size_bytes(1)).tips()) == {1}
    assert make(tmp_path, 0).tips() == {} and files(tmp_path) == []


@pytest.mark.parametrize("position", [-1, 400, 2000])
def test_damaged_copy_is_dropped_with_a_warning(tmp_path: Path, position: int) -> None:
    warnings: list[str] = []
    disk = make(tmp_path, warnings=warnings)
    disk.write(state(0))
    path = copy_of(tmp_path, 0)
    content = bytearray(path.read_bytes())
    content[position] ^= 4
    path.write_bytes(bytes(content))
    assert disk.read(0) is None and disk.tips() == {} and not path.exists()
    assert len(warnings) == 1 and "spare copy of fragment 0 is damaged and was dropped" in warnings[0]
    disk.write(state(0))
    assert disk.read(0) is not None


@pytest.mark.parametrize("content", [b"", b"nothing", b"\x10" + b"\0" * 7 + b'{"a":1}        '])
def test_a_start_finds_damage_in_what_files_say_and_leaves_what_is_not_its_own(tmp_path: Path, content: bytes) -> None:
    disk = make(tmp_path)
    disk.write(state(0))
    disk.write(state(1))
    folder = tmp_path / "spares"
    copy_of(tmp_path, 0).write_bytes(content)
    copy_of(tmp_path, 1).with_name(f".{copy_of(tmp_path, 1).name}.abc.tmp").write_bytes(b"half of it")
    (folder / "notes.txt").write_bytes(b"somebody's")
    warnings: list[str] = []
    assert set(make(tmp_path, warnings=warnings).tips()) == {1}
    assert files(tmp_path) == ["000001", "notes.txt"]
    assert len(warnings) == 1 and "was dropped" in warnings[0]


def test_a_copy_under_another_s_name_or_of_another_run_is_dropped(tmp_path: Path) -> None:
    disk = make(tmp_path)
    disk.write(state(1))
    disk.write(state(0))
    folder = tmp_path / "spares"
    (folder / "000001").rename(folder / "000002")
    (folder / "000000").rename(folder / "000099")
    assert make(tmp_path).tips() == {} and files(tmp_path) == []


def test_missing_copy_is_a_warning(tmp_path: Path) -> None:
    warnings: list[str] = []
    disk = make(tmp_path, warnings=warnings)
    disk.write(state(0))
    copy_of(tmp_path, 0).unlink()
    assert disk.read(0) is None and disk.tips() == {} and len(warnings) == 1


def on_a_full_disk(arguments: list[str]) -> int:
    """A limit on the size of files does what a full disk does: the write fails half way."""
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1500, 1500))
    disk = make(Path(arguments[0]))
    for copy in state(0), state(1, 9):
        with pytest.raises(DiskFull, match="disk is full"):
            disk.write(copy)
    old = disk.read(1)
    assert old is not None and old.version == 1
    return 7


@pytest.mark.nightly
def test_a_full_disk_costs_the_new_copy_only(tmp_path: Path) -> None:
    make(tmp_path).write(state(1))
    forked = Forked(on_a_full_disk, [str(tmp_path)])
    assert forked.wait(60) == 7, forked.stderr.read()
    assert files(tmp_path) == ["000001"], "no half of a file is left behind"


def test_an_unwritable_folder_is_an_error_unless_a_checkpoint_has_the_state(tmp_path: Path) -> None:
    warnings: list[str] = []
    (tmp_path / "spares").write_text("a file")
    disk = make(tmp_path, warnings=warnings)
    with pytest.raises(HomeError):
        disk.write(state(0))
    write_checkpoint(store := RunStore(tmp_path), Checkpoint([state(1)]), num_fragments=3)
    disk.keep(*newest_model(store, Wanted(3)).states)
    assert disk.tips() == {} and len(warnings) == 1 and "is not kept as a spare copy" in warnings[0]


@pytest.mark.parametrize(("free", "share"), [(50 * 10**9, 5 * 10**9), (10**13, 20 * 10**9), (0, 0)])
def test_text_and_results_get_a_tenth_of_what_is_free_and_20_gb_at_most(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, free: int, share: int
) -> None:
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: free)
    assert spare_budget_bytes(None, tmp_path) == share
    assert spare_budget_bytes(0, tmp_path) == 0 and spare_budget_bytes(10**14, tmp_path) == 10**14


@pytest.mark.parametrize(("free_gb", "room_gb"), [(1000, 64), (70, 48), (50, 30), (10, 1)])
def test_copies_get_the_room_for_a_6b_model_that_the_peers_own_files_leave(monkeypatch, tmp_path, free_gb, room_gb):
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: free_gb * 10**9)
    assert copies_budget_bytes(None, RunStore(tmp_path), checkpoint_bytes=3 * 10**9) == room_gb * 10**9
    assert copies_budget_bytes(0, RunStore(tmp_path), checkpoint_bytes=0) == 0


def test_copies_from_an_earlier_start_do_not_shrink_their_own_room(monkeypatch, tmp_path):
    store = RunStore(tmp_path)
    store.objects.mkdir()
    (store.objects / "fragment-copy").write_bytes(bytes(600))
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 400)
    assert copies_budget_bytes(None, store, checkpoint_bytes=10) == 850


def test_checkpoints_of_fragments_that_were_held_before_are_found(tmp_path: Path) -> None:
    def versions() -> list[int]:
        return [one.version for index in NUMELS for one in newest_model(store, Wanted(3, [index])).states]

    store = RunStore(tmp_path)
    assert versions() == []
    for held in ([state(0, 3), state(1, 3)], [state(1, 4)], [state(1, 5), state(2, 5)]):
        write_checkpoint(store, Checkpoint(held), num_fragments=3)
    assert versions() == [3, 5, 5]
    (store.checkpoints / "000003" / "manifest.json").write_text("damaged")
    assert versions() == [3, 4]


def test_a_stored_state_becomes_a_copy_without_a_second_file(tmp_path: Path) -> None:
    store = RunStore(tmp_path)
    path = write_checkpoint(store, Checkpoint([state(1)]), num_fragments=3)
    make(tmp_path).keep(*newest_model(store, Wanted(3)).states)
    garbage.drop(store, [path])
    assert files(tmp_path) == ["000001"] and make(tmp_path).read(1).digest == state(1).digest


def test_sizes_are_those_of_the_files_and_no_less(tmp_path: Path) -> None:
    disk = make(tmp_path)
    disk.write(state(0))
    assert 4 * 2 * 512 < copy_of(tmp_path, 0).stat().st_size <= disk.size_bytes(0)
    assert disk.size_bytes(0) == file_bytes(512, 1)
