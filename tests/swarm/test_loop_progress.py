"""Friends shorten a run, so their scripts must read different batches and follow the swarm's schedule."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

import swarm
from swarm.errors import ConfigError
from swarm.mailbox.store import MailboxStore
from tests.features import start_rendezvous
from tests.swarm.loop_support import LOOPBACK
from tests.swarm.support import wait_until

pytestmark = pytest.mark.slow

STEPS, PEAK = 400, 0.05
POINTS = torch.randn(STEPS, 8, 4, generator=torch.Generator().manual_seed(0))


class Script:
    """Reads `STEPS / epochs` batches in a fixed order in each epoch, and steps its scheduler after that."""

    def __init__(self, home, *, epochs=1, divides=False, shuffle=False, passes_scheduler=True, **options):
        torch.manual_seed(0)
        self.model = nn.Linear(4, 4)
        inner = torch.optim.SGD(self.model.parameters(), PEAK)
        self.scheduler = lr_scheduler.CosineAnnealingLR(inner, epochs) if epochs > 1 else None
        scheduler = self.scheduler if passes_scheduler else None
        self.optimizer = swarm.Optimizer(
            self.model, inner, steps=STEPS, scheduler=scheduler, home=home, listen=LOOPBACK, **options
        )
        self.loader = DataLoader(TensorDataset(torch.arange(STEPS // epochs)), None, shuffle=shuffle)
        self.epochs, self.divides = epochs, divides
        self.trained, self.rates = [], []
        inner.register_step_post_hook(lambda *_: self.trained.append(self.number))

    def train(self, until=STEPS, *, step_s=0.0):
        with self.optimizer as optimizer:
            for _ in range(self.epochs):
                for (number,) in optimizer.batches(self.loader) if self.divides else self.loader:
                    self.number = int(number)
                    optimizer.zero_grad()
                    nn.functional.cross_entropy(self.model(POINTS[number]), POINTS[number].argmax(dim=1)).backward()
                    optimizer.step()
                    self.rates.append(optimizer.param_groups[0]["lr"] / PEAK)
                    if optimizer.is_finished or len(self.rates) == until:
                        return self
                    time.sleep(step_s)
                if self.scheduler is not None:
                    self.scheduler.step()
        return self


def together(folder, num_friends, **options):
    """Returns the scripts, and the error of each."""
    owner = Script(folder / "owner", **options)
    line = owner.optimizer.invite(uses=num_friends)
    scripts = [owner, *(Script(folder / str(number), join=line, **options) for number in range(num_friends))]
    with ThreadPoolExecutor() as pool:
        work = [pool.submit(script.train, step_s=0.03) for script in scripts]
        return scripts, [one.exception() for one in work]


def test_of_two_friends_with_one_order_one_leaves_and_the_other_reads_all(folder):
    scripts, errors = together(folder, 1)
    (error,) = filter(None, errors)
    assert re.search(r"(?s)reads the same batches.*optimizer\.batches", str(error))
    stayed = scripts[errors.index(None)]
    assert stayed.optimizer.position == STEPS and len(stayed.trained) > 0.9 * STEPS


@pytest.mark.nightly
def test_friends_divide_one_pass_and_end_sooner(folder):
    scripts, errors = together(folder, 2, divides=True)
    assert errors == [None] * 3 and {script.optimizer.position for script in scripts} == {STEPS}
    assert len({number for script in scripts for number in script.trained}) > 0.9 * STEPS
    assert max(len(script.trained) for script in scripts) < 0.7 * STEPS


@pytest.mark.nightly
def test_friends_end_a_schedule_by_epochs_at_its_low_rate(folder):
    scripts, errors = together(folder, 2, epochs=10, divides=True)
    assert errors == [None] * 3 and {script.optimizer.position for script in scripts} == {STEPS}
    assert max(script.rates[-1] for script in scripts) < 0.1


@pytest.mark.nightly
def test_a_scheduler_that_was_left_out_is_an_error_with_friends_and_loses_no_step(folder):
    scripts, errors = together(folder, 1, epochs=10, divides=True, passes_scheduler=False)
    refused = next(script for script, error in zip(scripts, errors, strict=True) if "pass the scheduler" in str(error))
    assert len(refused.trained) < refused.optimizer.position < STEPS / 2


@pytest.fixture
def mailbox(nets, folder):
    network, store = nets.make("rendezvous"), MailboxStore(folder / "mailbox", 10**7)
    network.run(start_rendezvous(network, folder=folder, listen=[LOOPBACK], announce=[], mailbox=store))
    return network.maddrs[0]


def first_turn(folder, mailbox, until, **options):
    """Returns the invitation of an owner who has left."""
    owner = Script(folder / "owner", rendezvous=mailbox, **options)
    line = owner.optimizer.invite(uses=2)
    owner.train(until)
    return line


def test_a_friend_who_takes_over_goes_on_with_the_data_and_the_schedule(folder, mailbox):
    line = first_turn(folder, mailbox, 330, epochs=4)
    with pytest.raises(ConfigError, match="reads the same batches"):
        Script(folder / "friend", join=line, epochs=4).train()
    friend = Script(folder / "friend", join=line, epochs=4, divides=True).train()
    assert friend.trained == [99, 99, 99, *range(33, 100)] and friend.optimizer.position == STEPS
    assert friend.rates == pytest.approx([0.146] * 70, abs=0.001)


@pytest.mark.nightly
def test_an_owner_without_the_correction_passes_over_what_the_friend_has_read(folder, mailbox):
    line = first_turn(folder, mailbox, 100)
    Script(folder / "friend", join=line, divides=True).train(200)
    assert Script(folder / "owner", rendezvous=mailbox).train().trained == [*range(15), *range(300, 385)]


@pytest.mark.nightly
def test_turns_that_are_shorter_than_an_epoch_need_its_length(folder, mailbox):
    line = first_turn(folder, mailbox, 150, epochs=2)
    with pytest.raises(ConfigError, match="pass steps_per_epoch"):
        Script(folder / "friend", join=line, epochs=2, shuffle=True).train()
    friend = Script(folder / "friend", join=line, epochs=2, shuffle=True, steps_per_epoch=200).train()
    assert friend.rates[-1] == pytest.approx(0.5)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("divides", [False, True])
def test_a_script_that_resumes_within_its_first_pass_reads_the_rest(folder, divides):
    Script(folder, divides=divides).train(150)
    resumed = Script(folder, divides=divides).train()
    assert resumed.optimizer.position == STEPS
    assert resumed.trained == (list(range(150, 400)) if divides else [*range(15), *range(150, 385)])


@pytest.mark.nightly
def test_a_script_that_has_read_all_its_data_resumes_at_once(folder):
    Script(folder, epochs=8).train(150)
    assert len(Script(folder, epochs=8).train(100).trained) == 100


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ({"inputs": POINTS[number, 0], "number": number} for number in range(STEPS))


@pytest.mark.nightly
@pytest.mark.parametrize("rows", [Stream(), list(Stream())], ids=["stream", "sequential"])
def test_trainers_divide_data_that_they_cannot_shuffle(folder, rows):
    import transformers

    class Model(nn.Linear):
        def forward(self, inputs, number):
            self.read += number.tolist()
            time.sleep(0.02)
            return {"loss": nn.functional.cross_entropy(super().forward(inputs), inputs.argmax(dim=1))}

    def make_trainer(name):
        options = {"per_device_train_batch_size": 1, "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
        settings = transformers.TrainingArguments(
            folder / name, max_steps=STEPS, train_sampling_strategy="sequential", **options
        )
        model = Model(4, 4)
        model.read = []
        return transformers.Trainer(model, settings, train_dataset=rows)

    owner, friend = make_trainer("a"), make_trainer("b")
    owner.add_callback(callback := swarm.TrainerCallback(home=folder / "owner", listen=LOOPBACK))
    with ThreadPoolExecutor() as pool:
        training = pool.submit(owner.train)
        wait_until(lambda: len(owner.model.read) > 20 or training.done(), timeout_s=60, what="the first steps")
        friend.add_callback(swarm.TrainerCallback(home=folder / "friend", listen=LOOPBACK, join=callback.invite()))
        friend.train()
        training.result()
    assert callback._peer.position == STEPS and len(owner.model.read) < 0.9 * STEPS
    assert len({*owner.model.read, *friend.model.read}) > 0.9 * STEPS
