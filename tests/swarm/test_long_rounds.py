"""Real peers with all settings for the least traffic: whitening, 1 bit, and embeddings like other matrices."""

import math
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from swarm.cli import export
from swarm.evaluation.online.validator import Validator
from swarm.events import Round, Validation
from swarm.train.held_model import build_held_model
from tests.swarm.support import TEXT, peers_in_process, wait_until, write_run

UNTRAINED_LOSS = math.log(257)
AVERAGING = {
    "tokens_per_round": 2_500,
    "bits": 1,
    "last_bits": 1,
    "error_feedback": 0.5,
    "fine_embeddings": False,
    "whiten": True,
    "outer_learning_rate": 2.5,
    "outer_momentum": 0.5,
}


@pytest.mark.nightly
def test_peers_agree_and_the_exported_model_has_learned(tmp_path: Path) -> None:
    run = write_run(tmp_path, averaging=AVERAGING, train={"total_tokens": 40_000, "warmup_tokens": 1_000})
    with peers_in_process() as make:
        first = make(tmp_path / "first", new_swarm=True, run=str(run))
        first.join()
        peers = [first, make(tmp_path / "second", initial_peers=first.maddrs)]
        peers[1].join()
        for peer in peers:
            peer.participant.start_averaging()
        wait_until(
            lambda: all(any(s.tips for s in p.participant.network.directory.alive().values()) for p in peers),
            timeout_s=30,
            what="both to know each other",
        )
        for peer in peers:
            peer.participant.start_training()
        wait_until(
            lambda: all(peer.participant.is_complete() for peer in peers) and first.tips() == peers[1].tips(),
            timeout_s=120,
            what="the same weights at the end of the run",
        )
        with Validator(first.participant) as validator:
            validator.finish()
        layout = build_held_model(first.participant.run).layouts[0]
        for peer in peers:
            peer.participant.leave()
    [embedding] = [slot for slot in layout.slots if "wte" in slot.name]
    assert embedding.start >= layout.num_fine_blocks * 256 > 0
    assert any(isinstance(event, Round) and event.contributors == 2 for event in first.events)
    measured = [event.loss for event in first.events if isinstance(event, Validation)]
    assert measured[-1] < UNTRAINED_LOSS / 2

    assert export.main([str(tmp_path / "model"), "--home", str(tmp_path / "second")]) == 0
    tokens = torch.tensor([list(f"7. {TEXT}".encode()[:32])])
    with torch.no_grad():
        loss = AutoModelForCausalLM.from_pretrained(tmp_path / "model")(tokens, labels=tokens).loss
    assert float(loss) < UNTRAINED_LOSS / 2
