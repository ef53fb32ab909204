"""Holders of a real stage that have trained apart for a round: their gradients are checked, and nobody is blamed."""

import asyncio
import itertools
import random
from pathlib import Path
from typing import Any

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import PeerGone
from swarm.events import Bus, Event
from swarm.network.access.reputation import Reputation
from swarm.network.wire.background_tasks import TaskSet
from swarm.pipeline import microbatch_codec
from swarm.pipeline.answer_checks import AnswerChecks
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.messages import Hop, MicrobatchAnswer, MicrobatchRequest
from swarm.pipeline.routing import Router, StagePeer
from swarm.train.held_model import HeldModel, build_held_model
from swarm.train.optim.adamw import adamw

NUM, LENGTH, HIDDEN, VOCABULARY = 3, 16, 32, 257
RUN = RunConfig(
    name="test",
    fragments=NUM,
    data=DataConfig(stdlib=True),
    train=TrainConfig(sequence_length=LENGTH),
    model=ModelConfig(
        config={
            "model_type": "gptj",
            "n_layer": 6,
            "n_embd": HIDDEN,
            "n_head": 2,
            "rotary_dim": 8,
            "n_positions": 32,
            "vocab_size": VOCABULARY,
            "resid_pdrop": 0.0,
            "embd_pdrop": 0.0,
            "attn_pdrop": 0.0,
        }
    ),
)
STEPS_A_ROUND = 20
TEXT = torch.tensor(list(Path(__file__).read_bytes()))


def rows(count: int, rng: torch.Generator) -> torch.Tensor:
    starts = torch.randint(0, len(TEXT) - LENGTH, (count,), generator=rng)
    return TEXT[starts[:, None] + torch.arange(LENGTH)]


def train(held: HeldModel, steps: int, *, seed: int) -> None:
    rng, optimizer = torch.Generator().manual_seed(seed), adamw(list(held.model.parameters()), RUN.train)
    for _ in range(steps):
        tokens = rows(RUN.train.batch_sequences, rng)
        optimizer.zero_grad()
        held.model(input_ids=tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(held.model.parameters(), RUN.train.clip_norm)
        optimizer.step()


class Holders:
    """Stands in for the handler and its connections: three peers with the fragments from 1 on, which answer at once."""

    first, shape = 0, ModelShape(NUM, HIDDEN, VOCABULARY, 1024, LENGTH, LENGTH)

    def __init__(self, dtype: torch.dtype) -> None:
        self.downstream, self.stages = self, dict[str, StageCompute]()
        for seed, name in enumerate("ABCD", start=1):
            held = build_held_model(RUN)
            train(held, STEPS_A_ROUND, seed=seed)
            held.model.to(dtype)
            stage = StageCompute(held.stage, {f.index: f for f in held.fragments}, dict(held.stage.held()))
            self.stages[name * 20] = stage
        self.origin, self.stage = self.stages.popitem()

    def subscribe(self, on_answer: Any) -> None: ...

    def holders(self) -> list[StagePeer]:
        return [StagePeer(peer_id, 1, NUM) for peer_id in self.stages]

    async def call_peer(
        self, peer: StagePeer, request: MicrobatchRequest, body: bytes, path: list[Hop]
    ) -> tuple[MicrobatchAnswer, bytes]:
        path[:] = [Hop(peer_id=peer.peer_id, start=1, end=NUM)]
        batch, hidden = microbatch_codec.decode_microbatch(request, body, vocabulary=VOCABULARY, hidden=HIDDEN)
        assert hidden is not None
        loss, gradient = self.stages[peer.peer_id].loss(request.key, hidden, batch.tokens, start=1, end=NUM)
        self.stages[peer.peer_id].forget(request.key)
        assert gradient is not None
        return MicrobatchAnswer(loss=loss, path=path), microbatch_codec.encode_values(gradient, request.back_bits)

    async def apply_verdicts(self, *verdicts: Any, count: bool) -> None:
        assert not count

    async def call(self, *message: Any, **options: Any) -> None:
        raise PeerGone("verdicts are told elsewhere")


@pytest.mark.nightly
@pytest.mark.parametrize(("dtype", "count"), [(torch.float32, 10), (torch.bfloat16, 40)])
def test_honest_peers_are_not_blamed(dtype: torch.dtype, count: int) -> None:
    holders, events, cosines = Holders(dtype), list[Event](), list[float]()
    rng = torch.Generator().manual_seed(0)

    async def scenario() -> None:
        clock = asyncio.get_running_loop().time
        reputation, router = Reputation(Bus(events.append), clock=clock), Router(clock=clock, rng=random.Random(0))
        checks = AnswerChecks(
            holders.origin,
            holders,
            holders,
            router,
            reputation,  # type: ignore[arg-type]
            numbers=itertools.count(count),
            tasks=TaskSet(),
            rng=random.Random(0),
        )
        measure = checks._cosine
        checks._cosine = lambda *gradients: cosines.append(measure(*gradients)) or cosines[-1]  # type: ignore
        for number in range(count):
            tokens = rows(2, rng)
            request = MicrobatchRequest(origin=holders.origin, number=number, start=1, sequences=2, length=LENGTH)
            hidden = holders.stage.forward(number, tokens, start=0, end=1, tokens=tokens.numel(), keep=False)
            body = microbatch_codec.encode_tokens(tokens, vocabulary=VOCABULARY) + microbatch_codec.encode_values(
                hidden, request.bits
            )
            first = holders.holders()[number % 3]
            await checks._check(request, body, await holders.call_peer(first, request, body, []))
        assert len(cosines) >= count and not events
        assert not any(reputation.check_rate(peer_id, 0.0) for peer_id in holders.stages)

    play(scenario())
    print(f"{count} checks: a cosine of {sum(cosines) / len(cosines):.3f} on average, at least {min(cosines):.3f}")
