"""Examples that are longer than the run's rows."""

from contextlib import closing
from dataclasses import replace

import pytest
import torch

from swarm.config import AveragingConfig, PeerConfig, run_from_dict
from swarm.data.examples.row_packing import PackedRow, draw_batch, to_batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.reward import RewardSource
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.network.wire.keys import Keypair
from swarm.peer.data.long_rows import example_sources, longest_example, plan_long_rows, with_longest_examples
from swarm.peer.data.training_text import open_text
from swarm.peer.post_training import sampler_of
from swarm.shared_data.open_stream import open_shared_stream
from swarm.train.held_model import CPU, build_held_model
from swarm.train.memory.planner import plan_holding
from swarm.train.step.grpo import GrpoStep
from swarm.train.step.training_step import TrainingStep
from tests.swarm.support import GPTJ
from tests.unit.data.task_sets import write_jsonl

OWNER = Keypair(bytes(32)).peer_id
LENGTH = 64
LONG = "".join(f"{number} " for number in range(100, 150))
KINDS = {
    "chat": ({"completion": "yes"}, []),
    "pairs": ({"chosen": "yes", "rejected": "no"}, [{"objective": "dpo"}]),
    "prompts": ({"answer": "1"}, [{"objective": "grpo", "reward": "exact", "max_answer_tokens": 4}]),
}


def make_run(folder, kind="chat", *, positions=512):
    answer, phases = KINDS[kind]
    rows = [{"prompt": f"{number} {LONG * (number % 8 == 0)}?", **answer} for number in range(40)]
    document = {
        "name": "long",
        "format": 6,
        "fragments": 2,
        "access": {"owner": OWNER, "join": "invite"},
        "model": {"config": GPTJ | {"n_positions": positions}, "lora": {"base": "fp32"}},
        "sources": {"rows": {"format": kind, "files": [str(write_jsonl(folder / "rows.jsonl", rows))]}},
        "phases": phases,
        "train": {"sequence_length": LENGTH, "batch_sequences": 4},
        "averaging": {"adaptive": True},
    }
    return run_from_dict(document, origin="test")


def plan_of(run, **options):
    return plan_holding(run, PeerConfig(**options), device=CPU, statuses={}, peer_id="ada")


def batches(run, folder, *, count, size, is_added=False):
    plan = plan_long_rows(plan_of(run), longest_example(run, LocalFiles(), None), plan_of)
    warnings = []
    options = {"reader": "ada", "saved": {}, "cache": folder, "swarm_tokens": int, "files": LocalFiles()}
    options["longest_row"] = plan.longest_row
    if is_added:
        store = ChunkStore.open(folder / "chunks", write_shared_text(run, folder / "chunks"))
        stream = open_shared_stream(run, store, own=store, others=dict, warn=warnings.append, **options)
        stream.reads_own = is_added == "own"
    else:
        stream = open_text(run, warn=warnings.append, **options)
    found = [stream.next_batch(size) for _ in range(count)]
    stream.close()
    assert not [text for text in warnings if "longer" in text]
    return found


@pytest.mark.slow_repeats
@pytest.mark.parametrize("is_added", [False, "own", "shared"])
@pytest.mark.parametrize("kind", ["chat", "pairs"])
def test_long_examples_stay_whole_and_short_ones_keep_their_rows(tmp_path, kind, is_added):
    found = batches(make_run(tmp_path, kind), tmp_path, count=12, size=1, is_added=is_added)
    is_whole = {LONG in "".join(map(chr, batch.tokens[0].tolist())) for batch in found if batch.numel() != LENGTH}
    assert is_whole == {True}
    assert any(batch.numel() == LENGTH for batch in found)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("kind", ["chat", "pairs"])
def test_rows_of_different_lengths_have_the_same_loss_in_one_batch(tmp_path, kind):
    run = make_run(tmp_path, kind)
    found = sorted(batches(run, tmp_path, count=12, size=1), key=lambda batch: batch.numel())
    rows = [PackedRow(batch.tokens[0].int().numpy(), batch.segments[0]) for batch in [*found[:3], found[-1]]]
    held = build_held_model(run)
    inner = TrainingStep(held.stage, held.fragments, run)
    for parameter in inner.parameters.values():
        torch.nn.init.normal_(parameter, std=0.3)
    together = draw_batch(iter(rows).__next__, 6, LENGTH)
    apart = sum(inner.forward_backward(to_batch([row])) * inner.loss.count(to_batch([row])) for row in rows)
    assert len(together) == 2
    assert inner.forward_backward(together) * inner.loss.count(together) == pytest.approx(apart, rel=1e-3)


@pytest.mark.slow
def test_long_prompts_are_answered_and_trained_on(tmp_path, monkeypatch):
    run = make_run(tmp_path, "prompts")
    [batch] = batches(run, tmp_path, count=1, size=40)
    index = next(index for index, record in enumerate(batch.records) if LONG in record)
    sampler = sampler_of(run, RewardSource.read("exact"), None, print)
    sampler.longest_row = plan_long_rows(plan_of(run), longest_example(run, LocalFiles(), None), plan_of).longest_row
    held = build_held_model(run)
    inner = GrpoStep(held.stage, held.fragments, run, sampler)
    [group] = inner._sample(batch.slice_rows(slice(index, index + 1)))
    monkeypatch.setattr(inner, "_sample", lambda batch: [[group[0]._replace(reward=1.0), *group[1:]]])
    inner.forward_backward(batch)
    inner.close()
    assert any(parameter.grad.any() for parameter in inner.parameters.values())


def test_rows_grow_only_as_far_as_the_model_and_the_memory_allow(tmp_path):
    run = make_run(tmp_path, positions=128)
    assert plan_long_rows(plan_of(run), 128, plan_of).longest_row == 128
    stage = plan_of(run, fragments="0:1")
    assert plan_long_rows(stage, 128, plan_of) is stage

    def plan_in_little_memory(run):
        return plan_of(run) if run.train.sequence_length < 100 else stage

    assert LENGTH < plan_long_rows(plan_of(run), 128, plan_in_little_memory).longest_row < 100


def test_a_peer_without_the_shared_text_plans_for_its_longest_example(tmp_path):
    run = make_run(tmp_path)
    assert longest_example(with_longest_examples(run, LocalFiles(), None), None, None) == 0, "it is not shared"
    shared = with_longest_examples(replace(run, share_text=True), LocalFiles(), None)
    assert len(LONG) < longest_example(shared, None, None) < len(LONG) + 20


def test_a_sync_run_keeps_its_length(tmp_path):
    run = make_run(tmp_path)
    assert example_sources(run) and not example_sources(replace(run, averaging=AveragingConfig(mode="sync", bits=32)))


@pytest.mark.parametrize("kind", ["chat", "pairs"])
def test_an_example_whose_prompt_the_model_cannot_hold_is_left_out_and_takes_no_memory(tmp_path, kind):
    run, warnings = make_run(tmp_path, kind, positions=128), []
    assert longest_example(run, LocalFiles(), None) < LENGTH
    options = {"reader": "ada", "saved": {}, "cache": tmp_path, "swarm_tokens": int, "files": LocalFiles()}
    with closing(open_text(run, warn=warnings.append, longest_row=128, **options)) as stream:
        text = "".join(map(chr, stream.next_batch(40).tokens.flatten().tolist()))
    assert "yes" in text and "149" not in text and "left out" in " ".join(warnings)
