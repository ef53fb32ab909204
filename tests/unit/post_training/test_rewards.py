"""Built-in rewards, and reward files: which ones run, and what happens when they fail."""

from __future__ import annotations

import contextlib
import threading

import psutil
import pytest
import torch

from swarm.config import PeerConfig
from swarm.config.data import BUILTIN_REWARDS
from swarm.data.rewards.reward import Completion, Reward, RewardError, RewardSource
from swarm.data.rewards.worker import BUILTIN_FUNCTIONS
from swarm.errors import ConfigError, SwarmError
from swarm.participant.post_training import prepare_reward
from swarm.participant.run_choice import join_command_note
from tests.unit.post_training.support import run_of

ANSWERS = [Completion({"asked": "Q", "answer": "a", "row": {"level": n}}, text, [7]) for n, text in enumerate("ab")]


@pytest.mark.parametrize(("name", "completion", "answer", "reward"), [
    ("exact", ' "nina  Simone".\n', "Nina Simone", 1), ("exact", "It is Nina Simone", "Nina Simone", 0),
    ("number", "2 + 3 makes $1,200.0.", "so 3\n#### 1200", 1), ("number", "1200 or 5", "1200", 0),
    ("number", "none", "0", 0), ("number", "it is -4", "4", 0), ("number", "pages 3-4", "4", 1),
    ("number", "1,2,3", "3", 1), ("regex", " ab12\n", r"[a-z]+\d+", 1), ("regex", "ab12!", r"[a-z]+\d+", 0),
    ("json", '```json\n{"b": 2, "a": 1}\n```', '{"a": 1, "b": 2}', 1), ("json", "{", "{}", 0),
    ("json", '{"a": 1, "b": 3, "c": 0, "d": 0}', '{"a": 1, "b": 2}', 0.25), ("json", "[1]", "[1]", 1),
])
def test_builtin_rewards(name, completion, answer, reward):
    assert tuple(BUILTIN_FUNCTIONS) == BUILTIN_REWARDS
    assert BUILTIN_FUNCTIONS[name](completion, answer) == reward


def source_of(folder, code):
    (folder / "mine.py").write_text(code)
    return RewardSource.read(f"{folder}/mine.py:score")


def test_a_function_gets_its_arguments_and_may_print_and_import_its_neighbours(tmp_path):
    (tmp_path / "helper.py").write_text("TEN = 10")
    source = source_of(tmp_path, (
        "from helper import TEN\n"
        "async def score(prompts, completions, completion_ids, level):\n"
        "    print(prompts)\n"
        "    assert (prompts, completions, completion_ids) == (['Q', 'Q'], ['a', 'b'], [[7], [7]])\n"
        "    return [None, TEN * level[1]]\n"
    ))
    source.path.write_text("raise SystemExit('only the bytes that were checked may run')")
    with contextlib.closing(Reward(source)) as reward:
        assert reward.score(ANSWERS) == reward.score(ANSWERS) == [None, 10.0]


@pytest.mark.parametrize(("body", "message"), [
    ("return [1 / 0]", r"ZeroDivisionError.*\(line 2\)"), ("return 1.0", "list of 2 numbers"),
    ("return [1.0]", "list of 2 numbers"), ("return [1, float('nan')]", "finite number"),
    ("return ['1', '2']", "finite number"), ("import os; os._exit(3)", "ended its process"),
    ("raise SystemExit", "SystemExit"), ("return (", "SyntaxError"), ("pass\ndel score", "no function score"),
])
def test_a_failing_function_is_reported(tmp_path, body, message):
    with pytest.raises(RewardError) as caught:
        Reward(source_of(tmp_path, f"def score(**kwargs):\n    {body}\n")).score(ANSWERS)
    assert caught.match(message) and caught.match("mine.py:score")


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_hanging_function_is_ended_by_its_deadline_or_by_close(tmp_path, is_closed):
    before = psutil.Process().children()
    reward = Reward(source_of(tmp_path, "import time\ndef score(**kwargs):\n    time.sleep(1000)\n"))
    reward.start()
    if is_closed:
        threading.Timer(0.1, reward.close).start()
    else:
        reward._timeout_s = 0.2
    with pytest.raises(RewardError, match="ended its process|was stopped" if is_closed else "did not return within"):
        reward.score(ANSWERS)
    assert not [child for child in psutil.Process().children() if child not in before and is_running(child)]


def is_running(process):
    return bool(psutil.wait_procs([process], timeout=10)[1])


def test_a_file_runs_only_if_the_user_names_it_and_it_is_the_run_s(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "open('ran', 'w').close()\ndef score(**kwargs): pass\n"
    source = source_of(tmp_path, code)
    run = run_of("grpo", reward=source.name, reward_digest=source.digest, max_answer_tokens=4)
    assert "--reward mine.py:score" in join_command_note(run)

    def prepare(option, of=run, **config):
        return prepare_reward(of, PeerConfig(reward=option, **config), tmp_path, torch.device("cpu"))

    (tmp_path / "other.py").write_text(code + "# changed")
    for option, message in (
        (None, "needs your copy"), ("other.py:score", "differs"), ("mine.py:other", "not mine.py:other"),
        ("exact", "not exact"), ("gone.py:score", "cannot read"),
    ):
        with pytest.raises(ConfigError, match=message):
            prepare(option)
    with pytest.raises(ConfigError, match="does not apply to this run"):
        prepare("mine.py:score", run_of("dpo"))
    with pytest.raises(ConfigError, match="whole model"):
        prepare("mine.py:score", fragments="0:1")
    with pytest.raises(SwarmError, match="needs the whole model"):
        prepare("mine.py:score", max_memory=10**6)
    assert not (tmp_path / "ran").exists()
    assert prepare("mine.py:score") == source == prepare(None) and (tmp_path / "ran").exists()


@pytest.mark.parametrize(("objective", "phase", "message"), [
    ("grpo", {}, "reward must be"), ("grpo", {"reward": "/tmp/a.py:f"}, "reward must be"),
    ("grpo", {"reward": "$(x).py:f"}, "reward must be"), ("grpo", {"reward": "a.py:f"}, "reward_digest"),
    ("grpo", {"reward": "exact", "group_size": 1}, "group_size"), ("grpo", {"reward": "exact"}, "max_answer_tokens"),
    ("dpo", {"reward": "exact"}, "only for the objective grpo"), ("dpo", {"beta": 0.0}, "beta"),
])
def test_impossible_settings_are_refused(objective, phase, message):
    with pytest.raises(ConfigError, match=message):
        run_of(objective, **phase)
