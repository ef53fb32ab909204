"""Every method gives its recorded results.

A change that makes one of these tests fail changes stored runs, whose commits would no longer replay. Do not update
`recorded_methods.json`: give the new behavior a new method.
"""

import hashlib
import json
from collections import defaultdict
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch

from swarm.averaging.decisions import staleness
from swarm.averaging.methods import method_of
from swarm.averaging.state import outer_step, policy, result_size, whitening
from swarm.averaging.state.drift import Drift, GradientAccumulator
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout, Slot
from swarm.averaging.state.ledger import Ledger
from swarm.config.run import run_from_dict

RECORDED = json.loads(Path(__file__).with_name("recorded_methods.json").read_text())
LAYOUT = FragmentLayout(
    (Slot("norm", (200,), 0, 200), Slot("matrix", (64, 60), 256, 3840), Slot("head", (16, 16), 4096, 256, True)), 1, 17
)
SQUARE = FragmentLayout((Slot("matrix", (16, 16), 0, 256),), 0, 1)
DRIFT = torch.arange(16.0).diag().flatten()
ROUND = 10_240
ADAPTIVE = {"adaptive": True}
LONG_RUN = {"optimizer": "muon", "plateau": 0.4, "final_learning_rate": 0.0, "embedding_rate": 1.5}
SETTINGS = {
    "sync": {"averaging": {"mode": "sync", "bits": 32}},
    "diloco": {},
    "diloco-pretrained": {"model": {"source": "owner/model"}},
    "diloco-muon": {"train": {"optimizer": "muon"}},
    "diloco-plain": {"averaging": {"outer_momentum": 0.0, "outer_learning_rate": 0.7}},
    "diloco-whitened": {"averaging": {"whiten": True, "outer_learning_rate": 1.8}},
    "diloco-growing": {"averaging": {"first_round_tokens": 2000, "ramp_tokens": 300_000}},
    "fine_tune": {"averaging": ADAPTIVE},
    "fine_tune-short": {"averaging": ADAPTIVE, "train": {"batch_sequences": 24}},
    "fine_tune-lora": {"averaging": ADAPTIVE, "model": {"source": "owner/model", "lora": {}}},
    "long_run": {"averaging": {"long_run": True, **ADAPTIVE}, "train": LONG_RUN},
    "long_run-fixed": {"averaging": {"long_run": True}, "train": LONG_RUN},
    "lookahead": {"averaging": {"long_run": True, "lookahead": True, "bits": 1, **ADAPTIVE}, "train": LONG_RUN},
    "lookahead-fixed": {"averaging": {"long_run": True, "lookahead": True, "bits": 1}, "train": LONG_RUN},
}
FOUR = dict.fromkeys("abcd", ROUND)
CONTRIBUTIONS = [
    *[{"a": ROUND}] * 4,
    *[{"a": ROUND, "b": ROUND // 3}] * 4,
    *[FOUR] * 8,
    {},
    *[dict.fromkeys("abcdefghijkl", ROUND // 4)] * 6,  # Most contributors are new, which restarts the momentum.
    *[{"b": ROUND, "c": ROUND - 77}] * 5,
    dict.fromkeys("abc", 12 * ROUND),
    *[FOUR] * 51,
]
EXTENDED_AT = 35
PENDING = [[tokens] * peers for peers in (1, 4) for tokens in (100, 1500, 3000, 6000, ROUND, 60_000, 80_000)]


def run_of(name):
    settings = SETTINGS[name]
    document = {
        "name": "recorded",
        "data": {"stdlib": True},
        "model": {"config": {"model_type": "gptj"}, **settings.get("model", {})},
        "train": {"total_tokens": 1_200_000, "warmup_tokens": 50_000, **settings.get("train", {})},
        "averaging": {"tokens_per_round": ROUND, **settings.get("averaging", {})},
    }
    return run_from_dict(document, origin=name)


def values_of(seed):
    """Built from integers and one division, so they are the same on every machine."""
    numbers = torch.arange(LAYOUT.numel) + 1000 * seed
    return (numbers * numbers % 1_000_003 * 7919 % 2001 - 1000).float() / 30_011


def is_due(run, state, pending):
    place = {"fragment": state.fragment, "version": state.version, "tokens": state.tokens}
    return method_of(run).pace.is_round_due(pending, **place)


def is_whitened(run, state):
    settings = method_of(run).whitening(state.tokens, state.contributor_history)
    return settings is not None and not whitening.fit(SQUARE, DRIFT, settings)[0].apply(DRIFT)[:].equal(DRIFT)


def decisions_at(run, state):
    """Floats are rounded, since the last bit of a cosine differs between machines."""
    history = state.contributor_history
    return {
        "inner_rates": f"{outer_step.inner_rate(run, state.tokens, history):.8g}",
        "due_rounds": [is_due(run, state, pending) for pending in PENDING],
        "whitened": is_whitened(run, state),
        "limits": [
            result_size.size_limit(run, state, [1000 * ROUND]),
            staleness.max_fresh_tokens(run, staleness.Position.of(state).parallelism),
            policy.round_bits(run, state.tokens, alone=True),
        ],
    }


def results_of(run):
    """Follows peer `a` through the commits. It takes another inner step while each round is under way."""
    state = initial_state(1, values_of(0), outer_step.num_buffers(run))
    working = dict(LAYOUT.views(values_of(0)))
    work_type = Drift if run.averaging.method.has_inner_steps else GradientAccumulator
    ledger = Ledger(state, work_type(LAYOUT, working), merge_base=partial(method_of(run).merge_base, layout=LAYOUT))
    series = defaultdict(list)
    for version, contributions in enumerate(CONTRIBUTIONS, 1):
        if version == EXTENDED_AT:
            run = replace(run, train=replace(run.train, total_tokens=1_450_000))
        for name, value in decisions_at(run, state).items():
            series[name].append(value)
        offered = ledger.contribute(str(version), version)
        ledger.mark_sent(str(version), offered.values.clone)
        for name, step in LAYOUT.views(values_of(100 + version)):
            working[name] -= step
        state = outer_step.advance(run, state, contributions, values_of(version), LAYOUT)
        ledger.apply(state, str(version), included="a" in contributions)
        ledger.write_pending_updates()
        series["states"].append(state.digest)
        series["working_weights"].append(hashlib.sha256(LAYOUT.flatten(working).numpy()).hexdigest())
    assert state.tokens > run.train.total_tokens
    digests = {name: hashlib.sha256(json.dumps(values).encode()).hexdigest()[:12] for name, values in series.items()}
    return {"tokens": state.tokens, **digests}


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("case", RECORDED)
def test_method_gives_its_recorded_results(case):
    assert results_of(run_of(case)) == RECORDED[case]
