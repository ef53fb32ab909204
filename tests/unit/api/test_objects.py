"""`swarm.start` takes a `LoraConfig`, a loaded model and a reward function."""

import contextlib
import re
import threading
from collections import Counter
from types import SimpleNamespace

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import swarm
from swarm.api import launch
from swarm.api.process import PeerProcess
from swarm.api.reward_function import store_reward
from swarm.config import LoraConfig
from swarm.data.rewards.reward import Completion, Reward, RewardSource
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from swarm.launch.from_model import run_from_model
from swarm.launch.overrides import given_settings
from tests.unit.inference.support import TEXT, adapted

DIGITS, WEIGHT = re.compile(r"\d"), 0.5


@pytest.fixture
def config_of(tmp_path, monkeypatch):
    """The config with which `swarm.start` would start its peer."""
    monkeypatch.setattr(launch, "PeerProcess", lambda config: config)
    monkeypatch.setattr(launch, "PeerHandle", lambda config, progress: config)
    return lambda model="a/b", **options: swarm.start(model, [TEXT * 9] * 40, home=tmp_path / "home", **options)


@pytest.mark.parametrize(
    ("lora", "settings"),
    [
        (peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"), {"rank": 8, "alpha": 8}),
        (
            peft.LoraConfig(r=4, use_rslora=True, target_modules=["v", "q"]),
            {"rank": 4, "alpha": 16, "targets": ["q", "v"]},
        ),
        (LoraConfig(rank=2, base="bf16"), {"rank": 2, "alpha": 32, "base": "bf16"}),
        ({"r": 2}, {"rank": 2, "alpha": 4}),
    ],
)
def test_a_lora_config_becomes_settings(config_of, lora, settings):
    config = config_of(lora=lora, set={"betas": (0.8, 0.9)})
    wanted = {f"model.lora.{key}": value for key, value in settings.items()} | {"train.betas": (0.8, 0.9)}
    assert config.lora and given_settings(config) == wanted


def test_no_setting_of_peft_is_dropped_in_silence(config_of):
    with pytest.warns(UserWarning, match="lora_dropout is ignored"):
        config_of(lora=peft.LoraConfig(lora_dropout=0.05))
    with pytest.raises(ConfigError, match="modules_to_save is not supported"):
        config_of(lora=peft.LoraConfig(modules_to_save=["lm_head"]))


@pytest.mark.slow
def test_a_loaded_model_is_trained_as_it_is_in_memory(config_of, tmp_path):
    adapted(tmp_path / "tiny")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "tiny")
    first = config_of(model)
    assert config_of(model) == first and run_from_model(first)[0].tokenizer == first.model
    next(model.parameters()).data += 1
    changed = config_of(model).model
    stored = AutoModelForCausalLM.from_pretrained(changed)
    assert changed != first.model and torch.equal(next(stored.parameters()), next(model.parameters()))
    with pytest.raises(ConfigError, match="merge_and_unload"):
        config_of(peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear")))


def count_digits(text):
    return sum(Counter(DIGITS.findall(text)).values())


def test_a_reward_function_runs_with_what_it_uses(config_of):
    bonus = {"x": 10}

    def digits(completions: list, weight=WEIGHT, **columns):
        return [weight * count_digits(text) + bonus.get(text, 0) for text in completions]

    source = RewardSource.read(config_of(lora=True, reward=digits).reward)
    record = {"row": {}, "asked": "?", "answer": ""}
    with contextlib.closing(Reward(source)) as reward:
        assert reward.score([Completion(record, text, ()) for text in ("a1b22", "x")]) == [1.5, 10]
    assert source.name == "digits.py:digits"


def test_a_reward_that_needs_a_live_object_is_refused(tmp_path):
    lock = threading.Lock()

    def locked(completions):
        return [lock.locked() for _ in completions]

    with pytest.raises(ConfigError, match="uses lock, of type lock"):
        store_reward(locked, str(tmp_path))


def test_a_list_of_rewards_may_use_a_tokenizer(tmp_path):
    byte_tokenizer().save_pretrained(tmp_path / "tokenizer")
    tokenizer, stored = AutoTokenizer.from_pretrained(tmp_path / "tokenizer"), {}

    def length(text):
        return len(tokenizer.tokenize(text))

    source = RewardSource.read(store_reward([length, count_digits], str(tmp_path)))
    exec(source.code, stored)
    assert [function("a12") for function in stored[source.function]] == [3, 2]


def test_names_from_trl_are_answered_with_their_equivalents(config_of):
    with pytest.raises(ConfigError, match=r"phases\.group_size"):
        config_of(num_generations=4)
    settings = {"phases.group_size": 4, "phases.max_answer_tokens": 9}
    assert settings.items() <= given_settings(config_of(lora={"base": "nf4"}, reward="exact", set=settings)).items()


def test_what_a_training_peer_prints_is_shown(capsys):
    process = SimpleNamespace(_stderr=[], ready=True)
    PeerProcess._read_stderr(process, ["from the reward\n"])
    assert capsys.readouterr().err == "from the reward\n"
