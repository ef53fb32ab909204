"""Exchanges, downloads, signs and serves the result of a complete run. agreement.py has the rules."""

import contextlib
import math
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from swarm.averaging.catch_up.download import StateShape, download
from swarm.averaging.context import RoundContext
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.scores.member_scores import read_member_scores
from swarm.config import RunConfig
from swarm.errors import HomeError, StateError
from swarm.events import Check, Warning
from swarm.home.run_store import RunStore
from swarm.network.network import Network
from swarm.network.wire.records import Status
from swarm.peer.result.agreement import ResultAgreement
from swarm.peer.result.result_exchange import ResultExchange
from swarm.peer.result.result_file import RunResult, load_result, save_result
from swarm.peer.result.result_server import ResultServer
from swarm.peer.result.stored_weights import StoredWeights
from swarm.store.checkpoints import paths_in
from swarm.store.model_bundle import export_command
from swarm.store.pull import InFile
from swarm.store.transfer import Patience

if TYPE_CHECKING:  # it imports transformers, which a training script does not need
    from swarm.peer.result.answering import Answerer

RECONNECT_S = 60.0
"""How long a peer whose link has broken during a large download still counts as present"""


def resumable_result(run: RunConfig, store: RunStore) -> RunResult | None:
    """The stored result with which a peer starts instead of training. In a run without an owner, or while this peer is
    known to be behind, only averaging can bring it the final weights."""
    result = load_result(store, run) if run.access is not None else None
    return result if result is not None and result.tokens >= store.stopped_tokens() else None


class Handover:
    """Exchanges the result of a complete run with other peers. Its methods block, so do not call them on the network's
    thread.

    `store` is that of the run, and `wants_all` is as in `ResultAgreement`."""

    server: ResultServer

    def __init__(
        self,
        result: RunResult,
        context: RoundContext,
        exchange: ResultExchange,
        network: Network,
        store: RunStore,
        weights: StoredWeights,
        *,
        wants_all: bool,
    ) -> None:
        self.result = result
        self._context = context
        self._run = context.run
        self._emit = context.emit
        self._exchange = exchange
        self._network = network
        self._store = store
        self._weights = weights
        self._wants_all = wants_all
        self._served_bytes = 0
        self._served_at = -math.inf
        self._receivers: dict[str, Status] = {}
        """The peers that were awaited when this one last served a large model"""
        self._patience = Patience()
        self.problem = ""
        """Why the newest result is not stored; empty if it is"""
        self._owner_has_weights = False
        self.answerer: Answerer | None = None

    def start(self) -> None:
        """Take over the requests of the peer's averager, and offer the result."""
        self.server = self._network.run(ResultServer.create(self._context, *self._stored(self.result)))
        self._began = time.monotonic()
        self._progress_at = self._began
        self._exchange.own = self.result
        with self._warning_of_full_disk():  # exports then fall back on the checkpoints
            if load_result(self._store, self._run) != self.result:
                save_result(self._store, self.result)

    def agreement(self) -> ResultAgreement:
        """What this peer knows now."""
        now = time.monotonic()
        changes = self.server.changes()
        receivers = self._receivers if now - self._served_at < RECONNECT_S else {}
        return ResultAgreement(
            self._run,
            self._network.peer_id,
            self.result,
            self.server.held(),
            partners=receivers | self._exchange.partners(),
            offers=self._exchange.offers,
            told=self._exchange.told,
            total_tokens=self.server.total_tokens(),
            elapsed_s=now - self._began,
            idle_s=now - self._progress_at,
            wants_all=self._wants_all,
            is_stopped=changes.is_stopped,
            stopped_tokens=self._store.stopped_tokens(),
            is_obsolete=changes.number > self.result.amendment,
            has_several_texts=bool(read_member_scores(self._store)),
            owner_has_weights=self._owner_has_weights,
        )

    @property
    def can_resume(self) -> bool:
        """Whether a peer that starts now would serve this result without loading its model."""
        return resumable_result(self._run, self._store) is not None

    def exchange(self) -> None:
        """Exchange amendments, statuses and results with the live peers."""
        self._network.run(self._exchange_all())
        served_bytes = self._network.endpoint.answered_bytes["chunk"]
        if served_bytes != self._served_bytes:
            self._served_bytes = served_bytes
            self._progress_at = time.monotonic()
            if self._weights.is_large:
                self._note_receivers()
        self._look_at_owner()

    def fetch(self) -> None:
        """Adopt the best result that can be downloaded now."""
        with self._warning_of_full_disk():
            for candidate in self.agreement().candidates():
                if self._take(candidate):
                    break
        self._look_at_owner()

    def answer_with(self, answerer: Answerer) -> None:
        """Let `wait` answer questions to the model from now on."""
        self.answerer = answerer
        self._load_answerer()

    def wait(self, seconds: float) -> None:
        if self.answerer is None:
            time.sleep(seconds)
        else:
            self.answerer.answer_for(seconds)

    def _load_answerer(self) -> None:
        if self.answerer is not None:
            self.answerer.load(self._weights.find(self.result.best or self.result.final).states)

    def sign(self) -> None:
        with self._warning_of_full_disk():
            self._take(self.result.signed_by(self._context.keypair, self._run))

    async def _exchange_all(self) -> None:
        self.server.amendment_exchange.poll()
        await self._exchange.exchange()

    def _note_receivers(self) -> None:
        agreement = self.agreement()
        self._receivers = {peer_id: agreement.partners[peer_id] for peer_id in agreement.awaited_peers()}
        self._served_at = time.monotonic()

    def _look_at_owner(self) -> None:
        """A script signs only at its next step, so the owner's status counts."""
        agreement = self.agreement()
        statuses = {**self._network.directory.silent(), **agreement.partners}
        status = statuses.get(agreement.owner or "")
        if status is not None and self._run.loop is not None:
            self._owner_has_weights |= agreement.has_final_states(status)

    @contextlib.contextmanager
    def _warning_of_full_disk(self) -> Iterator[None]:
        try:
            yield
        except HomeError as error:
            if error.summary != self.problem:
                self.problem = error.summary
                self._emit(Warning(f"the result of the run was not stored: {error.summary}. Free some disk space"))

    def _take(self, result: RunResult) -> bool:
        """Store a result with its weights. False if they cannot be downloaded now. Raises HomeError."""
        agreement = self.agreement()
        wanted = agreement.wanted_fragments(result)
        previous = [] if agreement.missing_fragments else paths_in(self._store, self._store.checkpoints)
        self._patience = Patience(is_large=self._weights.is_large)
        try:
            self._weights.store(result, wanted, self._download, is_new=result != self.result)
        except StateError:
            return False
        self.problem = ""
        before = self.result
        if result != before:
            self.result = result
            self._progress_at = time.monotonic()
        if result.weights != before.weights or wanted != self.server.held():
            self.server.serve(*self._stored(result))
            self._load_answerer()
        self._exchange.own = self.result
        if before.is_whole and result.weights != before.weights:
            which = "the best checkpoint" if result.best else "the model"
            tokens = min(tip.tokens for tip in result.best) if result.best else result.tokens
            whose = "the owner's" if result.signature else "another peer's"
            text = f"took {whose} result: {which} after {tokens:,} tokens"
            if previous and result.final != before.final:
                text += f". The one after {before.tokens:,} tokens is kept: {export_command(previous[-1])}"
            self._emit(Check("result", text, 0.0))
        return True

    def _stored(self, result: RunResult) -> tuple[Checkpoint, list[GlobalState]]:
        return self._weights.find(result.final), self._weights.find(result.best).states

    def _download(self, shape: StateShape, digest: str, file: InFile) -> GlobalState:
        """Download one state of a result. Raises StateError and OSError."""
        is_large = self._weights.is_large

        async def attempt() -> GlobalState:
            return await download(
                self._network.endpoint,
                shape,
                digest,
                self.agreement().donors(shape.fragment, digest),
                on_progress=self._patience.on_progress,
                file=file,
                waits_for_space=is_large,
            )

        return self._network.run(self._patience.repeat(attempt) if is_large else attempt())
