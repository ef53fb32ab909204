"""Inference in a live swarm, through the peers that hold its fragments.

No single machine needs to hold the model. An observer sends the text to holders of the first fragment, and they send
their results on to holders of the next (pipeline/inference_client.py). Peers compute with the weights that they are
training at the moment, which differ a little from the global weights of an export. Holders of the first and the last
fragment see the text.
"""

import asyncio
import random
from collections.abc import Callable, Sequence

import torch

from swarm.data.base.batch import Batch
from swarm.model.architecture import architecture, max_positions
from swarm.model.loss import mean_loss
from swarm.observer import Observer
from swarm.pipeline import transport
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.inference_client import InferenceClient
from swarm.pipeline.routing import Router
from swarm.pipeline.stage_directory import StageDirectory
from swarm.train.memory.microbatches import microbatch_sequences

MAX_MICROBATCHES = 4
"""There are this many microbatches in flight, so that all stages have work"""


class SwarmModel:
    """The model of an observer's swarm. Its methods raise StateError if no peer holds a fragment, and NetworkError if
    the holders do not answer.

    Waits until the peers have sent their status. Raises ConfigError if this machine's transformers does not know the
    run's architecture."""

    def __init__(self, observer: Observer) -> None:
        self._run = observer.run
        self._network = observer.network
        config = architecture(self._run).get_text_config()
        self._shape = ModelShape.of(
            self._run, hidden=config.hidden_size, vocabulary=config.vocab_size, positions=max_positions(config)
        )
        self.max_positions = min(self._shape.max_length, self._shape.max_tokens)
        """The longest text that peers accept."""
        observer.ask_everybody()
        self._client = self._network.run(self._start())

    def loss(
        self, batch: Batch, *, on_progress: Callable[[int, int], None] = lambda done, total: None
    ) -> tuple[float, int]:
        return self._network.run(self._loss(batch, on_progress)), batch.num_targets

    def next_logits(self, ids: Sequence[int], *, prefix: int = 0) -> torch.Tensor:
        """The logits of the token after `ids`. The whole text is sent again for each token, since peers keep nothing of
        it."""
        segments = (((prefix, len(ids)),),) if prefix else None
        logits = self._network.run(self._client.logits(Batch(torch.tensor([list(ids)]), segments)))
        return logits[0, -1]

    async def _start(self) -> InferenceClient:
        network = self._network
        bits, back_bits = self._run.wire_bits
        client = InferenceClient(
            network.peer_id,
            transport.LinkTransport(network.endpoint),
            Router(clock=asyncio.get_running_loop().time, rng=random.Random()),
            shape=self._shape,
            peers=StageDirectory(network.directory),
            bits=bits,
            back_bits=back_bits,
        )
        transport.register_working_handler(client.downstream, network.endpoint)
        return client

    async def _loss(self, batch: Batch, on_progress: Callable[[int, int], None]) -> float:
        room = asyncio.Semaphore(MAX_MICROBATCHES)
        done = 0

        async def ask(part: Batch) -> tuple[float, int]:
            nonlocal done
            async with room:
                loss = await self._client.loss(part)
            done += len(part)
            on_progress(done, len(batch))
            return loss, part.num_targets

        size = microbatch_sequences(self._run)
        parts = [asyncio.ensure_future(ask(part)) for part in batch.split(size) if part.num_targets]
        try:
            return mean_loss(await asyncio.gather(*parts))
        finally:
            for task in parts:
                task.cancel()
