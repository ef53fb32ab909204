"""Reward processes: which functions run, and what happens when they fail."""

import contextlib
import json
import threading

import psutil
import pytest
import torch

from swarm.config import PeerConfig
from swarm.data.rewards.reward import Completion, Reward, RewardError, RewardSource
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError, SwarmError
from swarm.home.run_store import RunStore
from swarm.peer.join.run_folder import join_command_note
from swarm.peer.post_training import prepare_reward
from tests.unit.post_training.support import run_of, trained_model

ANSWERS = [Completion({"asked": "Q", "answer": "a", "row": {"level": n}}, text, [7]) for n, text in enumerate("ab")]


def source_of(folder, code):
    (folder / "mine.py").write_text(code)
    return RewardSource.read(f"{folder}/mine.py:score")


def test_a_signal_to_the_whole_job_does_not_fail_the_last_step(tmp_path):
    code = "import signal\ndef score(completions):\n    signal.raise_signal(signal.SIGTERM)\n    return [1, 2]\n"
    with contextlib.closing(Reward(source_of(tmp_path, code))) as reward:
        assert reward.score(ANSWERS) == [1.0, 2.0]


def test_a_function_gets_its_arguments_and_may_print_and_import_its_neighbors(tmp_path):
    (tmp_path / "helper.py").write_text("TEN = 10")
    source = source_of(
        tmp_path,
        (
            "from helper import TEN\n"
            "async def score(prompts, completions, completion_ids, level):\n"
            "    print(prompts)\n"
            "    assert (prompts, completions, completion_ids) == (['Q', 'Q'], ['a', 'b'], [[7], [7]])\n"
            "    return [None, TEN * level[1]]\n"
        ),
    )
    source.path.write_text("raise SystemExit('only the bytes that were checked may run')")
    with contextlib.closing(Reward(source)) as reward:
        assert reward.score(ANSWERS) == reward.score(ANSWERS) == [None, 10.0]


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("return [1 / 0]", r"ZeroDivisionError.*\(line 2\)"),
        ("return 1.0", "list of 2 numbers"),
        ("return [1.0]", "list of 2 numbers"),
        ("return [1, float('inf')]", "finite number"),
        ("return ['1', '2']", "finite number"),
        ("import os; os._exit(3)", "ended its process"),
        ("raise SystemExit", "SystemExit"),
        ("return (", "SyntaxError"),
        ("pass\ndel score", "no function score"),
    ],
)
def test_a_failing_function_is_reported(tmp_path, body, message):
    reward = Reward(source_of(tmp_path, f"def score(**kwargs):\n    {body}\n"))
    with pytest.raises(RewardError) as caught, contextlib.closing(reward):
        reward.score(ANSWERS)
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


TRL_FUNCTIONS = """
import asyncio, concurrent.futures, multiprocessing
LIMIT = asyncio.Semaphore(1)

def progress(completions, trainer_state, log_metric, log_extra, **kwargs):
    log_metric("calls", 1), log_extra("text", completions)
    return [trainer_state.global_step / trainer_state.max_steps, float("nan")]

async def judge(text):
    async with LIMIT:
        return await asyncio.sleep(0, 10)

class Judged:
    async def __call__(self, completions, **kwargs):
        return await asyncio.gather(*map(judge, completions))

def hundred(text):
    return 100

def pooled(completions, **kwargs):
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return list(pool.map(hundred, completions))

score = [progress, Judged(), pooled]
"""


@pytest.mark.slow
def test_functions_written_for_trl_run_unchanged_and_a_list_of_them_is_summed(tmp_path):
    with contextlib.closing(Reward(source_of(tmp_path, TRL_FUNCTIONS))) as reward:
        assert [reward.score(ANSWERS, step=step, steps=4) for step in (1, 2)] == [[110.25, 110], [110.5, 110]]


@pytest.mark.slow
def test_a_comparison_that_hangs_earns_nothing_and_the_next_one_works():
    texts = ["a" * 60 + "!", "aa"]
    with contextlib.closing(Reward(RewardSource("regex"), timeout_s=1.0)) as reward:
        assert reward.score([Completion({"answer": "(a+)+"}, text, []) for text in texts]) == [0, 1]


def test_any_answer_of_a_list_is_right():
    with contextlib.closing(Reward(RewardSource("exact"))) as reward:
        record = {"answer": '["NYC", "New York"]'}
        assert reward.score([Completion(record, text, []) for text in ("new york", "NYC.", "York")]) == [1, 1, 0]


def sample(source, answers):
    """The rewards of one greedy answer for each row, and the warnings about rows. The random model never stops."""
    run, warnings = run_of("grpo", reward="exact", max_answer_tokens=2), []
    records = [
        json.dumps({"prompt": f"Q{n}", "completion": "", "asked": f"Q{n}", "answer": answer, "row": {"n": answer}})
        for n, answer in enumerate(answers)
    ]
    with contextlib.closing(RolloutSampler(run, byte_tokenizer(), source, warn=warnings.append)) as sampler:
        groups = sampler.sample(trained_model(run).model, sampler.read_prompts(records), generator=None, at_once=4)
    return [rollout.reward for (rollout,) in groups], [text for text in warnings if "are cut off" not in text]


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "good", "bad", "problem"),
    [
        ("number", "12345", "many", "its answer 'many' contains no number"),
        ("json", "[1, 2]", "{", "is not JSON"),
        ("regex", "right", "(", "is not a regular expression"),
        ("exact", "right", "", "it has no answer"),
    ],
)
def test_a_row_that_a_builtin_reward_cannot_use_is_left_out_and_named(name, good, bad, problem):
    rewards, (warning,) = sample(RewardSource(name), [good, bad, good])
    assert rewards == [0, 0] and "the row 'Q1'" in warning and problem in warning


@pytest.mark.slow
def test_a_function_that_fails_for_one_row_loses_that_row_and_one_that_always_fails_is_an_error(tmp_path):
    source = source_of(tmp_path, "def score(n, **kwargs):\n    return [int(text) for text in n]\n")
    rewards, (warning,) = sample(source, ["x", "2", "3"])
    assert rewards == [None, 2, 3] and "the row 'Q0'" in warning and "ValueError" in warning
    with pytest.raises(RewardError, match="ValueError"):
        sample(source, ["x", "y", "z"])


def is_running(process):
    return bool(psutil.wait_procs([process], timeout=10)[1])


@pytest.mark.slow
def test_a_file_runs_only_if_the_user_names_it_and_it_is_the_run_s(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "open('ran', 'w').close()\ndef score(**kwargs): pass\n"
    source = source_of(tmp_path, code)
    run = run_of("grpo", reward=source.name, reward_digest=source.digest, max_answer_tokens=4)
    assert "--reward mine.py:score" in join_command_note(run)

    def prepare(option, of=run, **config):
        return prepare_reward(of, PeerConfig(reward=option, **config), RunStore(tmp_path), torch.device("cpu"))

    (tmp_path / "other.py").write_text(code + "# changed")
    for option, message in (
        (None, "needs your copy"),
        ("other.py:score", "differs"),
        ("mine.py:other", "not mine.py:other"),
        ("exact", "not exact"),
        ("gone.py:score", "cannot read"),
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


@pytest.mark.parametrize(
    ("objective", "phase", "message"),
    [
        ("grpo", {}, "reward must be"),
        ("grpo", {"reward": "/tmp/a.py:f"}, "reward must be"),
        ("grpo", {"reward": "$(x).py:f"}, "reward must be"),
        ("grpo", {"reward": "a.py:f"}, "reward_digest"),
        ("grpo", {"reward": "exact", "group_size": 1}, "group_size"),
        ("grpo", {"reward": "exact"}, "max_answer_tokens"),
        ("dpo", {"reward": "exact"}, "only for the objective grpo"),
        ("dpo", {"beta": 0.0}, "beta"),
    ],
)
def test_impossible_settings_are_refused(objective, phase, message):
    with pytest.raises(ConfigError, match=message):
        run_of(objective, **phase)
