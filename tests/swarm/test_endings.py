"""The stages of a run end, and the owner gets the model even if one of them is stuck."""

import asyncio
import contextlib
import functools
import json
import os
import signal
import threading
import time

import pytest

from simulators import forked
from swarm.averaging.context import RoundContext
from swarm.averaging.spares.keeper import SpareKeeper
from swarm.checkpoint.resume_state import PausedState
from swarm.host import operations
from swarm.inference.global_weights import from_home
from swarm.peer.supervision import shutdown_deadline
from swarm.pipeline.origin import Origin
from swarm.pipeline.span import SpanCompute
from swarm.train.memory.microbatches import FEWEST_OVERLAPPED_STEPS
from swarm.train.trainer import Trainer
from tests.cheap_peers import cheap_peer
from tests.swarm.support import GPTJ, QUICK, Swarm, write_run
from tests.swarm.test_result import digests, exported, wait_for, wait_for_exit
from tests.unit.inference.support import adapted

TOTAL_TOKENS = 3_000
ENDINGS = int(os.environ.get("ENDINGS", "0"))
"""Repetitions of the usual ending, to find rare hangs"""
pytestmark = pytest.mark.slow


def peer_with_a_stuck_task(arguments):
    async def ignore_cancellation(self):
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    SpareKeeper.poll_forever = ignore_cancellation
    return cheap_peer(arguments)


def peer_with_a_stuck_trainer(arguments):
    Trainer.stop = lambda self: threading.Event().wait()
    return cheap_peer(arguments)


def stuck_peer_with_a_short_deadline(arguments):
    """Its training thread never returns from the first backward pass after the end of the run."""
    shutdown_deadline.SHUTDOWN_DEADLINE_S = 1.0
    RoundContext.keeps_step = lambda self: False  # as on a GPU, where training goes on during the last round
    is_stuck = threading.Event()
    stop = Trainer.stop

    def hang(*given):
        is_stuck.set()
        threading.Event().wait()

    def stop_when_stuck(self):
        SpanCompute.backward = hang
        while not is_stuck.wait(0.05):
            operations.advance()
        stop(self)

    Trainer.stop = stop_when_stuck
    return cheap_peer(arguments)


def peer_with_a_slow_shutdown(arguments):
    """Its last step and the writing of its optimizer each exceed the deadline, but advance."""
    shutdown_deadline.SHUTDOWN_DEADLINE_S = 4.0
    backward = SpanCompute.backward
    write = PausedState._save_optimizer

    def work_slowly(seconds):
        for _ in range(10 * seconds):
            operations.advance()
            time.sleep(0.1)

    def slow_backward(*given):
        SpanCompute.backward = backward
        os.kill(os.getpid(), signal.SIGTERM)
        work_slowly(6)
        return backward(*given)

    def slow_write(*given):
        work_slowly(3)
        return write(*given)

    SpanCompute.backward = slow_backward
    PausedState._save_optimizer = slow_write
    return cheap_peer(arguments)


def peer_that_notes_its_overlap(file, arguments):
    wait_for_steps = Origin.wait_for_steps

    async def noted(self, ahead):
        if (ahead := await wait_for_steps(self, ahead)) and self._steps:
            file.touch()
        return ahead

    Origin.wait_for_steps = noted
    return cheap_peer(arguments)


def start_stages(swarm, folder, mains, **changes):
    """Starts one peer for each of `mains`, with one layer each."""
    model, train = {"config": GPTJ | {"n_layer": len(mains)}}, {"total_tokens": TOTAL_TOKENS, "final_learning_rate": 0}
    run = write_run(folder, fragments=len(mains), **{"model": model, "train": train, "averaging": QUICK} | changes)
    arguments = ["--new-swarm", "--run", str(run)]
    for index, main in enumerate(mains):
        swarm._launch = functools.partial(forked.Forked, main)
        swarm.start_peer(*arguments, "--fragments", f"{index}:{index + 1}")
        wait_for(swarm, lambda: "ready" in swarm.peers[0].newest)
        arguments = ["--initial-peers", *swarm.peers[0].last("ready", "maddrs")]
    return swarm.peers


@pytest.mark.nightly
@pytest.mark.parametrize("last", [*[cheap_peer] * ENDINGS, peer_with_a_stuck_task])
def test_four_stages_end_with_the_same_model(tmp_path, last):
    with Swarm(tmp_path) as swarm:
        peers = start_stages(swarm, tmp_path, [*[cheap_peer] * 3, last])
        wait_for_exit(swarm, *peers)
    assert len({tuple(digests(peer)) for peer in peers}) == 1 and exported(peers[0]).tokens >= TOTAL_TOKENS


@pytest.mark.nightly
def test_stages_whose_steps_overlap_end_with_equal_credit(tmp_path):
    steps, step_tokens = FEWEST_OVERLAPPED_STEPS[0], 32
    changes = adapted(tmp_path / "model") | {
        "train": {"batch_sequences": 1, "total_tokens": steps * step_tokens},
        "averaging": QUICK | {"adaptive": True},
    }
    first = functools.partial(peer_that_notes_its_overlap, tmp_path / "overlapped")
    with Swarm(tmp_path) as swarm:
        peers = start_stages(swarm, tmp_path, [first, cheap_peer], **changes)
        wait_for_exit(swarm, *peers)
    assert (tmp_path / "overlapped").exists()
    assert digests(peers[0]) == digests(peers[1]) and exported(peers[0]).tokens >= steps * step_tokens
    credit = [len(peers) * peer.last("progress", "tokens") / step_tokens for peer in peers]
    assert min(credit) > steps - 1 and max(credit) - min(credit) < 2.5, "at most two steps were in flight at the end"


@pytest.mark.nightly
def test_the_owner_gets_the_fragment_of_a_stage_that_never_proposes_a_result(tmp_path):
    def is_signed():
        return any(json.loads(file.read_text()).get("signature") for file in owner.home.glob("runs/*/result.json"))

    with Swarm(tmp_path) as swarm:
        owner, stuck = start_stages(swarm, tmp_path, [cheap_peer, peer_with_a_stuck_trainer])
        wait_for(swarm, is_signed)
        assert digests(owner)[1] == stuck.tips[1][1] and exported(owner).tokens >= TOTAL_TOKENS


@pytest.mark.nightly
def test_a_peer_that_misses_the_shutdown_deadline_saves_its_model_and_exits(tmp_path):
    run = write_run(tmp_path, train={"total_tokens": TOTAL_TOKENS}, averaging=QUICK)
    arguments = ["--new-swarm", "--run", str(run), "--home", str(tmp_path / "home"), "--device", "cpu", "--ui", "json"]
    process = forked.Forked(stuck_peer_with_a_short_deadline, [*arguments, "--listen", "/ip4/127.0.0.1/tcp/0"])
    try:
        assert process.wait(120) == 1
    finally:
        process.kill()
    errors = process.stderr.read()
    assert "did not shut down within 1 s" in errors and "_stop_training" in errors
    assert "stuck in taking a step" in errors
    assert from_home(tmp_path / "home", say=print).tokens >= TOTAL_TOKENS


@pytest.mark.nightly
def test_a_slow_shutdown_is_not_taken_for_a_stuck_one(tmp_path):
    with Swarm(tmp_path) as swarm:
        swarm._launch = functools.partial(forked.Forked, peer_with_a_slow_shutdown)
        peer = swarm.start_peer("--new-swarm", "--run", str(write_run(tmp_path)))
        wait_for_exit(swarm, peer)
    assert peer.process.returncode == 0 and list(peer.home.glob("runs/*/paused/manifest.json"))
