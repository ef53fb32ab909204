"""Checkpoints come back bit for bit, or the one before does, and what was damaged is named."""

import json
import os
import resource
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from simulators.forked import Forked
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint import checkpoint
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.state_io import StateReader
from swarm.errors import DiskFull, HomeError
from swarm.home.run_store import RunStore
from swarm.store import garbage, references
from swarm.store.garbage import KEPT_CHECKPOINTS
from swarm.store.references import MANIFEST
from tests.unit.store.support import file_of, object_names, write_into

NUMELS = [512, 256]


def saved(version: int, *, numels: list[int] = NUMELS) -> Checkpoint:
    generator = torch.Generator().manual_seed(version)
    states = [
        GlobalState(
            index,
            version + index,
            version * 100,
            torch.randn(numel, generator=generator),
            (torch.randn(numel, generator=generator),),
        )
        for index, numel in enumerate(numels)
    ]
    return Checkpoint(states, {"pass": 1, "position": version})


def load(folder: Path, warnings: list[str] | None = None, numels: list[int] = NUMELS) -> Checkpoint | None:
    warn: Callable[[str], None] = (lambda text: None) if warnings is None else warnings.append
    reader = StateReader(dict(enumerate(numels)), 1)
    return checkpoint.load_newest(RunStore(folder.parent), reader, num_fragments=len(numels), warn=warn)


def write(folder: Path, what: Checkpoint) -> Path:
    return write_into(folder, what, num_fragments=len(NUMELS))


def same(one: Checkpoint | None, other: Checkpoint) -> bool:
    return (
        one is not None
        and one.stream == other.stream
        and len(one.states) == len(other.states)
        and all(
            a.digest == b.digest
            and torch.equal(a.weights, b.weights)
            and torch.equal(a.buffers[0], b.buffers[0])
            and (a.fragment, a.version, a.tokens) == (b.fragment, b.version, b.tokens)
            for a, b in zip(one.states, other.states, strict=True)
        )
    )


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def flip(path: Path, position: int, bit: int = 0) -> None:
    data = bytearray(path.read_bytes())
    data[position % len(data)] ^= 1 << bit
    path.write_bytes(data)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """With two checkpoints, 1 and 2."""
    for version in (1, 2):
        write(tmp_path / "checkpoints", saved(version))
    return tmp_path / "checkpoints"


@pytest.fixture
def empty(tmp_path: Path) -> Path:
    return tmp_path / "checkpoints"


def test_the_newest_comes_back_bit_for_bit(folder: Path) -> None:
    warnings: list[str] = []
    assert same(load(folder, warnings), saved(2)) and warnings == []
    assert names(folder) == ["000001", "000002"]
    assert names(folder / "000002") == [MANIFEST] and len(object_names(folder.parent)) == 4


def test_folder_without_checkpoints_loads_none(tmp_path: Path) -> None:
    assert load(tmp_path / "checkpoints") is None and load(tmp_path / "nowhere" / "checkpoints") is None


def test_three_are_kept_on_a_small_disk(empty: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "free_bytes", lambda folder: 0)
    for version in range(1, KEPT_CHECKPOINTS + 4):
        write(empty, saved(version))
        os.utime(max(empty.iterdir()) / MANIFEST, (0, 0))
        garbage.thin_out(RunStore(empty.parent))
        assert same(load(empty), saved(version))
    assert names(empty) == ["000001", "000005", "000006"] and len(object_names(empty.parent)) == 3 * len(NUMELS)


def test_more_than_a_million_are_still_in_order(empty: Path) -> None:
    write(empty, saved(1))
    (empty / "000001").rename(empty / "999999")
    assert write(empty, saved(2)).name == "1000000"
    assert same(load(empty), saved(2))


def test_a_kill_while_writing_leaves_nothing_that_counts(folder: Path) -> None:
    """SIGKILL cleans nothing up: half a folder stays under its temporary name until the next start."""
    half = folder / ".000003.tmp"
    half.mkdir()
    (half / "commits-000.json").write_bytes(b"half")
    (half / MANIFEST).write_text("{}")
    warnings: list[str] = []
    assert same(load(folder, warnings), saved(2)) and warnings == []
    garbage.clear_unfinished(RunStore(folder.parent))
    write(folder, saved(3))
    assert names(folder) == ["000001", "000002", "000003"]
    assert same(load(folder), saved(3))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "damage",
    [
        lambda path: os.truncate(file_of(path, 0), 1000),
        lambda path: os.truncate(file_of(path, 1), 0),
        lambda path: flip(file_of(path, 0), -5),
        lambda path: flip(file_of(path, 1), 3),
        lambda path: (file_of(path, 1)).unlink(),
        lambda path: (path / MANIFEST).unlink(),
        lambda path: os.truncate(path / MANIFEST, 0),
        lambda path: os.truncate(path / MANIFEST, 300),
        lambda path: (path / MANIFEST).write_text("[" * 100_000),
        lambda path: (path / MANIFEST).write_bytes(b"\xff\xfe"),
        lambda path: os.replace(file_of(path, 0), file_of(path, 1)),
        lambda path: [file.unlink() for file in path.iterdir()],
    ],
)
def test_a_damaged_checkpoint_is_named_and_the_one_before_is_taken(
    folder: Path, damage: Callable[[Path], object]
) -> None:
    damage(folder / "000002")
    warnings: list[str] = []
    assert same(load(folder, warnings), saved(1))
    assert len(warnings) == 1 and "000002" in warnings[0]
    assert write(folder, saved(3)).name == "000003", "and the next one can be written all the same"
    assert same(load(folder), saved(3))


@pytest.mark.parametrize(
    ("where", "value"),
    [
        (("fragments", 0, "version"), 3),
        (("fragments", 0, "tokens"), 201),
        (("fragments", 1, "digest"), "0" * 64),
        (("fragments", 0, "version"), -1),
        (("fragments", 0, "version"), 2**64),
        (("fragments", 0, "version"), None),
        (("fragments", 0, "version"), float("inf")),
        (("fragments", 0, "fragment"), 1),
        (("fragments", 0), {}),
        (("fragments", 0), {"version": 2, "tokens": 200, "digest": "0" * 64}),
        (("fragments", 1), "x"),
        (("fragments",), []),
        (("fragments",), None),
        (("fragments",), {}),
        (("fragments", 0, "digest"), "../../identity.key"),
        (("stream",), None),
        (("stream",), 5),
    ],
)
def test_a_manifest_that_says_something_else_is_refused(
    folder: Path, where: tuple[str | int, ...], value: object
) -> None:
    path = folder / "000002" / MANIFEST
    document = json.loads(path.read_text())
    place = document
    for key in where[:-1]:
        place = place[key]
    place[where[-1]] = value
    path.write_text(json.dumps(document))
    warnings: list[str] = []
    assert same(load(folder, warnings), saved(1))
    assert len(warnings) == 1 and "000002" in warnings[0]


@pytest.mark.slow
@settings(max_examples=120, derandomize=True, deadline=None)
@given(position=st.integers(0, 10**6), bit=st.integers(0, 7), file=st.sampled_from([0, 1, 2]))
def test_no_flipped_bit_ever_gets_into_the_swarm(position: int, bit: int, file: int) -> None:
    """The place in the data has no hash of its own; nothing but this peer's choice of text hangs on it."""
    path = [file_of(FLIPPED, 0), file_of(FLIPPED, 1), FLIPPED / MANIFEST][file]
    intact = path.read_bytes()
    try:
        flip(path, position, bit)
        got = load(FLIPPED.parent)
        assert got is not None
        states = Checkpoint(got.states, {})
        assert same(states, Checkpoint(saved(1).states)) or (file == 2 and same(states, Checkpoint(saved(2).states)))
    finally:
        path.write_bytes(intact)


FLIPPED = Path()


@pytest.fixture(autouse=True, scope="module")
def checkpoints_to_flip(tmp_path_factory: pytest.TempPathFactory) -> None:
    global FLIPPED
    folder = tmp_path_factory.mktemp("flipped") / "checkpoints"
    write(folder, saved(1))
    FLIPPED = write(folder, saved(2))


def test_a_checkpoint_of_another_run_is_left_out(folder: Path) -> None:
    """The number of fragments, or their shapes, are the run config's."""
    for numels in ([512], [512, 256, 256], [256, 512], [512, 768]):
        warnings: list[str] = []
        assert load(folder, warnings, numels) is None
        assert len(warnings) == 2 and "000002" in warnings[0] and "000001" in warnings[1]
    assert (
        checkpoint.load_newest(RunStore(folder.parent), StateReader(dict(enumerate(NUMELS)), 2), num_fragments=2)
        is None
    )


# --- some fragments of four

FOUR = {0: 256, 1: 512, 2: 768, 3: 1024}


def stage(first: int, end: int, version: int = 5) -> Checkpoint:
    whole = saved(version, numels=list(FOUR.values()))
    return Checkpoint(whole.states[first:end], whole.stream)


def load_stage(folder: Path, first: int, end: int, warnings: list[str] | None = None) -> Checkpoint | None:
    warn: Callable[[str], None] = (lambda text: None) if warnings is None else warnings.append
    numels = {index: FOUR[index] for index in range(first, end)}
    return checkpoint.load_newest(RunStore(folder.parent), StateReader(numels, 1), num_fragments=4, warn=warn)


def test_a_peer_writes_and_reads_just_the_fragments_that_it_holds(empty: Path) -> None:
    path = write_into(empty, stage(1, 3), num_fragments=4)
    assert object_names(empty.parent) == sorted(file_of(path, index).name for index in (1, 2))
    document = json.loads((path / MANIFEST).read_text())
    assert document["num_fragments"] == 4 and [entry["fragment"] for entry in document["fragments"]] == [1, 2]
    assert same(load_stage(empty, 1, 3), stage(1, 3))


@pytest.mark.parametrize(
    ("wanted", "found"),
    [
        ((1, 2), (1, 2)),
        ((2, 4), (2, 3)),
        ((0, 4), (1, 3)),
        ((0, 2), (1, 2)),
    ],
)
def test_changed_stage_loads_the_fragments_that_it_still_holds(
    empty: Path, wanted: tuple[int, int], found: tuple[int, int]
) -> None:
    write_into(empty, stage(1, 3), num_fragments=4)
    warnings: list[str] = []
    assert same(load_stage(empty, *wanted, warnings), stage(*found)) and warnings == []


def test_a_newer_one_of_other_fragments_is_passed_over_and_not_called_damaged(empty: Path) -> None:
    write_into(empty, stage(0, 2, version=5), num_fragments=4)
    write_into(empty, stage(2, 4, version=9), num_fragments=4)
    warnings: list[str] = []
    assert same(load_stage(empty, 0, 2, warnings), stage(0, 2, version=5)) and warnings == []
    assert same(load_stage(empty, 1, 3), stage(2, 3, version=9)), "the newest that has any"
    shutil.rmtree(empty / "000001")
    assert load_stage(empty, 0, 2, warnings) is None and warnings == []


def test_damage_to_a_fragment_that_is_not_needed_costs_nothing(empty: Path) -> None:
    path = write_into(empty, stage(0, 4), num_fragments=4)
    flip(file_of(path, 3), 700)
    warnings: list[str] = []
    assert same(load_stage(empty, 0, 3, warnings), stage(0, 3)) and warnings == []
    assert load_stage(empty, 2, 4, warnings) is None and len(warnings) == 1


def without_the_number(path: Path) -> None:
    """As the first ones were written, by peers that held everything."""
    document = json.loads((path / MANIFEST).read_text())
    del document["num_fragments"]
    (path / MANIFEST).write_text(json.dumps(document))


def test_old_checkpoints_of_whole_peers_still_load(empty: Path) -> None:
    without_the_number(write_into(empty, stage(0, 4), num_fragments=4))
    warnings: list[str] = []
    assert same(load_stage(empty, 0, 4, warnings), stage(0, 4))
    assert same(load_stage(empty, 1, 3, warnings), stage(1, 3)) and warnings == []


def test_without_a_number_it_must_hold_everything(empty: Path) -> None:
    without_the_number(write_into(empty, stage(1, 3), num_fragments=4))
    warnings: list[str] = []
    assert load_stage(empty, 1, 3, warnings) is None and "fragments of this run" in warnings[0]


@pytest.mark.parametrize("number", [3, 5, 0, -1, None, "4"])
def test_a_checkpoint_of_a_run_with_another_number_of_fragments_is_refused(empty: Path, number: object) -> None:
    path = write_into(empty, stage(1, 3), num_fragments=4)
    document = json.loads((path / MANIFEST).read_text())
    (path / MANIFEST).write_text(json.dumps({**document, "num_fragments": number}))
    warnings: list[str] = []
    assert load_stage(empty, 1, 3, warnings) is None and len(warnings) == 1


@pytest.mark.parametrize("indices", [[1, 1], [2, 1], [1, 4], [-1, 2], [1, None], [1, "2"], [True, 2]])
def test_fragments_are_named_once_in_order_and_are_the_run_s(empty: Path, indices: list[object]) -> None:
    path = write_into(empty, stage(1, 3), num_fragments=4)
    document = json.loads((path / MANIFEST).read_text())
    for entry, index in zip(document["fragments"], indices, strict=True):
        entry["fragment"] = index
    (path / MANIFEST).write_text(json.dumps(document))
    warnings: list[str] = []
    assert load_stage(empty, 0, 4, warnings) is None and len(warnings) == 1


def test_all_damaged_checkpoints_load_none(folder: Path) -> None:
    for number in ("000001", "000002"):
        flip(file_of(folder / number), 700)
    warnings: list[str] = []
    assert load(folder, warnings) is None and len(warnings) == 2


def test_foreign_files_are_left_alone(folder: Path) -> None:
    (folder / "notes").mkdir()
    (folder / "000007").write_text("a file, not a folder")
    warnings: list[str] = []
    assert same(load(folder, warnings), saved(2)) and warnings == []
    for version in range(3, 6):
        write(folder, saved(version))
    assert {"notes", "000007"} <= set(names(folder))


def write_on_a_full_disk(arguments: list[str]) -> int:
    """In a process that may write no file over so many bytes."""
    folder, room = arguments
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(room), resource.RLIM_INFINITY))
    with pytest.raises(HomeError) as caught:
        write(Path(folder), saved(9))
    print(caught.value)
    return 7


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("room", [0, 2500])
def test_on_a_full_disk_the_newest_checkpoint_stays(folder: Path, room: int) -> None:
    """At once, and after the first file."""

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (folder / "000002").rglob("*") if path.is_file()}

    before = files()
    forked = Forked(write_on_a_full_disk, [str(folder), str(room)])
    assert forked.wait(60) == 7, forked.stderr.read()
    assert "the disk is full" in forked.stdout.read()
    assert files() == before
    assert names(folder) == ["000002"] and same(load(folder), saved(2)), "no leftovers either"
    assert len(object_names(folder.parent)) == len(NUMELS)


def test_older_checkpoints_make_room_for_a_new_one(empty: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With room for three and a half, every one after the third failed."""
    atomic_write = references.atomic_write

    def on_a_small_disk(path: Path, content: bytes) -> None:
        if sum(1 for _ in empty.rglob(MANIFEST)) >= 3:
            raise DiskFull("the disk is full")
        atomic_write(path, content)

    monkeypatch.setattr(references, "atomic_write", on_a_small_disk)
    for version in range(1, 6):
        write(empty, saved(version))
        assert same(load(empty), saved(version))
    assert len(names(empty)) == 3


def test_unwritable_folder_is_a_home_error(tmp_path: Path) -> None:
    (tmp_path / "taken").write_text("a file")
    with pytest.raises(HomeError, match="cannot write a checkpoint"):
        write(tmp_path / "taken", saved(1))
    with pytest.raises(HomeError, match="cannot write a checkpoint"):
        write(tmp_path / "taken" / "checkpoints", saved(1))
