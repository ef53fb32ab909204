"""swarm.Optimizer and swarm.TrainerCallback on real peers, which are threads of this process."""

import json
import multiprocessing
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn

import swarm
from swarm.api.callback import _close_after_training
from swarm.cli import command_module
from swarm.errors import ConfigError
from swarm.home.control_socket import ask_peer
from swarm.home.home import Home
from tests.conftest import daemons
from tests.plugins import installed_plugins
from tests.swarm.support import GPTJ, wait_until

pytestmark = pytest.mark.slow

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
PATTERNS = torch.randn(10, 1, 8, 8, generator=torch.Generator().manual_seed(0))


def batch(size, classes=range(10)):
    labels = torch.randint(classes.start, classes.stop, (size,))
    return 5 + PATTERNS[labels] + torch.randn(size, 1, 8, 8), labels


class Script:
    """A user's script, with other initial weights each time."""

    def __init__(self, home, *, steps=300, width=8, layout=torch.contiguous_format, **options):
        layers = nn.Conv2d(1, 2, 1), nn.Conv2d(2, width, 3), nn.BatchNorm2d(width), nn.ReLU(), nn.Flatten()
        self.model = nn.Sequential(*layers, nn.Linear(36 * width, 10)).to(memory_format=layout)
        inner = torch.optim.AdamW(self.model.parameters(), 3e-3)
        self.scheduler = torch.optim.lr_scheduler.OneCycleLR(inner, 3e-3, total_steps=steps)
        options.setdefault("listen", LOOPBACK)
        self.optimizer = swarm.Optimizer(self.model, inner, steps=steps, scheduler=self.scheduler, home=home, **options)
        self.steps = 0

    def train(self, steps=10**6, *, classes=range(10), step_s=0.0):
        for _ in range(steps):
            if self.optimizer.is_finished:
                break
            inputs, labels = batch(16, classes)
            self.optimizer.zero_grad()
            loss = nn.functional.cross_entropy(self.model(inputs), labels)
            loss.backward()
            self.optimizer.step(loss=loss)
            self.scheduler.step()
            self.steps += 1
            time.sleep(step_s)

    def accuracy(self):
        inputs, labels = batch(1000)
        return float((self.model.eval()(inputs).argmax(dim=1) == labels).float().mean())


def values(model):
    return torch.cat([tensor.flatten() for tensor in model.state_dict().values() if tensor.is_floating_point()])


def command(capsys, name, *arguments):
    capsys.readouterr()
    code = command_module(name).main(list(map(str, arguments)))
    return code, "".join(capsys.readouterr())


def test_peers_with_different_classes_end_sooner_with_one_model(folder):
    owner = Script(folder / "a", steps=400)
    line = owner.optimizer.invite(uses=3)
    friend = Script(folder / "b", steps=400, join=line, layout=torch.channels_last)
    assert torch.equal(values(friend.model), values(owner.model))
    assert owner.optimizer.seed is None and friend.optimizer.seed == torch.initial_seed()
    with pytest.raises(ConfigError, match="the model differs from that of the run"):
        Script(folder / "c", width=4, join=line)
    with owner.optimizer, friend.optimizer, ThreadPoolExecutor() as pool:
        work = [pool.submit(one.train, classes=range(at, at + 5), step_s=0.04) for one, at in [(owner, 0), (friend, 5)]]
        wait_until(lambda: owner.optimizer.position > 60, timeout_s=60, what="some rounds")
        late = Script(folder / "c", steps=200, join=line)  # its schedule is stretched over the run
        with late.optimizer:
            late.train(5, step_s=0.04)
            assert late.scheduler.last_epoch > 25
            late.optimizer.finish(wait=True)
        for one in work:
            one.result()
    assert owner.optimizer.digest == friend.optimizer.digest == late.optimizer.digest
    assert torch.equal(values(owner.model), values(friend.model)) and torch.equal(
        values(owner.model), values(late.model)
    )
    assert max(owner.steps, friend.steps) < 400 and owner.accuracy() > 0.85


@pytest.mark.nightly
@pytest.mark.parametrize(
    "options",
    [{"method": "sparseloco", "codec": "topk"}, {"method": "smoothed", "codec": "signs"}, {"outer_momentum": 0.5}],
    ids=str,
)
def test_a_friends_script_takes_the_method_of_the_run_that_it_joins(folder, options):
    with installed_plugins():
        owner = Script(folder / "a", steps=200, **options)
        friend = Script(folder / "b", steps=200, join=owner.optimizer.invite())
        with owner.optimizer, friend.optimizer, ThreadPoolExecutor() as pool:
            list(pool.map(lambda script: script.train(step_s=0.02), [owner, friend]))
    assert torch.equal(values(owner.model), values(friend.model))
    assert max(owner.steps, friend.steps) < 200 and owner.accuracy() > 0.85


@pytest.mark.nightly
def test_only_weights_that_the_owner_has_are_called_final(folder, capsys):
    owner = Script(folder / "a", steps=30)
    line = owner.optimizer.invite()
    friend = Script(folder / "b", steps=30, join=line)
    (run,) = (folder / "b" / "runs").iterdir()
    port = re.search(r"/tcp/\d+", owner.optimizer._peer.participant.network.maddrs[0])[0]
    with owner.optimizer:
        owner.train(5)
    friend.train()
    said = capsys.readouterr().err
    assert "have not reached the owner" in said and "final weights" not in said

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(Script, folder / "a", steps=30, run_id=run.name, listen=f"/ip4/127.0.0.1{port}")
        wait_until(lambda: "who may have a newer model" in capsys.readouterr().err, timeout_s=60, what="the wait")
        returned = Script(folder / "b", steps=30, join=line)
        owner = waiting.result()
    owner.train()
    assert not owner.steps and returned.optimizer.digest == owner.optimizer.digest == friend.optimizer.digest
    assert torch.equal(values(owner.model), values(friend.model))
    assert capsys.readouterr().err.count("has its final weights") == 2


def test_a_float16_base_joins_a_bfloat16_one_and_resumes_alone(folder):
    def start(name, dtype, *, scale=1.0, **options):
        torch.manual_seed(0)
        model = nn.Linear(2, 2)
        model.base = nn.ParameterList((scale * torch.randn(1024)).to(dtype) for _ in range(300)).requires_grad_(False)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        return swarm.Optimizer(model, inner, steps=100, home=folder / name, listen=LOOPBACK, **options)

    with start("a", torch.bfloat16) as owner:
        line = owner.invite(uses=2)
        with start("b", torch.float16, join=line) as friend:
            assert friend.digest == owner.digest
        with pytest.raises(ConfigError, match="the frozen parameters differ"):
            start("c", torch.float16, scale=1.05, join=line)
    (run,) = (folder / "b" / "runs").iterdir()
    with start("b", torch.float16, run_id=run.name, alone=True) as again:
        assert again.digest == owner.digest


def test_a_script_keeps_the_computer_awake_and_its_forks_do_not_keep_the_daemon(folder):
    worker = multiprocessing.get_context("fork").Process(target=time.sleep, args=(300,), daemon=True)
    with Script(folder).optimizer as optimizer:
        assert "stay awake" in [thread.name for thread in threading.enumerate()]
        watchdog = optimizer._peer.participant.network._daemon._process
        worker.start()
    worker.kill()
    worker.join()
    assert watchdog.returncode == 0, "it has seen the end of its pipe, and did not have to be killed"


def test_a_script_alone_trains_as_without_swarm_and_keeps_its_result(folder, capsys):
    torch.manual_seed(0)
    alone = Script(folder, steps=60)
    alone.train(60)
    assert alone.optimizer.is_finished and "the run is complete" in capsys.readouterr().err
    final = values(alone.model)
    torch.manual_seed(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(swarm, "Optimizer", lambda model, inner, **options: inner, raising=False)
        plain = Script(folder, steps=60)
    start = values(plain.model)
    for _ in range(60):
        plain.optimizer.zero_grad()
        inputs, labels = batch(16)
        nn.functional.cross_entropy(plain.model(inputs), labels).backward()
        plain.optimizer.step()
        plain.scheduler.step()
    assert (final - values(plain.model)).norm() < 0.02 * (final - start).norm()

    again = Script(folder, steps=60)
    assert again.optimizer.is_finished and torch.equal(values(again.model), final)
    assert "pass another run_name" in capsys.readouterr().err
    for name, *arguments in [
        ("export", folder / "out", "--home", folder),
        ("chat", folder, "--prompt", "hello"),
        ("evaluate", folder),
    ]:
        code, said = command(capsys, name, *arguments)
        assert code == 2 and "belongs to a training script" in said, said
    code, said = command(capsys, "status", "--home", folder)
    assert code == 0 and "is complete" in said and "swarm export" not in said


@pytest.mark.nightly
def test_commands_see_and_stop_a_script_and_it_resumes(folder, capsys, run_peer):
    script = Script(folder / "a", steps=10_000, name="ada")
    with script.optimizer:
        script.model.eval()  # buffers that never change must not hold up the run
        script.train(30, step_s=0.05)
        code, said = command(capsys, "monitor", "--home", folder / "a", "--once", "--json")
        [peer] = json.loads(said.splitlines()[0])["peer_list"]
        assert (code, peer["name"], peer["tokens"]) == (0, "ada", 30) and peer["loss"] > 0
        code, said = command(capsys, "invite", "--home", folder / "a")
        assert code == 0 and "SWARM_JOIN" in said
        options = said.splitlines()[0].split()
        code, said = run_peer(
            *options[options.index("--initial-peers") :], "--home", folder / "b", "--listen", LOOPBACK
        )
        assert code == 2 and "belongs to a training script" in said
        directory = script.optimizer._peer.participant.network.directory
        assert not directory.alive() and not directory.silent(), "the script would wait for it when it resumes"
        assert command(capsys, "status", "--home", folder / "a")[0] == 0
        assert command(capsys, "run", "set", "--learning-rate", "1e-3", "--home", folder / "a")[0] == 0
        ask_peer(folder / "a", "finish")
        script.train(100, step_s=0.05)
    resumed = Script(folder / "a", steps=10_000)
    with resumed.optimizer:
        assert resumed.optimizer.position == script.steps <= 32
        torch.testing.assert_close(values(resumed.model), values(script.model))


def test_a_diverged_loop_continues_from_the_swarms_weights(folder, capsys):
    script = Script(folder, steps=20)
    with script.optimizer:
        script.train(19)
        script.model[0].weight.data.fill_(torch.nan)
        script.train()
    assert values(script.model).isfinite().all() and "training has diverged" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("finder", ["loop", "round"])
def test_divergence_is_reported_and_repaired_whichever_check_finds_it_first(folder, capsys, monkeypatch, finder, value):
    # The loop then checks its weights after steps 1, 2, 4 and 8. The first rounds of the two fragments are
    # staggered: they are due after steps 6 and 12.
    monkeypatch.setattr("swarm.api.loop.loop_peer.VALUES_CHECK_S", 3600)
    script = Script(folder, steps=100, steps_per_round=12)
    with script.optimizer:
        ledger = script.optimizer._peer.participant.rounds.ledgers()[0]
        script.train(2 if finder == "loop" else 4)
        script.model[0].weight.data.fill_(value)
        script.train(2)
        wait_until(lambda: ledger.num_discards > 0, timeout_s=60, what="the discarded work")
        script.train()
    warning = next(line for line in capsys.readouterr().err.splitlines() if "not finite" in line)
    assert "training has diverged" in warning
    assert ("work on fragment" in warning) == (finder == "round")
    assert values(script.model).isfinite().all() and script.accuracy() > 0.5


def test_an_exception_in_the_optimizer_leaves_no_lock_or_process(folder):
    before, script = daemons(), Script(folder)
    with pytest.raises(ZeroDivisionError), script.optimizer:
        script.train(3)
        script.optimizer.step(lambda: 1 / 0)
    Home.open(folder).close()
    assert daemons() == before


def test_a_cell_that_runs_again_replaces_its_earlier_peer(folder):
    first, second = Script(folder), Script(folder)
    with second.optimizer:
        assert first.optimizer.is_finished and second.optimizer.digest == first.optimizer.digest


ENDS_EARLY = """
import sys, torch, swarm
model = torch.nn.Linear(2, 1)
optimizer = swarm.Optimizer(model, torch.optim.SGD(model.parameters(), 0.1), steps=1000)
for inputs in torch.utils.data.DataLoader(torch.ones(7, 2), num_workers=1):
    model(inputs).square().sum().backward()
    optimizer.step()
assert not optimizer.is_finished
"""


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_a_script_that_ends_without_finish_hands_over_its_steps(folder):
    variables = {**os.environ, "SWARM_HOME": str(folder), "SWARM_LISTEN": LOOPBACK}
    root = Path(__file__).parents[2]
    done = subprocess.run([sys.executable, "-c", ENDS_EARLY], env=variables, cwd=root, capture_output=True, text=True)
    assert done.returncode == 0 and done.stderr.count("left the run with its weights after 7 of 1,000 steps") == 1
    assert "Traceback" not in done.stderr and not (folder / "control.sock").exists()


@pytest.mark.nightly
def test_a_script_that_its_workers_run_again_is_told_to_add_a_guard(folder):
    (script := folder / "train.py").write_text(ENDS_EARLY)
    root = Path(__file__).parents[2]
    variables = {**os.environ, "SWARM_HOME": str(folder / "home"), "SWARM_LISTEN": LOOPBACK, "PYTHONPATH": str(root)}
    done = subprocess.run([sys.executable, script], env=variables, capture_output=True, text=True)
    assert done.returncode == 1 and 'put the training under `if __name__ == "__main__":`' in done.stderr
    assert "is in use" not in done.stderr


def make_trainer(folder, *, step_s=0.0, fails_at=None):
    import transformers

    class Rows(torch.utils.data.Dataset):
        seen = None

        def __len__(self):
            return 200

        def __getitem__(self, index):
            self.seen.append(index)
            if len(self.seen) == fails_at:
                raise OSError("a file is gone")
            time.sleep(step_s / 2)
            tokens = torch.arange(index, index + 8)
            return {"input_ids": tokens, "labels": tokens}

    rows = Rows()
    rows.seen = []
    model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(**GPTJ))
    settings = transformers.TrainingArguments(
        folder / "out",
        max_steps=400,
        per_device_train_batch_size=2,
        learning_rate=1e-3,
        disable_tqdm=True,
        use_cpu=True,
    )
    return transformers.Trainer(model, settings, train_dataset=rows)


def add_callback(trainer, home, **options):
    callback = swarm.TrainerCallback(home=home, listen=LOOPBACK, **options)
    trainer.add_callback(callback)
    return callback


def test_two_trainers_read_different_batches_and_save_the_same_model(folder):
    # TrainingArguments resets accelerate's global state, which would crash a trainer that runs in another thread.
    owner = make_trainer(folder / "a", step_s=0.05)
    friend = make_trainer(folder / "b", step_s=0.05)
    callback = add_callback(owner, folder / "a")
    with ThreadPoolExecutor() as pool:
        training = pool.submit(owner.train)
        wait_until(lambda: bool(owner.train_dataset.seen) or training.done(), timeout_s=60, what="the first step")
        other = add_callback(friend, folder / "b", join=callback.invite(), join_timeout_s=20)
        friend.train()
        training.result()
    assert callback.digest == other.digest and torch.equal(values(owner.model), values(friend.model))
    assert owner.train_dataset.seen[:8] != friend.train_dataset.seen[:8]
    assert owner.state.global_step < 400 and friend.lr_scheduler.get_last_lr()[0] < 1e-4
    saved = [folder / f"{name}/out/checkpoint-{one.state.global_step}" for name, one in [("a", owner), ("b", friend)]]
    assert len({(path / "model.safetensors").read_bytes() for path in saved}) == 1


def test_an_exception_in_a_trainer_leaves_no_lock_or_process(folder):
    before = daemons()
    trainer = make_trainer(folder, fails_at=9)
    add_callback(trainer, folder)
    with pytest.raises(OSError, match="a file is gone"):
        trainer.train()
    wait_until(lambda: daemons() == before and not (folder / "control.sock").exists(), timeout_s=30, what="the end")
    time.sleep(0.2)
    Home.open(folder).close()


def suspended_frames():
    """What a thread's stack shows of a data loader that yields while another thread reads it."""

    def batches():
        yield

    async def fetch():
        pass

    async def stream():
        yield

    coroutine = fetch()
    frames = [batches().gi_frame, coroutine.cr_frame, stream().ag_frame]
    coroutine.close()
    return frames


def test_a_trainer_stays_in_its_run_while_its_data_loader_yields():
    import transformers

    peer = mock.Mock()
    stacks = [{threading.get_ident(): frame} for frame in suspended_frames()]
    real_stacks = sys._current_frames

    class Trainer(transformers.Trainer):
        def __init__(self):
            pass

        def train(self):
            _close_after_training(peer, sys._getframe())
            wait_until(lambda: not stacks or peer.abandon.called, timeout_s=30, what="a look at each stack")
            time.sleep(0.2)
            assert not peer.abandon.called

    with mock.patch.object(sys, "_current_frames", lambda: stacks.pop() if stacks else real_stacks()):
        Trainer().train()
        wait_until(lambda: peer.abandon.called, timeout_s=30, what="the end")
