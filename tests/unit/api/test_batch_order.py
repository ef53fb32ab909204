"""Scripts with one order of batches are recognized, and `optimizer.batches` divides such an order among them."""

import asyncio
import contextlib
import copy
import itertools
import pickle
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from swarm.api.loop.batch_order import FirstRows, is_same_order
from swarm.api.loop.batch_share import BatchShare, Skipping, own_interval
from swarm.api.loop.loop_notes import MAX_BYTES, MAX_NOTES, MAX_PASSES, MAX_TRACKS, BatchOrder, LoopNotes, Notes
from swarm.home.entries import StoredFile
from swarm.home.run_store import IGNORE
from swarm.network.wire.keys import Keypair

POINTS = torch.randn(2, 1024, 4, generator=torch.Generator().manual_seed(0))
DATA, OTHER_DATA = (TensorDataset(points, points.argmax(dim=1)) for points in POINTS)


def read(batches, *, steps=48, noise=0.0, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4))
    rows = FirstRows(b"run")
    with contextlib.ExitStack() as hooks:
        rows.watch(model, hooks)
        for inputs, labels in itertools.islice((batch for _ in range(steps) for batch in batches), steps):
            with torch.no_grad():
                model(POINTS[0, : 1 + rows.passes])  # an evaluation
            nn.functional.cross_entropy(model(inputs + noise * torch.randn_like(inputs)), labels).backward()
            rows.note_step()
    rows.read_repeats()
    return rows


def match(one, other):
    return any(itertools.starmap(is_same_order, itertools.product(one.tracks, other.tracks)))


def ranks(number):
    return DataLoader(DATA, 8, sampler=DistributedSampler(DATA, number, 0))


def own_generator():
    return DataLoader(DATA, 8, shuffle=True, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("one", "other", "noise"),
    [
        (DataLoader(DATA, 8), DataLoader(DATA, 8), 0.0),
        (DataLoader(DATA, 8), DataLoader(DATA, 16), 0.0),
        (DataLoader(DATA, 8), DataLoader(DATA, 8), 0.1),
        (own_generator(), own_generator(), 0.0),
        (ranks(2), ranks(1), 0.0),
    ],
    ids=["sequential", "larger batches", "augmented", "own generator", "two ranks and one"],
)
def test_a_fixed_order_is_recognized(one, other, noise):
    assert match(read(one, noise=noise), read(other, noise=noise, seed=1))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (DataLoader(DATA, 8), DataLoader(OTHER_DATA, 8)),
        (DataLoader(DATA, 8, shuffle=True),) * 2,
        (DataLoader(list(DataLoader(DATA, 64)), None, shuffle=True),) * 2,
        ([DATA.tensors],) * 2,
    ],
    ids=["other data", "shuffled", "few shuffled batches", "all rows in each step"],
)
def test_other_orders_are_not_taken_for_a_fixed_one(one, other):
    assert not match(read(one), read(other, seed=1))


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_loop_has_come_round_in_its_second_epoch(shuffle):
    loader = DataLoader(DATA, 64, shuffle=shuffle)
    assert [read(loader, steps=steps).has_come_round for steps in (16, 32)] == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["parts", "compiled", "compiled elsewhere"])
def test_the_inputs_of_the_first_module_that_is_called_count(kind):
    layers = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    compiled = torch.compile(layers, backend="eager", fullgraph=True)
    watched = {"parts": nn.ModuleList(layers), "compiled": compiled, "compiled elsewhere": layers}[kind]
    rows = FirstRows(b"run")
    with contextlib.ExitStack() as hooks:
        rows.watch(watched, hooks)
        for inputs, _ in itertools.islice(DataLoader(DATA, 8), 16):
            (layers if kind == "parts" else compiled)(inputs).sum().backward()
    expected = [] if kind == "compiled elsewhere" else read(DataLoader(DATA, 8), steps=16).tracks[0]
    assert rows.tracks[0] == expected
    assert not any(module._forward_pre_hooks or module._forward_hooks for module in watched.modules())


def test_a_copy_of_a_watched_model_does_not_need_swarm():
    model, rows = nn.Linear(4, 4), FirstRows(b"run")
    with contextlib.ExitStack() as hooks:
        rows.watch(model, hooks)
        stored = pickle.dumps(copy.deepcopy(model))
    assert b"swarm" not in stored
    assert pickle.loads(stored)(POINTS[0]).equal(model(POINTS[0])) and not rows.passes


def test_notes_keep_the_first_orders_and_the_newest_state_of_each_within_one_message():
    peer_id = Keypair(bytes(32)).peer_id
    tracks = [[2**24 - 1] * MAX_PASSES] * MAX_TRACKS
    notes = Notes()
    for start, steps in itertools.product(range(40), (500, 20)):
        notes = notes.merged(Notes(orders=[BatchOrder(peer_id=peer_id, start=start, tracks=tracks, steps=steps)]))
    assert [(one.start, one.steps) for one in notes.orders] == [(at, 500) for at in (*range(8), *range(32, 40))]
    assert len(notes.orders) == MAX_NOTES and len(notes.model_dump_json()) < MAX_BYTES


@pytest.mark.parametrize(("me", "sender", "sends", "takes"), [(0, 1, True, False), (1, 0, False, True)])
def test_in_an_open_run_only_the_owners_notes_travel(tmp_path, me, sender, sends, takes):
    ids = [Keypair(bytes([number] * 32)).peer_id for number in range(2)]
    run = mock.Mock(trusts=ids[0].__eq__)
    network = mock.Mock(peer_id=ids[me])
    notes = LoopNotes(run, network, StoredFile(tmp_path / "notes.json", IGNORE))
    notes.add(Notes(epochs={"own": 1.0}))
    answer = network.endpoint.register_handler.call_args.args[1]
    _, sent = asyncio.run(answer(mock.Mock(peer_id=ids[sender]), {}, b'{"epochs": {"theirs": 2.0}}'))
    assert (b"own" in sent, "theirs" in notes.known.epochs) == (sends, takes)


def take(share, passes, *, per_step=1):
    taken = []
    for batches in passes:
        for batch in share.select(batches):
            taken.append(batch)
            if len(taken) % per_step == 0:
                share.note_step()
    return taken


def test_peers_divide_a_pass_in_proportion_to_their_speed():
    trained = {"a": 30, "b": 10, "gone": 20}
    parts = []
    for me in "abc":
        share = BatchShare()
        share.skipping = Skipping(0, 600, own_interval(me, "abc", trained))
        parts.append(take(share, [range(600)]))
    assert sorted(itertools.chain(*parts)) == list(range(600))
    assert list(map(len, parts)) == pytest.approx([300, 100, 200], abs=3)


def test_a_peer_skips_no_more_than_others_have_read():
    share = BatchShare()
    share.skipping = Skipping(0, 10, (0.0, 0.1))
    assert len(take(share, [range(100)])) == 90


def test_a_friend_begins_where_the_run_is_whatever_a_step_accumulates():
    for per_step, first in [(1, []), (4, range(50, 62))]:
        share = BatchShare()
        share.skipping = Skipping(50, 50)
        expected = [*first, *range(50 * per_step + len(first), 400)]
        assert take(share, [range(400)], per_step=per_step) == expected


def test_no_epoch_is_empty():
    share = BatchShare()
    share.skipping = Skipping(20, 20)
    assert take(share, [range(10)] * 3) == [9, 9, *range(2, 10)]
