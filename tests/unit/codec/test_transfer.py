"""Copies beside training. Without a CUDA device they run on the CPU, with streams that note what is asked of them."""

import asyncio
import contextlib
import threading
from concurrent.futures import Future

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.layout import FragmentLayout, Slot
from swarm.codec import quantise, transfer
from swarm.errors import PeerRefused
from swarm.model.compute import split_bf16
from tests.unit.pipeline.chains import Peer, World, largest_error, sums
from tests.unit.pipeline.test_not_finite import spoil
from tests.unit.pipeline.toy import in_one_process, microbatches

CPU = torch.device("cpu")
VALUES = torch.randn(1024, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def calls(monkeypatch):
    noted, current = [], threading.local()

    class Stream(str):
        def synchronize(self):
            noted.append(f"thread waits for {self}")

        def wait_stream(self, other):
            noted.append(f"{self} waits for {other}")

    def current_stream(device):
        return getattr(current, "stream", Stream("compute"))

    @contextlib.contextmanager
    def on(stream):
        current.stream = stream
        try:
            yield
        finally:
            del current.stream

    def pinned_like(values):
        noted.append(f"{values.nbytes} bytes {current_stream(CPU)}")
        return torch.empty_like(values)

    monkeypatch.setattr(transfer, "PINNED_BYTES", 3000)
    monkeypatch.setattr(transfer, "_has_streams", lambda device: True)
    monkeypatch.setattr("swarm.model.compute.split_bf16.is_cpu_fp32", lambda parameter: False)
    monkeypatch.setattr(transfer, "_stream", lambda device, direction: Stream(direction))
    monkeypatch.setattr(transfer, "_pinned_like", pinned_like)
    monkeypatch.setattr(torch.cpu, "current_stream", current_stream)
    monkeypatch.setattr(torch.cpu, "stream", on)
    monkeypatch.setattr(torch.cpu, "device", contextlib.nullcontext, raising=False)
    monkeypatch.setattr(torch.Tensor, "record_stream", lambda values, stream: noted.append(f"kept for {stream}"))
    return noted


@pytest.fixture
def device(request):
    if torch.cuda.is_available():
        return torch.device("cuda:0")
    request.getfixturevalue("calls")
    return CPU


def test_kernels_wait_for_their_values_and_no_copy_waits_for_kernels(calls):
    assert torch.equal(transfer.to_device(VALUES, CPU), VALUES)
    assert calls == [
        "3000 bytes to device",
        "thread waits for to device",
        "1096 bytes to device",
        "thread waits for to device",
        "compute waits for to device",
        "kept for compute",
    ]


def test_weights_are_read_after_their_step_and_no_kernel_waits_for_that(calls):
    assert torch.equal(FragmentLayout((Slot("w", (1024,), 0, 1024),), 0, 4).flatten({"w": VALUES}), VALUES)
    assert calls == [
        "to host waits for compute",
        "3000 bytes to host",
        "1096 bytes to host",
        "thread waits for to host",
    ]


@pytest.mark.parametrize("halved", [False, True])
def test_a_round_reads_and_writes_all_weights(device, halved, monkeypatch):
    monkeypatch.setattr(split_bf16, "VALUES_AT_ONCE", 800)
    layout = FragmentLayout((Slot("b", (24,), 0, 24), Slot("w", (10, 100), 24, 1000)), 0, 4)
    parameters = {name: torch.nn.Parameter(values.clone().to(device)) for name, values in layout.views(VALUES)}
    if halved:
        split_bf16.split_parameters(parameters.values())
    drift = Drift(layout, parameters)
    drift.move(VALUES, VALUES.flip(0))
    drift.write_pending_updates()
    assert torch.allclose(layout.flatten(parameters), VALUES.flip(0), atol=2e-4 if halved else 1e-6)


@pytest.mark.parametrize(("bits", "error"), [(4, 0.5), (8, 0.02), (32, 0)])
def test_values_are_encoded_while_the_caller_goes_on(device, bits, error):
    gone_on = threading.Event()

    def encode(values):
        assert gone_on.wait(20)
        return quantise.quantize_values(values, 0, bits)

    encoding = transfer.read_in_background(encode, VALUES.to(device))
    gone_on.set()
    decoded = quantise.dequantize_values(encoding.result(20), 4, 0, bits, device=device)
    assert (decoded.cpu() - VALUES).abs().max() <= error


def test_a_pipeline_that_encodes_later_has_the_same_gradients_and_leaves_out_what_is_not_finite(calls, monkeypatch):
    def submit(run):
        def finish():
            try:
                future.set_result(run())
            except PeerRefused as error:
                future.set_exception(error)

        future = Future()
        asyncio.get_running_loop().call_later(0.3, finish)
        return future

    monkeypatch.setattr(transfer._worker, "submit", submit)
    texts = microbatches(8, seed=1)

    async def scenario():
        world = World(4, seed=1)
        peers = [Peer(world, f"peer{start}", start, end) for start, end in [(0, 1), (1, 3), (3, 4)]]
        spoil(world, "backward", [0])
        origin, until = peers[0].origin(texts, credit=4)
        await asyncio.wait_for(origin.run(until=until), 60)
        assert largest_error(sums(world), in_one_process(4, texts[1:])[0]) < 1e-5

    play(scenario())
    assert calls.count("thread waits for compute") == 4 * len(texts)
