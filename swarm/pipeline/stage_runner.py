"""Runs one microbatch through this peer's stage: forward, the rest of the pipeline, backward.

Which peers want the result, and whether its gradients count, is decided in microbatch_handler.py.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from statistics import fmean
from typing import Protocol

import torch

from swarm.codec.transfer import read_in_background
from swarm.data.base.batch import Batch
from swarm.errors import PeerRefused
from swarm.host import operations
from swarm.model.objectives.training_loss import CrossEntropyLoss
from swarm.network.transport.incoming_requests import Answer
from swarm.pipeline import downstream, microbatch_codec
from swarm.pipeline.bit_tuner import BitTuner
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.downstream import DOWNSTREAM_RETRY_S, DownstreamClient, ModelShape
from swarm.pipeline.loss_listener import LossListener
from swarm.pipeline.messages import FULL, MAX_LOSS, MAX_SQUARES, Encoding, Hop, MicrobatchAnswer, MicrobatchRequest
from swarm.pipeline.microbatch_codec import MicrobatchNotFinite
from swarm.pipeline.work_queue import BACKWARD, FORWARD, INFERENCE, OWN, REPAIR, TrainingThreadExecutor

ReadMicrobatch = Callable[[], tuple[Batch, torch.Tensor | None]]
"""Returns a microbatch and its hidden states (None at fragment 0). Raises BadMessage if another peer sent invalid
bytes"""


class StageVersions(Protocol):
    def is_ready(self, start: int, end: int, version: int) -> bool:
        """Return whether the fragments [start, end) have that version on this peer."""


@dataclass
class _StageResult:
    """The outcome of a microbatch at this peer and the peers after it."""

    loss: float
    body: bytes
    """The gradient of the stage's input, or logits"""
    service_s: float
    """The time spent computing at this peer"""
    waited_s: float
    """The time spent waiting for this peer's processor"""
    path: list[Hop]
    """The peers that did the rest"""
    crowded: float = 0.0
    finite: bool = True
    needs_rounding: bool = False
    squared_error: float = 0.0
    squared_norm: float = 0.0


class StageRunner:
    """Takes a microbatch through this peer's stage. It runs on the network's event loop; `work` takes computation to
    the training thread.

    Without `versions`, no microbatch waits for the version that it names."""

    def __init__(
        self,
        me: str,
        work: TrainingThreadExecutor,
        compute: StageCompute,
        downstream_client: DownstreamClient,
        bit_tuner: BitTuner,
        *,
        shape: ModelShape,
        versions: StageVersions | None,
        listener: LossListener,
    ) -> None:
        self._me = me
        self._work = work
        self._compute = compute
        self._downstream = downstream_client
        self._bit_tuner = bit_tuner
        self._shape = shape
        self._versions = versions
        self._listener = listener
        self.fragment_work: Sequence[float] = [1.0] * shape.num_fragments
        """Relative to the average fragment. Without it, the holder of the LM head would seem to be a slow machine"""
        self.service_s = 0.0
        """The running mean of the computing time of a fragment, or 0 if it is not known yet"""
        self._mean_work = 0.0
        self.speed = 0.0
        """The average fragments times tokens per second while it computes, from the same mean, or 0 if it is not known
        yet"""

    async def run(
        self, request: MicrobatchRequest, read: ReadMicrobatch, *, end: int, path: list[Hop], askers: Collection[str]
    ) -> Answer:
        """Run fragments [request.start, end) here and have the others done by other peers; `path` is kept up to date
        with who these are. `askers`: the peers that the answer will be sent to. Raises PeerRefused if no peer can
        continue."""
        clock = asyncio.get_running_loop().time
        began = clock()
        queue = self._work.num_waiting
        while request.version and not self._is_ready(request.start, end, request.version):
            if clock() > began + downstream.HOLDER_WAIT_S:
                raise PeerRefused(f"version {request.version} did not arrive within {downstream.HOLDER_WAIT_S:.0f} s")
            await asyncio.sleep(DOWNSTREAM_RETRY_S / 10)
        try:
            if request.is_probe:
                result = await self._run_probe(request, read, end, path)
            elif end == self._shape.num_fragments:
                result = await self._run_last_stage(request, read)
            else:
                result = await self._run_middle_stage(request, read, end, path)
        except (
            MicrobatchNotFinite
        ):  # an answer: after a refusal, other peers would be asked to compute the same again and again
            result = _StageResult(0.0, b"", service_s=0.0, waited_s=0.0, path=path, finite=False)
        if request.train:
            self._listener.on_stage_loss(result.loss if result.finite else math.inf)
        if request.train and result.finite:
            work = (request.counted_tokens or request.tokens) * fmean(self.fragment_work[request.start : end])
            self._update_speed(result.service_s / (end - request.start), work)
        queues = [self._downstream.queue_length(asker, len(result.body)) for asker in askers if result.body]
        crowded = max(result.crowded, result.waited_s / max(result.service_s, 1e-6), *queues)
        answer = MicrobatchAnswer(
            loss=result.loss,
            path=[Hop(peer_id=self._me, start=request.start, end=end), *result.path],
            finite=result.finite,
            needs_rounding=result.needs_rounding,
            squared_error=result.squared_error,
            squared_norm=result.squared_norm,
            inside_s=clock() - began,
            service_s=result.service_s,
            waited_s=result.waited_s,
            queue=queue,
            crowded=min(crowded, FULL),
        )
        return answer.model_dump(), result.body

    def _is_ready(self, start: int, end: int, version: int) -> bool:
        return self._versions is None or self._versions.is_ready(start, end, version)

    async def _run_last_stage(self, request: MicrobatchRequest, read: ReadMicrobatch) -> _StageResult:
        """Forward, loss and backward at once; or the logits that an inference client asked for."""
        end = self._shape.num_fragments

        def compute() -> tuple[float, Future[bytes] | None]:
            batch, hidden = read()
            inputs = batch.tokens if hidden is None else hidden
            if request.logits:
                logits = self._compute.logits(
                    inputs, start=request.start, end=end, positions=request.logits, segments=batch.segments
                )
                return 0.0, _begin_encoding(logits, 32)
            loss, gradient = self._compute.loss(
                request.key,
                inputs,
                batch.tokens,
                start=request.start,
                end=end,
                keep=request.train,
                segments=batch.segments,
                tokens=request.counted_tokens,
            )
            if not 0 <= loss <= MAX_LOSS:  # true for NaN too
                raise MicrobatchNotFinite("a loss that is not finite")
            return loss, self._hand_back(request, gradient)

        timed = await self._work(compute, urgency=self._urgency(request), origin=request.origin)
        loss, encoding = timed.value
        return _StageResult(loss, await _encoded(encoding), timed.service_s, timed.waited_s, path=[])

    async def _run_middle_stage(
        self, request: MicrobatchRequest, read: ReadMicrobatch, end: int, path: list[Hop]
    ) -> _StageResult:
        encoding = self._choose_encoding(request, end)

        def forward() -> Future[bytes] | None:
            batch, hidden = read()
            outputs = self._compute.forward(
                request.key,
                batch.tokens if hidden is None else hidden,
                start=request.start,
                end=end,
                tokens=request.counted_tokens or request.tokens,
                keep=request.train,
                segments=batch.segments,
                ids=batch.tokens,
            )
            prefix = microbatch_codec.encode_batch(batch, vocabulary=self._shape.vocabulary)
            return _begin_encoding(outputs, encoding.bits, rotated=encoding.rotated, prefix=prefix)

        there = await self._work(forward, urgency=self._urgency(request), origin=request.origin)
        sent = await _encoded(there.value)
        onward = request.model_copy(update=encoding._asdict())
        answer, body = await self._downstream.call_with_failover(onward, sent, start=end, path=path)
        if not answer.finite:
            raise MicrobatchNotFinite("further down")
        result = _StageResult(answer.loss, body, there.service_s, there.waited_s, answer.path, answer.crowded)
        if not request.train:
            return result

        def backward() -> Future[bytes] | None:
            received = microbatch_codec.decode_gradient(
                body, onward, hidden=self._shape.hidden, device=self._compute.device
            )
            return self._hand_back(request, self._compute.backward(request.key, received))

        back = await self._work(backward, urgency=BACKWARD, origin=request.origin)
        result.body = await _encoded(back.value)
        result.service_s = there.service_s + back.service_s
        result.waited_s = there.waited_s + back.waited_s
        computing_s = max(result.service_s, answer.service_s)
        self._bit_tuner.record_transfer(end, encoding, transfer_s=answer.transfer_s, computing_s=computing_s)
        result.needs_rounding = answer.needs_rounding or self._bit_tuner.needs_rounding()
        return result

    def _hand_back(self, request: MicrobatchRequest, gradient: torch.Tensor | None) -> Future[bytes] | None:
        """Encode the gradient of the inputs. If the origin runs ahead, a step that is due follows at once, so that no
        later microbatch is computed with the old weights."""
        encoding = _begin_encoding(gradient, request.back_bits, rotated=request.rotated)
        if request.train and request.ahead:
            self._compute.gradients.add_early(request.key)
        return encoding

    async def _run_probe(
        self, request: MicrobatchRequest, read: ReadMicrobatch, end: int, path: list[Hop]
    ) -> _StageResult:
        """Compare the gradients of a row that crosses the boundaries exactly and in the request's encoding. It is as
        urgent as a microbatch that trains, since its origin may wait for it."""
        result = _StageResult(0.0, b"", service_s=0.0, waited_s=0.0, path=[])

        def variants() -> tuple[Batch, torch.Tensor]:
            row, hidden = read()
            return row, row.tokens.expand(2, -1) if hidden is None else hidden

        def forward() -> bytes:
            row, inputs = variants()
            outputs = self._compute.probe_forward(row, inputs, start=request.start, end=end)
            prefix = microbatch_codec.encode_batch(row, vocabulary=self._shape.vocabulary)
            return prefix + microbatch_codec.encode_pair(outputs, request.bits, rotated=request.rotated)

        received = None
        if end < self._shape.num_fragments:
            there = await self._work(forward, urgency=FORWARD, origin=request.origin)
            answer, body = await self._downstream.call_with_failover(request, there.value, start=end, path=path)
            if not answer.finite:
                raise MicrobatchNotFinite("further down")
            result.path = answer.path
            result.squared_error = answer.squared_error
            result.squared_norm = answer.squared_norm
            received = await asyncio.to_thread(
                microbatch_codec.decode_gradient, body, request, hidden=self._shape.hidden
            )

        def backward() -> None:
            error, norm, gradients = self._compute.probe_backward(*variants(), received, start=request.start, end=end)
            result.squared_error += error
            result.squared_norm += norm
            if not result.squared_error + result.squared_norm <= MAX_SQUARES:  # true for NaN too
                raise MicrobatchNotFinite("a gradient that is not finite")
            if gradients is not None:
                result.body = microbatch_codec.encode_pair(gradients, request.back_bits, rotated=request.rotated)

        await self._work(backward, urgency=FORWARD, origin=request.origin)
        return result

    def _choose_encoding(self, request: MicrobatchRequest, end: int) -> Encoding:
        if not request.train:
            return self._bit_tuner.default
        # A probe has the cross-entropy. DPO learns from a small difference of two such sums, so it keeps 8 bits.
        may_save = isinstance(self._compute.training_loss, CrossEntropyLoss)
        return self._bit_tuner.choose(end, request.limits, may_save=may_save)

    def _urgency(self, request: MicrobatchRequest) -> int:
        if not request.train:
            return INFERENCE
        return REPAIR if request.again else OWN if request.origin == self._me else FORWARD

    def _update_speed(self, fragment_s: float, work: float) -> None:
        weight = 0.2 if self.service_s else 1.0
        self.service_s += weight * (fragment_s - self.service_s)
        self._mean_work += weight * (work - self._mean_work)
        self.speed = self._mean_work / max(self.service_s, 1e-9)


def _begin_encoding(
    values: torch.Tensor | None, bits: int, *, rotated: bool = False, prefix: bytes = b""
) -> Future[bytes] | None:
    """Begin to encode values, on the training thread. A GPU computes the next microbatch meanwhile."""
    if values is None:
        return None
    return read_in_background(
        lambda computed: prefix + microbatch_codec.encode_values(computed, bits, rotated=rotated), values
    )


async def _encoded(encoding: Future[bytes] | None) -> bytes:
    if encoding is None:
        return b""
    if encoding.done():
        return encoding.result()
    with operations.computing(operations.PASS):  # on a GPU, this is where the peer waits for the pass
        return await asyncio.wrap_future(encoding)
