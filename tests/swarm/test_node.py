"""The ranks of a job as one peer, with DDP and with FSDP2 on gloo. The functions before each test run on the ranks."""

import contextlib
import os
import random
import signal
import sys
import threading
import time
from datetime import timedelta
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
import transformers

from swarm.averaging.gate import Reason
from swarm.errors import ConfigError, SwarmError
from swarm.home.control_socket import ask_peer
from tests.swarm.node_support import STEPS, Job, MasterSGD, Script, divided, publish, published, rank, values
from tests.swarm.test_own_loop import add_callback, make_trainer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_python")]
KINDS = ["fsdp", "ddp"]


def participant_of(script):
    """Only the first rank has one."""
    return script.optimizer._peer._peer.participant


def train_alone(folder, kind):
    plain = Script(kind, accumulation=2).train()
    script = Script(kind, accumulation=2)
    script.score()  # FSDP2 now has whole copies in the place of some shards.
    with script.wrap(folder / "home") as optimizer:
        script.train(STEPS - 1, step_s=0.02)
        assert optimizer.position == STEPS - 1 and not optimizer.is_finished
        script.train()
        assert optimizer.is_finished
    assert script.losses == pytest.approx(plain.losses, abs=1e-5)
    assert script.score() == pytest.approx(plain.score(), abs=1e-5) or rank()  # Each has its own buffers without swarm.
    if not rank():
        state = participant_of(script).outcome.states()[0]
        assert state.tokens == 2 * STEPS and state.version > 1
    return optimizer.digest, values(script.layers).tolist()


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_a_lone_node_has_the_losses_of_its_script_without_swarm(folder, kind):
    first, second = Job(folder, train_alone, folder, kind).results()
    assert first == second


def train_with_friend(folder, kind, *, joins, step_s=0.02, **options):
    script = Script(kind, steps=200, **options)
    optimizer = script.wrap(folder / "node", join=published(folder / "invitation") if joins else None)
    if rank() and not joins:
        publish(folder / "invitation", optimizer.invite())
    publish(folder / "node-joined")
    published(folder / "friend-joined")
    views = []

    def note_view():
        weights = values(script.layers[1]).sum().item()
        views.append((optimizer.position, optimizer.digest, optimizer.param_groups[0]["lr"], weights))

    script.train(step_s=step_s, after_step=note_view)
    assert optimizer.is_finished
    return views, script.score(), values(script.layers).tolist()


def join_node(folder, **options):
    friend = Script(steps=200, **options)
    friend.wrap(folder / "friend", join=published(folder / "invitation"))
    publish(folder / "friend-joined")
    return friend


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("kind", "optimizer"), [("ddp", torch.optim.AdamW), ("fsdp", MasterSGD), ("ddp", MasterSGD)])
def test_a_friend_with_one_process_joins_a_node_and_all_end_with_one_model(folder, kind, optimizer):
    job = Job(folder, train_with_friend, folder, kind, joins=False, optimizer=optimizer)
    friend = join_node(folder, optimizer=optimizer)
    with friend.optimizer:
        friend.train(step_s=0.04)
    first, second = job.results()
    views, score, weights = first
    assert first == second and weights == values(friend.layers).tolist()
    assert len(views) < 200 and len({digest for _, digest, _, _ in views}) > 3 and score < 0.1
    assert len(friend.optimizer._peer.participant.outcome.states()[0].credit) == 2


def test_a_sharded_node_joins_a_friend_and_each_of_its_steps_counts_twice(folder):
    job = Job(folder, train_with_friend, folder, "fsdp", joins=True)
    friend = Script(steps=200)
    with friend.wrap(folder / "friend") as optimizer:
        publish(folder / "invitation", optimizer.invite())
        published(folder / "node-joined")
        publish(folder / "friend-joined")
        optimizer.finish(wait=True)
    first, second = job.results()
    views, score, weights = first
    assert first == second and weights == values(friend.layers).tolist()
    assert [position for position, *_ in views] == list(range(2, 201, 2)) and score < 0.1


@pytest.mark.nightly
def test_a_fast_friend_whose_loop_ends_first_stays_for_the_final_weights(folder, capsys):
    job = Job(folder, train_with_friend, folder, "ddp", joins=False, step_s=0.05)
    friend = join_node(folder)
    with friend.optimizer:
        assert not friend.train().optimizer.is_finished
    assert job.results()[0][2] == values(friend.layers).tolist()
    assert "waiting for the others' final weights" in capsys.readouterr().err


def train_until_killed(folder, kind, victim):
    script = Script(kind, steps=200)
    with script.wrap(folder / "node", join=published(folder / "invitation")):
        publish(folder / "node-joined")
        script.train(20, step_s=0.02)
        if rank() == victim:
            os.kill(os.getpid(), signal.SIGKILL)
        script.train()


def resume_with_friend(folder, kind):
    script = Script(kind, steps=200)
    with script.wrap(folder / "node", join=published(folder / "invitation")) as optimizer:
        start = optimizer.position
        publish(folder / "node-resumed")
        script.train(step_s=0.02)
    return start, values(script.layers).tolist()


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("kind", "victim", "ranks"), [("fsdp", 1, 1), ("ddp", 1, 3), ("fsdp", 0, 2)])
def test_a_friend_goes_on_when_a_rank_is_killed_and_the_node_resumes(folder, kind, victim, ranks):
    friend = Script(steps=200)
    with friend.wrap(folder / "friend") as optimizer:
        publish(folder / "invitation", optimizer.invite())
        job = Job(folder, train_until_killed, folder, kind, victim, torchrun=True)
        published(folder / "node-joined")
        friend.train(20, step_s=0.02)
        assert job.wait() == [1] and "SIGKILL" in job.log
        left_at = optimizer.position
        job = Job(folder, resume_with_friend, folder, kind, ranks=ranks)
        friend.train(30, step_s=0.02)
        published(folder / "node-resumed")
        friend.train(step_s=0.02)
    for start, weights in job.results():
        assert start >= left_at and weights == values(friend.layers).tolist()
    assert len(optimizer._peer.participant.outcome.states()[0].credit) == 2 and friend.score() < 0.1


def train_until_signal(folder, kind, number, receiver):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    script = Script(kind, has_average=True)
    with pytest.raises((KeyboardInterrupt, SystemExit)) as caught, script.wrap(folder / "home"):
        script.train(10)
        if rank() == receiver:
            signal.raise_signal(number)
        script.train()
    return caught.type, script.optimizer.position, values(script.layers).tolist()


def resume_alone(folder, kind, steps=STEPS):
    script = Script(kind, steps=steps, has_average=True)
    with script.wrap(folder / "home") as optimizer:
        return optimizer.position, values(script.layers).tolist(), len(script.train().losses)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "number", "receiver"), [("fsdp", signal.SIGINT, 1), ("ddp", signal.SIGTERM, 0), ("ddp", signal.SIGINT, 1)]
)
def test_a_signal_stops_all_ranks_at_one_step_and_one_process_resumes_there(folder, kind, number, receiver):
    first, second = Job(folder, train_until_signal, folder, kind, number, receiver).results()
    raised, position, weights = first
    assert first == second and position == 11
    assert raised is (KeyboardInterrupt if number == signal.SIGINT else SystemExit)
    # A script that keeps its epochs has twice the steps in one process.
    assert resume_alone(folder, None, 2 * STEPS) == (22, pytest.approx(weights, abs=1e-6), 2 * STEPS - 22)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_a_node_resumes_the_run_of_one_process(folder, kind):
    script = Script(has_average=True)
    with script.wrap(folder / "home"):
        script.train(40)
    for result in Job(folder, resume_alone, folder, kind).results():
        assert result == (40, pytest.approx(values(script.layers).tolist(), abs=1e-6), 10)


@pytest.mark.nightly
def test_one_process_with_the_steps_of_its_node_is_told_to_run_again(folder, capsys):
    Job(folder, train_until_signal, folder, "ddp", signal.SIGTERM, 0).results()
    assert resume_alone(folder, None)[2] == STEPS and "it takes 98 more steps" in capsys.readouterr().err
    assert resume_alone(folder, None)[2] == 98 - STEPS and "more steps" not in capsys.readouterr().err


def pause_and_stop(folder, kind):
    script = Script(kind)
    optimizer = script.wrap(folder / "home")
    script.train(5)
    dist.group.WORLD.set_timeout(timedelta(seconds=3))
    if not rank():
        gate = participant_of(script).rounds.gate
        gate.hold(Reason.OTHER_TEXTS)
        threading.Timer(5, gate.release, [Reason.OTHER_TEXTS]).start()
    began = time.monotonic()
    script.train(5, step_s=0.06)
    assert time.monotonic() - began > 4
    if not rank():
        ask_peer(folder / "home", "finish")
    script.train(step_s=0.06)
    return optimizer.is_finished, len(script.losses), optimizer.position, values(script.layers).tolist()


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_a_pause_outlasts_the_timeout_of_the_job_and_swarm_stop_ends_all_ranks(folder, kind):
    first, second = Job(folder, pause_and_stop, folder, kind).results()
    assert first == second and first[:3] == (True, 11, 11)


def make_mistakes(folder):
    with pytest.raises(ConfigError, match="name must be"):
        Script("fsdp").wrap(folder / "a", run_name="My Run")

    script = Script()
    with pytest.raises(ConfigError, match="do not average their gradients"), script.wrap(folder / "b"):
        script.train()
    assert len(script.losses) < 2

    script = Script("ddp")
    with pytest.raises(SwarmError, match="lost each other"), script.wrap(folder / "c") as optimizer:
        optimizer.finish() if rank() else optimizer.step()

    script = Script("ddp")
    with pytest.raises(OSError if rank() else SwarmError), script.wrap(folder / "d") as optimizer:
        if rank():
            raise OSError("a file is gone")
        optimizer.step()
    dist.barrier()


@pytest.mark.nightly
def test_a_mistake_raises_an_error_on_each_rank_and_none_hangs(folder):
    Job(folder, make_mistakes, folder).results()
    assert not list(folder.glob("*/control.sock"))


def diverge(folder, kind):
    script = Script(kind)
    with script.wrap(folder / "home") as optimizer:
        script.train(3)
        if rank():
            weight = script.layers[1].weight.detach()
            (weight.to_local() if kind == "fsdp" else weight).fill_(torch.nan)
        script.train(1)
        assert not optimizer.state and values(script.layers).isfinite().all()
        script.train(2 * STEPS)
    return values(script.layers).tolist()


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_all_ranks_recover_from_a_divergence(folder, kind):
    job = Job(folder, diverge, folder, kind)
    first, second = job.results()
    assert first == second and job.log.count("training has diverged") == 1


def continue_from_checkpoint(folder, kind):
    plain = Script(kind).train(20)
    checkpoint, generator = plain.checkpoint(), plain.generator.clone_state()
    plain.train(STEPS - 20)
    script = Script(kind)
    with script.wrap(folder / "home") as optimizer:
        script.generator = generator
        script.restore(checkpoint).train(1)
        assert optimizer.position == optimizer.state_dict()["param_groups"][0]["swarm_step"] == 21
        script.train()
    assert script.losses == pytest.approx(plain.losses[20:], abs=1e-5)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_a_node_continues_from_a_checkpoint_that_it_loads_after_wrapping(folder, kind):
    Job(folder, continue_from_checkpoint, folder, kind).results()


def draw_after_joining(folder):
    script = Script("ddp")
    torch.manual_seed(0)
    np.random.seed(rank())
    random.seed(0)
    with script.wrap(folder / "node", join=published(folder / "invitation")) as optimizer:
        draws = torch.rand(1).item(), np.random.rand(), optimizer.seed
        read = []
        for batch in optimizer.batches(range(STEPS)):
            read.append(batch)
            script.take_step()
    return *draws, read


@pytest.mark.nightly
def test_the_ranks_of_a_friend_keep_equal_seeds_equal_and_skip_the_same_batches(folder):
    friend = Script()
    with friend.wrap(folder / "friend") as optimizer:
        friend.train(30, step_s=0.02)
        publish(folder / "invitation", optimizer.invite())
        job = Job(folder, draw_after_joining, folder)
        while job.processes[0].poll() is None and not optimizer._peer.participant.is_complete():
            optimizer._peer.participant.apply_rounds(wait_s=0.05)
    (torch_draw, numpy_draw, *rest), second = job.results()
    assert second[0] == torch_draw != torch.rand(1, generator=torch.Generator().manual_seed(0)).item()
    assert second[1] != numpy_draw and list(second[2:]) == rest and rest[1][0] >= 20


def end_without_finish(folder, kind, how):
    script = Script(kind, has_average=True)
    with script.wrap(folder / "home") if how == "with" else contextlib.nullcontext():
        if how != "with":
            script.wrap(folder / "home")
        script.train(7, step_s=1.0 * (kind == "fsdp"))
        dist.destroy_process_group()
    if how == "exit":
        sys.exit(0)


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "how"), [("ddp", "exit"), ("fsdp", "with")])
def test_the_first_rank_hands_over_the_steps_of_a_job_that_has_ended_its_collectives(folder, kind, how):
    job = Job(folder, end_without_finish, folder, kind, how)
    assert job.wait() == [0, 0] and "Traceback" not in job.log
    assert job.log.count("left the run with its weights after 14 of 120 steps") == 1


def accumulate_with_accelerate(folder):
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=2)

    def train(*, joins):
        script = Script(steps=2 * STEPS)  # accelerate steps the scheduler once for each rank.
        model, optimizer, scheduler = accelerator.prepare(script.model, script.optimizer, script.scheduler)
        script.model, script.optimizer = model, optimizer
        if joins:
            optimizer = script.wrap(folder / "home", steps=STEPS, scheduler=scheduler)
        for _ in range(2 * STEPS):
            with accelerator.accumulate(model):
                loss = script.loss(torch.randn(16, 9, generator=script.generator))
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            script.losses.append(loss.item())
        assert not joins or optimizer.is_finished
        return script.losses

    assert train(joins=True) == pytest.approx(train(joins=False), abs=1e-5)


@pytest.mark.nightly
def test_a_lone_node_accumulates_gradients_as_accelerate_does_without_swarm(folder):
    Job(folder, accumulate_with_accelerate, folder).results()


def run_trainer(folder, *, is_sharded):
    trainer = make_trainer(folder / "node", step_s=0.02)
    if is_sharded:  # On CPUs, accelerate cannot do this itself.
        divided(trainer.model, "fsdp", trainer.model.transformer.h)
        trainer.is_distributed_loading_by_transformers = True
    trainer.args.save_strategy = "no"
    add_callback(trainer, folder / "node", join=published(folder / "invitation"))
    trainer.add_callback(Publisher(folder / "node-joined"))
    trainer.train()
    return trainer.state.global_step, trainer.train_dataset.seen[:20], values(trainer.model).tolist()


class Publisher(transformers.TrainerCallback):
    def __init__(self, path, text=str, *, waits_for=None):
        self._path, self._text, self._awaited = path, text, waits_for or path

    def on_train_begin(self, *_, **__):
        publish(self._path, self._text())
        published(self._awaited)


@pytest.mark.nightly
@pytest.mark.parametrize("is_sharded", [False, True])
def test_the_trainers_of_a_node_read_other_rows_and_stop_with_their_friend(folder, is_sharded):
    job = Job(folder, run_trainer, folder, is_sharded=is_sharded)
    friend = make_trainer(folder / "friend", step_s=0.02)
    callback = add_callback(friend, folder / "friend")
    friend.add_callback(Publisher(folder / "invitation", callback.invite, waits_for=folder / "node-joined"))
    friend.train()
    (steps, rows, weights), second = job.results()
    assert second[0] == steps < 200 and second[2] == weights == values(friend.model).tolist()
    assert not set(rows) & set(second[1]) and len(set(rows) & set(friend.train_dataset.seen[:40])) < 15


def evaluate_until_signal(folder):
    script = Script("ddp")
    with mock.patch("swarm.api.node.roles.STEP_PATIENCE_S", 0.5), script.wrap(folder / "home"):
        script.train(7)
        signal.raise_signal(signal.SIGTERM)
        while (folder / "home/control.sock").exists():
            time.sleep(0.01)
        os._exit(0)


@pytest.mark.nightly
def test_a_signal_during_a_long_evaluation_loses_no_step(folder):
    job = Job(folder, evaluate_until_signal, folder)
    assert job.wait() == [0, 0] and "left the run with its weights after 14 of 120 steps" in job.log
