"""The origin of microbatches draws text, sends it through the pipeline, and decides which peers' gradients count.

Several microbatches are under way at once, so that computing and transfers overlap. Their number grows while no peer of
the path has microbatches waiting for its processor or its line, and shrinks when several wait. This keeps queues short
everywhere, although no peer knows how fast the others are. It also limits the memory that all of them need, and how
old weights get between forward and backward. Queues for lines must count as well as those for processors: otherwise, on
slow lines, the number grows to its limit, and microbatches wait in queues for ten seconds.

Each stage passes a microbatch on to the next. An origin that drives every stage as a hub, as in SWARM and Petals,
reached 0.42 times the speed with four stages on home lines, and the busiest peer sent 4.6 times the bytes.

That is `Origin.run`. Adaptive runs need fresher gradients, so they send whole steps with `Origin.send_step`, and bound
the number of those in flight. With one, the pipeline drains after each step, as in GPipe
(https://arxiv.org/abs/1811.06965). With more, each stage steps after its own backward passes, as in PipeDream
(https://arxiv.org/abs/1806.03377).
"""

import asyncio
import logging
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence

from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextStream, next_batch_async
from swarm.errors import NetworkError
from swarm.model.objectives.training_loss import TrainingLoss
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import PieceLimits
from swarm.pipeline.downstream import DOWNSTREAM_RETRY_S, PeerTransport
from swarm.pipeline.loss_listener import LossListener
from swarm.pipeline.messages import EXACT_LIMITS, Encoding, Hop, MicrobatchAnswer, MicrobatchVerdict, Verdicts
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.origin_tuning import InFlightLimit, PieceTuner
from swarm.pipeline.pieces import Piece, cut, in_pipeline_order, padded
from swarm.pipeline.probes.codec_check import CodecCheck

VERDICT_S = 5.0
VERDICT_TRIES = 6
GIVE_UP_S = 2.0
"""The timeout for notifying peers of an abandoned microbatch. Those that miss the message discard it later."""
WARN_EVERY_S = 60.0
"""The pause between two warnings of microbatches that were left out, because there may be many."""
KEPT_PATHS = 32
"""A stage counts as shared unless this many pieces in a row have passed the same peers."""
AVERAGED_CYCLES = 2
"""Steps that overlap end at irregular intervals, so one timing has this many times the steps in flight."""
ROUND_TRIP_SHARE = 0.5
"""Two steps in flight keep the stages busy while the round trips between them take less than this share of a step."""

log = logging.getLogger(__name__)


class Origin:
    """Sends this peer's own microbatches through the pipeline. It runs on the network's event loop.

    Args:
        me: This peer's id.
        handler: Computes this peer's own stage, and hands over to the next.
        transport: Sends the verdicts to other peers.
        stream: This peer's text.
        rows: The rows of each microbatch that `run` draws.
        numbers: Yields rising numbers for the microbatches, none of which this peer id has used before.
        max_in_flight: The most microbatches that may be under way.
        listener: Hears of each microbatch of `run` that is done or left out, and of each step that is left out.
        warn: Receives messages for the user.
    """

    def __init__(
        self,
        me: str,
        handler: MicrobatchHandler,
        transport: PeerTransport,
        stream: TextStream,
        *,
        rows: int,
        numbers: Iterator[int],
        max_in_flight: int,
        listener: LossListener,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._me = me
        self._handler = handler
        self._transport = transport
        self._rows = rows
        self.stream = stream
        self.listener = listener
        self.is_ending = False
        """Whether `end` has been called."""
        self.in_flight_limit = InFlightLimit(largest=max_in_flight)
        self._numbers = numbers
        self._last_number = 0
        self._running: dict[asyncio.Task[float | None], int] = {}
        """Each microbatch or piece under way, with its size in tokens."""
        self._steps: deque[asyncio.Task[None]] = deque()
        self._telling: set[asyncio.Task[None]] = set()
        self._unjudged: set[int] = set()
        """The numbers of the microbatches under way."""
        self._tuner = PieceTuner()
        self._step = 0
        self._stages = 1
        self._paths: deque[tuple[str, ...]] = deque(maxlen=KEPT_PATHS)
        self._timings: list[float] = []
        self._step_s = math.inf
        """The newest timing."""
        self._ended_at = -math.inf
        self._ended_count: int | None = None
        self._warn = warn
        self._needs_rounding = handler.bit_tuner.needs_rounding()
        self.codec_check = CodecCheck(self._probe, handler.bit_tuner.encodings) if handler.bit_tuner.adapts else None
        self._left_out = 0
        self._warned_at = float("-inf")

    def end(self) -> None:
        """Signal that no more text should be drawn. The microbatches in flight continue."""
        self.is_ending = True

    async def run(self, *, until: Callable[[], bool]) -> None:
        """Keep as many microbatches under way as the limit allows, until `until()` is true; then wait for the rest."""
        while not until():
            self.in_flight_limit.current = min(self.in_flight_limit.current, self.in_flight_limit.largest)
            while len(self._running) < self.in_flight_limit.current and not until():
                self._start(await next_batch_async(self.stream, self._rows))
            if not self._running:
                break
            done, _ = await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()  # raises any other error than NetworkError: a bug must not look like a slow peer
        await self.finish()

    async def step(self, microbatches: list[Batch], *, version: int) -> tuple[float, int]:
        """Train on these microbatches once every fragment is at `version`, for `sync` runs. Returns the mean loss over
        their targets, and their tokens, without microbatches that were left out."""
        pieces = [Piece(batch, batch.numel()) for batch in microbatches]
        return _outcome(pieces, await asyncio.gather(*(self._one(piece, version=version) for piece in pieces)))

    async def wait_for_steps(self, ahead: int) -> int:
        """Wait until a step may begin, beside up to `ahead` unfinished ones. Returns their number, which is lower if
        the pipeline cannot use so many."""
        ahead = min(ahead, self._useful_ahead())
        while self._steps and (len(self._steps) > ahead or self._steps[0].done()):
            await self._steps[0]
            self._steps.popleft()
        return ahead

    def _useful_ahead(self) -> int:
        """Each further step in flight makes gradients later, so a third one only fills lines that would stall."""
        limits = self._handler.common_piece_limits()
        if limits is None or not limits.overlaps or len(set(self._paths)) > 1:
            return 0
        later_stages = self._paths[-1][1:] if self._paths else ()
        round_trips_s = sum(filter(math.isfinite, map(self._transport.round_trip_s, later_stages)))
        return 2 if round_trips_s > ROUND_TRIP_SHARE * self._step_s else 1

    async def send_step(
        self, microbatches: list[Batch], loss: TrainingLoss, *, ahead: int, on_done: Callable[[float, int, float], None]
    ) -> None:
        """Send the microbatches of one step, with as many of their pieces in flight as the stages have memory for.
        Returns when the last one has left. `on_done` later gets the result of `step`, and the step's seconds."""
        common = self._handler.common_piece_limits()
        limits = common or PieceLimits(count=self.in_flight_limit.largest, tokens=self._handler.shape.max_tokens)
        began = asyncio.get_running_loop().time()
        count = self._tuner.count if common is not None and common.count > 1 else None
        pieces = in_pipeline_order([piece for batch in microbatches for piece in cut(batch, count or 1, loss)])
        self._step += 1
        tasks = []
        for piece in pieces:
            size = self._padded(piece.batch).numel()
            while self._running and (
                len(self._running) >= limits.count or size + sum(self._running.values()) > limits.tokens
            ):
                await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)
            tasks.append(self._spawn(self._one(piece, step=self._step, ahead=ahead), tokens=size))

        async def end_step() -> None:
            losses = await asyncio.gather(*tasks)
            seconds = self._time_step(began, count, ahead)
            log.debug("a step of %d pieces took %.2f s", len(pieces), seconds)
            mean_loss, tokens = _outcome(pieces, losses)
            if tokens:
                on_done(mean_loss, tokens, seconds)
            else:
                self.listener.on_skipped_step()

        self._steps.append(asyncio.ensure_future(end_step()))

    async def finish(self) -> None:
        await self.wait_for_steps(0)
        while self._running or self._telling:
            await asyncio.wait([*self._running, *self._telling])

    def _time_step(self, began: float, count: int | None, ahead: int) -> float:
        """Return the seconds that a step has added to the run. The tuner gets them unless the step has shared the
        pipeline with one that was cut differently."""
        now = asyncio.get_running_loop().time()
        seconds = now - max(began, self._ended_at)
        has_overlapped = began < self._ended_at
        if count == self._tuner.count and (count == self._ended_count or not has_overlapped):
            self._timings.append(seconds)
            if len(self._timings) >= AVERAGED_CYCLES * (1 + ahead) or not has_overlapped:
                self._step_s = statistics.fmean(self._timings)
                self._tuner.record(self._step_s, stages=self._stages - ahead)
                self._timings.clear()
        self._ended_at = now
        self._ended_count = count
        return seconds

    def _start(self, batch: Batch) -> None:
        async def one() -> None:
            loss = await self._one(Piece(batch, batch.numel()))
            if loss is None:
                self.listener.on_skipped_step()
            else:
                self.listener.on_step(loss, batch.numel())

        self._spawn(one(), tokens=batch.numel())

    def _spawn(self, microbatch: Awaitable[float | None], *, tokens: int) -> asyncio.Task[float | None]:
        task = asyncio.ensure_future(microbatch)
        self._running[task] = tokens
        task.add_done_callback(self._running.pop)
        return task

    def _padded(self, batch: Batch) -> Batch:
        """With rows of a length that all stages accept now."""
        length = batch.tokens.shape[1]
        full = self._handler.shape.sequence_length
        limits = self._handler.common_piece_limits()
        return padded(batch, min(full, length + -length % limits.multiple) if limits else full)

    async def _one(self, piece: Piece, *, version: int = 0, step: int = 0, ahead: int = 0) -> float | None:
        """Return the loss of one microbatch, once it is done. It is tried until that succeeds. None: its values are not
        finite, and nothing of it counts."""
        limits = EXACT_LIMITS
        if self.codec_check:
            limits = await self.codec_check.limits_for(piece.batch, needs_rounding=self._needs_rounding)
        number = self._last_number = next(self._numbers)
        self._unjudged.add(number)
        while True:
            batch = self._padded(piece.batch)
            counted = piece.counted_tokens if step else 0  # 0: it is not cut, so all its tokens count
            try:
                answer = await self._handler.run_own(
                    number, batch, version=version, step=step, ahead=ahead, counted_tokens=counted, limits=limits
                )
                break
            except NetworkError as error:
                log.info("microbatch %d: %s; trying again", number, error)
                await asyncio.sleep(DOWNSTREAM_RETRY_S)
        if answer.finite:
            self._stages = len(answer.path)
            self._needs_rounding = answer.needs_rounding
            self._paths.append(tuple(hop.peer_id for hop in answer.path))
            if self.codec_check:
                self.codec_check.record_path(answer.path)
            self.in_flight_limit.adapt(answer.crowded, number=number, following=self._last_number + 1)
        else:
            self._leave_out()
        self._unjudged.discard(number)
        verdicts = self._verdicts(number, answer)
        tokens = piece.counted_tokens if answer.finite else 0
        own = verdicts.pop(self._me, [])
        telling = [
            asyncio.ensure_future(self._send_verdicts(peer, theirs, tokens)) for peer, theirs in verdicts.items()
        ]
        for task in telling:
            self._telling.add(task)
            task.add_done_callback(self._telling.discard)
        await self._handler.apply_verdicts(self._me, own, count=answer.finite)
        if version:
            await asyncio.gather(*telling)
        return answer.loss if answer.finite else None

    async def _probe(self, row: Batch, encoding: Encoding, path: Sequence[Hop]) -> MicrobatchAnswer:
        fields = {"is_probe": True, "known": list(path), **encoding._asdict()}
        return await self._handler.infer_own(next(self._numbers), row, **fields)

    def _leave_out(self) -> None:
        self._left_out += 1
        now = asyncio.get_running_loop().time()
        if now - self._warned_at >= WARN_EVERY_S:
            self._warned_at = now
            self._warn(f"a loss or gradient was not finite: skipped that microbatch ({self._left_out} so far)")

    def _verdicts(self, number: int, answer: MicrobatchAnswer) -> dict[str, list[MicrobatchVerdict]]:
        """Peer id -> its fragments of the microbatch. Each fragment has one peer."""
        verdicts: defaultdict[str, list[MicrobatchVerdict]] = defaultdict(list)
        for hop in answer.path:
            verdicts[hop.peer_id].append(MicrobatchVerdict(number=number, start=hop.start, end=hop.end))
        return verdicts

    async def _send_verdicts(self, peer_id: str, verdicts: list[MicrobatchVerdict], tokens: int) -> None:
        """Try until the peer has the verdicts, because its gradients wait for them. `tokens`: those that count; 0: the
        microbatch was left out."""
        message = Verdicts(verdicts=verdicts, count=tokens > 0).model_dump()
        for attempt in range(VERDICT_TRIES):
            try:
                header, _ = await self._transport.call(peer_id, "verdicts", message, deadline_s=VERDICT_S)
                if header.get("missing"):
                    log.warning("%s no longer knew a finished microbatch", peer_id[-6:])
                return
            except NetworkError:
                await asyncio.sleep(DOWNSTREAM_RETRY_S * 2**attempt)
        log.info("%s could not be notified of a finished microbatch, so its gradients for it are lost", peer_id[-6:])

    async def stop(self) -> None:
        """Abandon unfinished microbatches and notify their peers. In a peer with room for few microbatches, those that
        wait for a verdict would otherwise keep all others out for two minutes."""
        await cancel_and_wait([*self._steps, *self._running, *self._telling])
        if self.codec_check:
            await self.codec_check.stop()
        told = await self._handler.abandon(self._unjudged)
        self._unjudged.clear()
        await asyncio.gather(
            *(
                self._transport.call(
                    peer_id, "verdicts", Verdicts(verdicts=verdicts, count=False).model_dump(), deadline_s=GIVE_UP_S
                )
                for peer_id, verdicts in told.items()
            ),
            return_exceptions=True,
        )


def _outcome(pieces: Sequence[Piece], losses: Sequence[float | None]) -> tuple[float, int]:
    done = [(loss, piece) for loss, piece in zip(losses, pieces, strict=True) if loss is not None]
    targets = sum(piece.batch.num_targets for _, piece in done)
    mean = sum(loss * piece.batch.num_targets for loss, piece in done) / max(1, targets)
    return mean, sum(piece.counted_tokens for _, piece in done)
