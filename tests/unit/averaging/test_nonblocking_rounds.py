"""Training never waits for the arithmetic of a round, which takes minutes for a model that a GPU steps in a second."""

import asyncio
from concurrent import futures

import pytest

from simulators.faults.loop import StepLoop
from simulators.simulated_swarm import Peer, World, play
from swarm.averaging import context
from swarm.averaging.state import outer_step, whitening
from swarm.codec import compress, quantise
from swarm.network.wire.keys import Keypair

ARITHMETIC = [
    (whitening, "fit"),
    (compress, "compress_values"),
    (compress, "compress_and_subtract"),
    (compress, "decompress_values"),
    (quantise, "quantize_values"),
    (quantise, "dequantize_values"),
    (outer_step, "advance"),
]


@pytest.mark.slow
def test_whitening_coding_and_the_outer_step_run_on_workers_and_hold_no_lock_of_training(make_run, layout, monkeypatch):
    run = make_run({"total_tokens": 10**6}, tokens_per_round=200, whiten=True)
    seen, faults, workers, peers = set(), [], [], []
    run_in_executor = StepLoop.run_in_executor

    def on_worker(*arguments):
        workers.append(True)
        try:
            return run_in_executor(*arguments)
        finally:
            workers.pop()

    def inner_step():
        for peer in peers:
            with peer.averager.weights_lock(0):
                peer.averager.trained_fragment(0, 0)

    def beside_a_step(name, function):
        def call(*args, **kwargs):
            seen.add(name)
            if not workers:
                faults.append(f"{name} is not on a worker")
            try:
                training.submit(inner_step).result(timeout=20)
            except futures.TimeoutError:
                faults.append(f"a step waits for {name}")
                monkeypatch.undo()
            return function(*args, **kwargs)

        return call

    async def scenario():
        world = World(run, layout, seed=0)
        peers.extend(Peer(world, Keypair(bytes([number]) * 32)) for number in (1, 2))
        for peer in peers:
            peer.start()
        await asyncio.sleep(10)
        assert min(peer.tip[0] for peer in peers) >= 2

    monkeypatch.setattr(StepLoop, "run_in_executor", on_worker)
    monkeypatch.setattr(context, "INLINE_VALUES", 0)
    for module, name in ARITHMETIC:
        monkeypatch.setattr(module, name, beside_a_step(name, getattr(module, name)))
    with futures.ThreadPoolExecutor(1) as training:
        play(scenario())
    assert faults == []
    assert seen == {name for _, name in ARITHMETIC}
