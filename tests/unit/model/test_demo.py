"""The run config that newcomers start with: it loads, is as large as it says, and learns at once."""

from pathlib import Path

import pytest

from swarm.cli.export import sample
from swarm.config import canonical_json, load_run
from swarm.data.stream.concatenated_stream import ConcatenatedStream, held_out_windows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.model.fragments import cut
from swarm.model.loss import held_out_loss
from swarm.model.model_builder import build_model, embed_local_config
from swarm.model.stage import Stage
from swarm.train.step.training_step import TrainingStep
from tests.unit.data.documents import load_documents, tokenize_documents

DEMO = Path(__file__).parents[3] / "peers" / "runs" / "demo.yaml"


def test_demo_has_its_stated_size() -> None:
    run = load_run(DEMO)
    assert embed_local_config(run) is run and len(canonical_json(run)) < 2_000
    assert (run.averaging.mode, run.averaging.bits) == ("local", 4)
    model = build_model(run)
    assert round(sum(p.numel() for p in model.parameters()) / 1e6, 2) == 1.07
    fragments = cut(model, run.fragments)
    assert [fragment.blocks for fragment in fragments] == [(0, 1), (1, 2), (2, 3), (3, 4)]
    assert run.train.sequence_length <= model.config.n_positions


@pytest.mark.nightly
def test_demo_learns_within_a_dozen_steps() -> None:
    """Far from the run's end (1.5 nats a byte), but from 5.6 down to the frequencies of single bytes and better."""
    run = load_run(DEMO)
    tokenizer = load_tokenizer(run)
    train, held_out = (tokenize_documents(side, tokenizer) for side in load_documents(run.data))
    stream = ConcatenatedStream(train, sequence_length=run.train.sequence_length, seed=run.seed, reader="test")
    sequences = held_out_windows(held_out, sequence_length=run.train.sequence_length, num_sequences_max=32)
    model = build_model(run)
    assert 5.3 < held_out_loss(model, sequences) < 5.9

    inner = TrainingStep(Stage.whole(model), cut(model, run.fragments), run)
    for _ in range(12):
        inner.forward_backward(stream.next_batch(run.train.batch_sequences))
        assert inner.step(run.train.learning_rate)
    assert held_out_loss(model, sequences) < 3.3
    assert sample(model, tokenizer, "def ")
