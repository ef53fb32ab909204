"""Arithmetic by range gives what arithmetic on whole vectors gives."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import pytest
import torch

from swarm.averaging.state import outer_step, vectors, whitening
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import initial_state, initial_state_from_parts
from swarm.averaging.state.layout import fragment_layout
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.state.result_size import block_peaks
from swarm.averaging.state.state_source import StateSource, WindowCache
from swarm.averaging.state.state_store import StateStore
from swarm.averaging.state.whitening import Whitening
from swarm.checkpoint import tensor_file
from swarm.checkpoint.resume_state import PausedState
from swarm.codec import compress, seekable
from swarm.codec.quantise import QuantizedVector
from swarm.codec.seekable import SeekablePart, WirePart, to_seekable
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import FILE_RETENTION, FULL_RETENTION
from swarm.model.compute import split_bf16
from swarm.model.specs import FragmentSpec, TensorSpec
from tests.buses import warning_bus
from tests.unit.averaging.methods import test_recorded_methods as recorded_methods

SHAPES = {"norm": (300,), "tall": (130, 101), "wide": (99, 150)}
LAYOUT = fragment_layout(
    FragmentSpec(
        0, (0, 1), tuple(TensorSpec(name, shape, needs_more_bits=name == "norm") for name, shape in SHAPES.items())
    )
)


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(vectors, "WINDOW_VALUES", 768)
    monkeypatch.setattr(vectors, "SMALL_VALUES", 0)
    monkeypatch.setattr(seekable, "FRAME_BYTES", 500)
    monkeypatch.setattr(seekable, "READ_AHEAD_VALUES", 2048)


def draw(seed):
    generator = torch.Generator().manual_seed(seed)
    return LAYOUT.flatten({name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()})


def ledger_of(keep=FILE_RETENTION):
    parameters = {name: torch.nn.Parameter(values.clone()) for name, values in LAYOUT.views(draw(0))}
    return Ledger(initial_state(0, draw(0), 0), Drift(LAYOUT, parameters), keep), parameters


@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8, 32])
def test_any_range_of_encoded_parts_has_the_bits_of_the_whole(bits):
    parts = []
    whole = []
    for start, end in ((0, 1), (1, 40), (40, LAYOUT.num_blocks)):
        shape = LAYOUT.part_shape(start, end, bits)
        wire = compress.compress_values(draw(1)[256 * start : 256 * end], shape.num_fine, bits)
        parts.append(SeekablePart(to_seekable(wire, shape)))
        whole.append(compress.decompress_values(wire, *shape))
        assert parts[-1].to_wire() == wire
    wires = [WirePart(part.to_wire(), part.shape) for part in parts]
    for vector in (vectors.decoded(parts), vectors.buffered(vectors.decoded(parts)), vectors.decoded(wires)):
        assert block_peaks(vector).equal(torch.cat(whole).view(-1, 256).abs().amax(1))
        for span in (slice(None), slice(255, 513), slice(10_000, 10_300), slice(5, 5), slice(-7, None)):
            assert vector[span].numpy().tobytes() == torch.cat(whole)[span].numpy().tobytes()


@pytest.mark.slow_repeats
@pytest.mark.parametrize("in_files", [False, True])
@pytest.mark.parametrize("name", ["sync", "diloco", "diloco-plain", "fine_tune", "long_run", "lookahead"])
def test_outer_steps_by_window_give_the_same_digests(name, in_files, tmp_path):
    run = recorded_methods.run_of(name)
    layout = recorded_methods.LAYOUT
    start = recorded_methods.values_of(0)
    whole = initial_state(1, start, outer_step.num_buffers(run))
    parts = [(100, start[100:]), (0, start[:100])]
    store = StateStore(replace(FULL_RETENTION, in_files=in_files))
    state = initial_state_from_parts(1, layout.numel, parts, len(whole.buffers), folder=tmp_path if in_files else None)
    for version, contributions in enumerate(recorded_methods.CONTRIBUTIONS[12:19]):
        average = recorded_methods.values_of(version)
        whole = outer_step.advance(run, whole, contributions, average.clone(), layout)
        state = outer_step.advance(run, state, contributions, vectors.scaled(average, 1), layout, store=store)
    assert state.digest == whole.digest and (state.source is not None) == in_files
    assert outer_step.merge_base(run, layout, state)[:].equal(recorded_methods.method_of(run).merge_base(whole, layout))


def test_lookahead_by_range_equals_that_of_the_whole(make_run):
    run = make_run(long_run=True, lookahead=True)
    state = initial_state(0, draw(0), 1).with_vectors([draw(0), draw(1)])
    assert outer_step.merge_base(run, LAYOUT, state)[:].equal(recorded_methods.method_of(run).merge_base(state, LAYOUT))


@pytest.mark.parametrize("settings", [Whitening(48, 1.5), Whitening(48), Whitening()])
def test_whitening_by_range_equals_that_of_the_whole_and_can_be_undone(settings, monkeypatch):
    drift = draw(1) + 3 * (draw(1) != 0)
    dict(LAYOUT.views(drift))["wide"][:33] = 0
    transform, inverse = whitening.fit(LAYOUT, vectors.scaled(drift, 1), settings)
    by_range = transform.apply(drift)[:]
    torch.testing.assert_close(inverse.apply(by_range)[:], drift, atol=2e-3, rtol=0)
    monkeypatch.setattr(vectors, "WINDOW_VALUES", LAYOUT.numel)
    torch.testing.assert_close(by_range, whitening.fit(LAYOUT, drift, settings)[0].apply(drift)[:], atol=1e-2, rtol=0)


@pytest.mark.parametrize("kind", ["fp32", "split", "transposed"])
def test_an_interrupted_write_is_completed_by_the_next(kind, monkeypatch):
    ledger, parameters = ledger_of()
    if kind == "split":
        split_bf16.split_parameters(parameters.values())
    if kind == "transposed":
        parameters["tall"].data = parameters["tall"].data.T.contiguous().T
    for version in (1, 2):
        ledger.apply(replace(ledger.state, version=version, weights=draw(version)), "other", included=False)
    add = split_bf16.add_fp32
    calls = []

    def fail_once(*arguments):
        calls.append(arguments)
        if len(calls) == 2:
            raise torch.OutOfMemoryError
        add(*arguments)

    monkeypatch.setattr(split_bf16, "add_fp32", fail_once)
    with pytest.raises(torch.OutOfMemoryError):
        ledger.write_pending_updates()
    assert ledger.contribute("probe", 3).values[:].abs().max() < 2e-4
    ledger.write_pending_updates()
    torch.testing.assert_close(LAYOUT.flatten(parameters), draw(2), atol=2e-4, rtol=0)


def test_a_commit_need_not_wait_while_the_weights_are_written():
    ledger, parameters = ledger_of()
    commit = partial(ledger.apply, replace(ledger.state, version=2, weights=draw(2)), "second", included=False)
    first = draw(1)

    def read(start, end):
        if start and ledger.state.version == 1:
            network.submit(commit).result(timeout=20)
        return first[start:end]

    ledger.apply(replace(ledger.state, version=1, weights=vectors.LazyVector(LAYOUT.numel, read)), "a", included=False)
    with ThreadPoolExecutor(1) as network:
        ledger.write_pending_updates()
    torch.testing.assert_close(LAYOUT.flatten(parameters), draw(2))


def test_a_new_lookahead_ledger_copies_nothing():
    run = recorded_methods.run_of("lookahead")
    state = initial_state(0, draw(0), 1)
    drift = Drift(LAYOUT, dict(LAYOUT.views(draw(0))))
    Ledger(state, drift, merge_base=partial(outer_step.merge_base, run, LAYOUT))
    (update,) = drift._owed
    assert update.total is None and update.move[0] is state.weights and isinstance(update.move[1], vectors.LazyVector)


@pytest.mark.parametrize("has_feedback", [False, True])
def test_paused_work_resumes_with_its_stored_error_feedback(has_feedback, tmp_path, monkeypatch):
    def write_with_feedback(path, tensors, *arguments, **options):
        feedback = torch.frombuffer(bytearray(QuantizedVector.of(draw(2)).data), dtype=torch.uint8)
        return write_tensors(path, tensors | {"feedback": feedback}, *arguments, **options)

    write_tensors = tensor_file.write_tensors
    if has_feedback:
        monkeypatch.setattr(tensor_file, "write_tensors", write_with_feedback)
    ledger, parameters = ledger_of()
    LAYOUT.add(-draw(1), parameters, 0)
    paused = PausedState(RunStore(tmp_path), bus=warning_bus(pytest.fail))
    paused.save(paused.take_snapshot({0: ledger}), {}, {})
    resumed, _ = ledger_of()
    PausedState(RunStore(tmp_path), bus=warning_bus(pytest.fail)).resume_ledgers({0: resumed})
    torch.testing.assert_close(resumed.unfinished().drift[:], draw(1) + has_feedback * draw(2), atol=0.03, rtol=0)


def test_a_cache_spares_the_steps_of_an_earlier_read_and_keeps_its_size():
    cache = WindowCache()
    cache.max_bytes = 2 * 4 * vectors.WINDOW_VALUES
    steps = []
    sources = [StateSource.of([torch.arange(3000.0)])]

    def step(window, start, end):
        steps.append(start)
        return (window[0] + 1,)

    def steps_to_read(version, start, end):
        steps.clear()
        assert sources[version].vectors(3000, 1)[0][start:end].equal(torch.arange(3000.0)[start:end] + version)
        return len(steps)

    for _ in range(6):
        sources.append(sources[-1].after(step, cache))
    assert steps_to_read(5, 0, 1500) == 2 * 5
    assert steps_to_read(6, 10, 1400) == 2
    assert steps_to_read(5, 1600, 3000) == steps_to_read(5, 0, 1500) == 2 * 5
