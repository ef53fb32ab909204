"""A peer that stops and starts again continues exactly where it was, and uses what it has saved at most once."""

import json
import shutil
from pathlib import Path

import pytest
import torch

from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.averaging.state.layout import fragment_layout
from swarm.averaging.state.ledger import Ledger
from swarm.checkpoint import resume_state as paused_module
from swarm.checkpoint import tensor_file
from swarm.checkpoint.resume_state import PausedState
from swarm.config import TrainConfig
from swarm.errors import DiskFull
from swarm.home.run_store import RunStore
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from tests.buses import warning_bus
from tests.seeds import slow

LAYOUT = fragment_layout(FragmentSpec(0, (0, 1), (TensorSpec("b", (64,), True), TensorSpec("w", (64, 64), False))))
START = initial_state(0, torch.zeros(LAYOUT.numel), 0)
POSITION = {"row": 17}


class Process:
    def __init__(self, folder: Path, state: GlobalState = START, *, optimizer: str = "adamw", bits: int = 32) -> None:
        self.parameters = {name: torch.nn.Parameter(values.clone()) for name, values in LAYOUT.views(state.weights)}
        self.ledger = Ledger(state, Drift(LAYOUT, self.parameters))
        self.optimizer = FragmentOptimizer(
            list(self.parameters.values()), TrainConfig(optimizer=optimizer), bits=bits, hidden=[False, True]
        )
        self.warnings: list[str] = []
        self.paused = PausedState(RunStore(folder), bus=warning_bus(self.warnings.append))
        self.position = self.paused.resume_ledgers({0: self.ledger})
        self.paused.mark_used()
        self.paused.resume_optimizers({0: self.optimizer})

    def train(self, steps: range) -> Process:
        for step in steps:
            generator = torch.Generator().manual_seed(step)
            self.optimizer.set_gradients([torch.randn(p.shape, generator=generator) for p in self.parameters.values()])
            self.optimizer.clip()
            self.optimizer.step(0.01)
            self.ledger.trained(10)
        return self

    def send(self, proposal_id: str) -> None:
        offered = self.ledger.contribute(proposal_id, self.ledger.state.version + 1)
        self.paused.note_contribution(0, offered.record())
        self.ledger.mark_sent(proposal_id, offered.values.clone)

    def stop(self) -> None:
        self.paused.save(self.paused.take_snapshot({0: self.ledger}), {0: self.optimizer}, POSITION)

    def weights(self) -> torch.Tensor:
        self.ledger.write_pending_updates()
        return LAYOUT.flatten(self.parameters)


def next_state(tokens: int) -> GlobalState:
    return GlobalState(0, 1, tokens, torch.zeros(LAYOUT.numel), ())


@pytest.mark.parametrize(("optimizer", "bits"), [("adamw", 32), ("muon", 32), slow("adamw", 8), slow("muon", 8)])
def test_training_with_a_stop_gives_the_same_weights_as_without(tmp_path: Path, optimizer: str, bits: int) -> None:
    unbroken = Process(tmp_path, optimizer=optimizer, bits=bits).train(range(8))
    Process(tmp_path, optimizer=optimizer, bits=bits).train(range(5)).stop()
    resumed = Process(tmp_path, optimizer=optimizer, bits=bits).train(range(5, 8))
    assert torch.equal(resumed.weights(), unbroken.weights())
    assert resumed.ledger.pending_tokens == 80 and resumed.position == POSITION and not resumed.warnings
    assert not RunStore(tmp_path).paused.exists()


def test_a_crash_after_the_restart_does_not_bring_the_drift_back(tmp_path: Path) -> None:
    Process(tmp_path).train(range(5)).stop()
    paused = PausedState(RunStore(tmp_path), bus=warning_bus(pytest.fail))
    assert paused.resume_ledgers({0: Process(tmp_path / "elsewhere").ledger}) == POSITION
    paused.mark_used()
    again = Process(tmp_path)
    assert again.ledger.pending_tokens == again.optimizer.steps == 0 and again.position is None


@pytest.mark.parametrize("how", ["commit", "download", "not at all"])
def test_a_contribution_that_was_committed_meanwhile_counts_once(tmp_path: Path, how: str) -> None:
    first = Process(tmp_path).train(range(5))
    first.send("opening")
    first.stop()
    second = Process(tmp_path)
    assert second.ledger.outstanding() == {"opening": 1}
    if how == "download":
        second.ledger.adopt(next_state(50), absorbed=["opening"])
    else:
        second.ledger.apply(next_state(50), "opening", included=how == "commit")
    is_pending = how == "not at all"
    assert second.ledger.pending_tokens == 50 * is_pending
    assert torch.equal(second.weights(), first.weights() * is_pending)


def test_a_committed_contribution_is_not_open(tmp_path: Path) -> None:
    first = Process(tmp_path).train(range(2))
    first.send("failed")
    first.send("opening")
    first.ledger.apply(next_state(20), "opening", included=True)
    first.train(range(2, 5)).stop()
    second = Process(tmp_path, next_state(20))
    assert second.ledger.pending_tokens == 30 and not second.ledger.outstanding()


def test_a_drift_is_not_added_to_another_version(tmp_path: Path) -> None:
    Process(tmp_path).train(range(5)).stop()
    second = Process(tmp_path, next_state(99))
    assert second.ledger.pending_tokens == 0 and second.position is None
    assert "50 tokens of fragment 0 from before the last stop are discarded" in second.warnings[0]


def test_another_kind_of_optimizer_starts_afresh_and_keeps_the_drift(tmp_path: Path) -> None:
    Process(tmp_path).train(range(5)).stop()
    second = Process(tmp_path, optimizer="muon")
    assert second.ledger.pending_tokens == 50 and second.optimizer.steps == 0 and "was reset" in second.warnings[0]


@pytest.mark.parametrize(
    ("name", "tokens"), [("manifest.json", 0), ("drift-000-50.safetensors", 0), ("fragment-000.safetensors", 50)]
)
def test_damaged_files_are_left_out_with_a_warning(tmp_path: Path, name: str, tokens: int) -> None:
    Process(tmp_path).train(range(5)).stop()
    path = RunStore(tmp_path).paused / name
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")
    second = Process(tmp_path)
    assert second.ledger.pending_tokens == tokens and second.optimizer.steps == 0
    assert len(second.warnings) == 1 and "is damaged and was ignored" in second.warnings[0]


@pytest.mark.parametrize(("failing", "tokens"), [("drift", 0), ("fragment", 10)])
def test_a_full_disk_keeps_only_what_can_be_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str, tokens: int
) -> None:
    def write(path: Path, content: bytes, real=tensor_file.atomic_write) -> None:
        if path.name.startswith(failing):
            raise DiskFull("full", why="no space")
        real(path, content)

    monkeypatch.setattr(tensor_file, "atomic_write", write)
    with pytest.raises(DiskFull):
        Process(tmp_path).train(range(1)).stop()
    assert RunStore(tmp_path).paused.exists() == bool(tokens)
    second = Process(tmp_path)
    assert (second.ledger.pending_tokens, second.optimizer.steps, second.warnings) == (tokens, 0, [])


def test_a_stop_of_format_9_has_drift_and_optimizer_in_one_file(tmp_path: Path) -> None:
    first = Process(tmp_path).train(range(5))
    folder = RunStore(tmp_path).paused
    folder.mkdir()
    tensors = {f"optimizer-{number}": tensor for number, tensor in enumerate(first.optimizer.state())}
    tensors["drift"] = first.ledger.unfinished().drift
    sha256 = tensor_file.write_hashed(folder / "fragment-000.safetensors", tensors)
    entry = {"sha256": sha256, "base": START.digest, "tokens": 50, "open_contributions": [["a", 1, 50]], "steps": 5}
    (folder / "manifest.json").write_text(json.dumps({"fragments": {"0": entry}, "stream": POSITION}))
    second = Process(tmp_path)
    assert second.ledger.outstanding() == {"a": 1} and not second.warnings
    assert torch.equal(second.train(range(5, 8)).weights(), first.train(range(5, 8)).weights())


def test_commits_that_arrive_during_the_saving_do_not_change_it(tmp_path: Path) -> None:
    first = Process(tmp_path).train(range(5))
    trained = first.weights().clone()
    shift = LAYOUT.flatten({name: torch.ones_like(values) for name, values in first.parameters.items()})
    moved = GlobalState(0, 1, 70, shift, ())
    first.ledger.apply(moved, "of others", included=False, shift=shift.clone())
    snapshot = first.paused.take_snapshot({0: first.ledger})
    first.send("last")
    first.ledger.apply(GlobalState(0, 2, 120, torch.zeros(LAYOUT.numel), ()), "last", included=True)
    first.paused.save(snapshot, {}, POSITION)
    second = Process(tmp_path, moved)
    assert snapshot.states == [moved] and second.ledger.outstanding() == {"last": 2}
    assert second.ledger.pending_tokens == 50 and torch.allclose(second.weights(), trained + shift)


def test_a_contribution_that_is_being_encoded_at_the_stop_is_open(tmp_path: Path) -> None:
    first = Process(tmp_path).train(range(5))
    first.ledger.contribute("encoding", 1)
    first.stop()
    assert Process(tmp_path).ledger.outstanding() == {"encoding": 1}


@pytest.mark.parametrize("steps_before_round", [0, 2, 4])
def test_a_kill_after_any_write_leaves_each_token_committed_or_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps_before_round: int
) -> None:
    """A round is under way at the stop, if steps precede it. Then a round fails, and the last one takes the rest."""
    home, kills, commits, checkpoint = tmp_path / "home", [], [], START
    home.mkdir()
    first = Process(home).train(range(steps_before_round))

    def kill() -> None:
        kills.append((shutil.copytree(home, tmp_path / f"{len(kills)}"), checkpoint, [*commits]))

    def commit(proposal_id: str, tokens: int) -> None:
        before = first.ledger.state
        state = GlobalState(0, before.version + 1, before.tokens + tokens, before.weights, ())
        commits.append((proposal_id, state))
        kill()
        first.ledger.apply(state, proposal_id, included=True)

    def save_again() -> None:
        nonlocal checkpoint
        snapshot = first.paused.take_snapshot({0: first.ledger})
        [checkpoint] = snapshot.states
        kill()
        first.paused.save(snapshot, {0: first.optimizer}, POSITION)

    if steps_before_round:
        first.send("early")
    first.train(range(steps_before_round, 5)).stop()
    for module in paused_module, tensor_file:
        monkeypatch.setattr(module, "atomic_write", lambda *given, real=module.atomic_write: (real(*given), kill()))
    if steps_before_round:
        commit("early", 10 * steps_before_round)
        save_again()
    first.send("failed")
    first.send("last")
    commit("last", 50 - 10 * steps_before_round)
    save_again()
    kill()

    for folder, state, known in kills:
        second = Process(folder, state)
        for proposal_id, later in known[state.version :]:
            second.ledger.apply(later, proposal_id, included=True)
        assert second.ledger.state.tokens + second.ledger.pending_tokens == 50
        assert second.optimizer.steps == 5 and not second.warnings
        assert second.ledger.pending_tokens or second.weights().abs().max() < 1e-6
