"""Asks the peers of a swarm for a loss or for logits, without holding a fragment itself.

The client sends token ids to a holder of the first fragment, and gets the loss or logits from there. Its request passes
through the swarm as a training microbatch does (microbatch_handler.py), but nothing is trained on it, and it has the
lowest priority everywhere (work_queue.py, admission.py). The answer comes from the weights that each peer of the path
is training at that moment.
"""

import asyncio
import itertools
from collections.abc import Iterable

import torch

from swarm.data.base.batch import Batch
from swarm.errors import NetworkError, StateError
from swarm.pipeline import admission, microbatch_codec
from swarm.pipeline.downstream import DOWNSTREAM_RETRY_S, DownstreamClient, ModelShape, PeerTransport
from swarm.pipeline.messages import Bits, MicrobatchAnswer, MicrobatchRequest
from swarm.pipeline.routing import Router, StagePeer
from swarm.pipeline.stage_directory import StageHolders

MISSING_HOLDER_S = 10.0
"""How long a fragment may be without a holder: peers come back, and statuses may be a moment old"""
INFERENCE_TIMEOUT_S = 120.0
"""How long a failed request is retried, for example while peers are overloaded"""


class InferenceClient:
    """Computes losses and logits through the stages of a swarm. It runs on the network's event loop.

    `bits` and `back_bits` are those of the run (`wire_bits`)."""

    def __init__(
        self,
        me: str,
        calls: PeerTransport,
        router: Router,
        *,
        shape: ModelShape,
        peers: StageHolders,
        bits: Bits,
        back_bits: Bits,
    ) -> None:
        self.downstream = DownstreamClient(me, calls, router, shape=shape, peers=peers)
        self.shape = shape
        self._bits = bits
        self._back_bits = back_bits
        self._me = me
        self._peers = peers
        self._numbers = itertools.count()

    async def loss(self, batch: Batch) -> float:
        """Mean loss (nats per token) over the targets of a batch. Raises StateError if a fragment has no holder or the
        answer is not finite, NetworkError if the holders do not answer, and BadMessage if it has more text than a
        microbatch may have."""
        answer, _ = await self._ask(self._microbatch(batch, logits=0), batch)
        return answer.loss

    async def logits(self, batch: Batch, *, positions: int = 1) -> torch.Tensor:
        """Return the logits of the last positions of each row, as fp32 [sequences, positions, vocabulary]. Raises as
        `loss` does, and BadMessage if they exceed the size limit of an answer. The tokens in the prefix of a segment
        see each other, as they do in training."""
        microbatch = self._microbatch(batch, logits=positions)
        _, body = await self._ask(microbatch, batch)
        return microbatch_codec.decode_logits(body, microbatch, vocabulary=self.shape.vocabulary)

    async def stop(self) -> None:
        await self.downstream.stop()

    def _microbatch(self, batch: Batch, *, logits: int) -> MicrobatchRequest:
        return MicrobatchRequest(
            origin=self._me,
            number=next(self._numbers),
            start=0,
            sequences=len(batch),
            length=batch.tokens.shape[1],
            bits=self._bits,
            back_bits=self._back_bits,
            train=False,
            logits=logits,
            segments=batch.num_segments,
        )

    async def _ask(self, microbatch: MicrobatchRequest, batch: Batch) -> tuple[MicrobatchAnswer, bytes]:
        admission.check_size(microbatch, self.shape)
        clock = asyncio.get_running_loop().time
        body = microbatch_codec.encode_batch(batch, vocabulary=self.shape.vocabulary)
        began = complete_at = clock()
        while True:
            missing = gaps(self._peers.holders(), self.shape.num_fragments)
            if not missing:
                try:
                    answer, data = await self.downstream.call_with_failover(microbatch, body, start=0, path=[])
                    break
                except NetworkError as error:
                    complete_at = clock()
                    if complete_at - began > INFERENCE_TIMEOUT_S:
                        raise NetworkError(
                            "the swarm did not answer",
                            why=str(error),
                            do="try again later; swarm monitor lists the online peers",
                        ) from None
            elif clock() - complete_at > MISSING_HOLDER_S:
                raise StateError(
                    f"no peer holds fragment {', '.join(map(str, missing))}",
                    why="without it the model cannot answer",
                    do="start a peer with it (--fragments A:B); swarm monitor lists each peer's fragments. Once the run"
                    " is complete, only peers with --stay answer, and `swarm export DIR --initial-peers` gets it",
                )
            await asyncio.sleep(DOWNSTREAM_RETRY_S)
        if not answer.finite:
            raise StateError(
                "the model's answer is not finite",
                why="the weights of the run, or of one of its peers, are bad",
                do="ask again later; if it persists, the run needs a lower learning rate",
            )
        return answer, data


def gaps(holders: Iterable[StagePeer], num_fragments: int) -> list[int]:
    """The fragments that no peer holds."""
    held = {index for holder in holders for index in range(holder.first, holder.end)}
    return [index for index in range(num_fragments) if index not in held]
