"""Real peers learn from preferences and from rewards."""

import json

import pytest

from swarm.checkpoint.scores.validation_record import read_validations
from swarm.cli import chat, evaluate
from swarm.config import PeerConfig
from swarm.data.rewards.reward import RewardError
from swarm.errors import ConfigError
from swarm.events import Progress
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.launch.from_model import write_run_file
from swarm.launch.start_notes import trained_tokens
from tests.swarm.support import peers_in_process, wait_until
from tests.unit.post_training.support import save_model, write_rows

pytestmark = pytest.mark.slow
WAIT_S = 120
REWARD = """
import os

def vowels(completions, **kwargs):
    assert not os.path.exists(__file__ + ".broken"), "out of order"
    return [sum(map(text.count, "aeiou")) / 8 for text in completions]
"""


def run_file_of(folder, **options):
    rows = [{"prompt": f"Is {number} fine?", "chosen": "Yes", "rejected": "No"} for number in range(100)]
    model, data = save_model(folder / "model"), write_rows(folder / "rows.jsonl", rows)
    asked = PeerConfig(new_swarm=True, model=str(model), data=str(data), lora=True, share_text=True, **options)
    with Home.open(folder / "first") as home:
        return write_run_file(asked, home, lambda event: None).run


@pytest.fixture
def reward(tmp_path):
    (tmp_path / "mine.py").write_text(REWARD)
    return f"{tmp_path}/mine.py:vowels"


@pytest.mark.nightly
@pytest.mark.parametrize("has_reward", [False, True])
def test_one_peer_improves_on_held_out_rows(run_peer, tmp_path, reward, has_reward, capsys):
    options = {"reward": reward, "learning_rate": 0.01, "epochs": 1} if has_reward else {"epochs": 1}
    home, flags = tmp_path / "first", ["--reward", reward] if has_reward else []
    code, said = run_peer("--new-swarm", "--run", run_file_of(tmp_path, **options), "--home", home, *flags)
    assert code == 0, said
    record = read_validations(RunStore(next((home / "runs").iterdir())))
    if has_reward:
        assert record.best.reward == max(one.reward for one in record.curve) > record.first.reward + 1
        assert "reward" in record.best.samples[0]
    else:
        assert (record.first.loss, record.first.right) == (0.6931, 0)
        assert record.best.loss < 0.6 and record.best.right == record.best.questions > 0
    assert evaluate.main([str(home), "--json"]) == 0
    capsys.readouterr()
    assert chat.main([str(home), "--prompt", "Is 7 fine?", "--json"]) == 0
    assert "text" in json.loads(capsys.readouterr().out)


def test_two_stages_learn_from_shared_pairs(tmp_path):
    losses = []
    with peers_in_process() as make:
        file = run_file_of(tmp_path, epochs=100)
        first = make(
            tmp_path / "first", new_swarm=True, run=file, fragments="0:1", on_step=lambda loss, _: losses.append(loss)
        )
        first.join()
        first.participant.start()
        last = make(
            tmp_path / "last", initial_peers=first.maddrs, fragments="1:2", data=None, base=str(tmp_path / "model")
        )
        last.join()
        last.participant.start()
        wait_until(lambda: bool(losses) and losses[-1] < 0.6, timeout_s=WAIT_S, what="a lower loss")
    assert losses[0] == pytest.approx(0.6931, abs=1e-4)


def test_a_friend_names_the_reward_file_and_loses_nothing_when_it_fails(tmp_path, reward):
    with peers_in_process() as make:
        file = run_file_of(tmp_path, reward=reward, epochs=1000)
        first = make(tmp_path / "first", new_swarm=True, run=file, reward=reward)
        first.join()
        first.participant.start_averaging()
        stranger = make(tmp_path / "stranger", initial_peers=first.maddrs, data=None)
        with pytest.raises(ConfigError, match="needs your copy of its reward function"):
            stranger.join()
        stranger.close()
        friend = make(tmp_path / "friend", initial_peers=first.maddrs, data=None, reward=reward)
        friend.join()
        friend.participant.start()
        wait_until(
            lambda: any(isinstance(one, Progress) and one.answer_tokens for one in friend.events),
            timeout_s=WAIT_S,
            what="sampled answers",
        )
        (tmp_path / "mine.py.broken").touch()
        with pytest.raises(RewardError, match="out of order"):
            wait_until(lambda: bool(friend.participant.leave_reason()), timeout_s=WAIT_S, what="the error")
        assert trained_tokens(friend.home, friend.participant.run) == friend.participant.trainer.tokens > 0
        wait_until(lambda: first.tips() == friend.tips(), timeout_s=WAIT_S, what="the last round")
