"""Brings a complete peer to the same result as the others, and decides for whom it has to stay."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from swarm.averaging.catch_up.download import DownloadTarget, download
from swarm.averaging.commits.context import Context
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.rules import rules_of
from swarm.config import RunConfig
from swarm.errors import HomeError, StateError
from swarm.events import Check, Warning
from swarm.host.store.run_store import RunStore
from swarm.network.network import Network
from swarm.network.wire.records import Status, Tip
from swarm.participant.result.result_exchange import ResultExchange, exchanges_results
from swarm.participant.result.result_server import ResultServer
from swarm.participant.result.stored_weights import StoredWeights
from swarm.train.storage.checkpoint import Checkpoint, all_checkpoints
from swarm.train.storage.left_histories import export_command
from swarm.train.storage.member_scores import read_member_scores
from swarm.train.storage.result_file import (
    RunResult,
    is_preferred,
    load_result,
    overtakes,
    save_result,
)
from swarm.train.storage.spare_disk import spare_budget_bytes

OFFERS_S = 20.0
"""How long the owner waits for live peers to propose a better checkpoint, and any peer for a missing proposal"""
STRANGER_S, TRUSTED_S = 60.0, 900.0
"""How long a peer stays for a live one after the last sign of progress. A trusted one may be loading or validating a
large model"""
MAX_STRANGER_S = 1800.0
"""Limit on the whole wait for strangers, whose requests count as progress"""


def resumable_result(run: RunConfig, folder: Path) -> RunResult | None:
    """The stored result with which a peer starts instead of training. In a run without an owner, or while this peer is
    known to be behind, only averaging can bring it the final weights."""
    result = load_result(folder, run) if rules_of(run).is_amendable and run.access is not None else None
    return result if result is not None and result.tokens >= RunStore(folder).stopped_tokens() else None


class Handover:
    """Call `poll` repeatedly, but not on the network's thread."""

    def __init__(
        self,
        result: RunResult,
        context: Context,
        exchange: ResultExchange,
        network: Network,
        folder: Path,
        *,
        spare_disk: int | None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Takes over the requests of the peer's averager. `folder`: of the run; `spare_disk`: as in `PeerConfig`."""
        self._exchange, self._network, self._folder = exchange, network, folder
        self._clock, self._run, self._emit = clock, context.run, context.emit
        self._weights = weights = StoredWeights(context.run, folder)
        self.server = network.run(ResultServer.create(context, *self._stored(result)))
        self.owner = self._run.access.owner if self._run.access is not None else None
        self.is_owner = self.owner == network.peer_id
        self._wants_all = self.is_owner or weights.model_bytes <= spare_budget_bytes(spare_disk, folder)
        self._began = self._progress_at = clock()
        self._served_bytes, self._problem = 0, ""
        self._earlier_owner_has_it = False
        self.result = exchange.own = result
        with contextlib.suppress(HomeError):  # on a full disk, exports fall back on the checkpoints
            save_result(folder, result)

    def poll(self) -> None:
        """Exchange results with the live peers, and download the preferred one."""
        self._network.run(self._exchange_all())
        partners = self._exchange.partners()
        try:
            for candidate in self._candidates(partners):
                if self._take(candidate):
                    break
            if self._may_sign(partners):
                self._take(self.result.signed_by(self.server.context.keypair, self._run))
        except HomeError as error:
            if error.summary != self._problem:
                self._problem = error.summary
                self._emit(Warning(f"the result of the run was not stored: {error.summary}. Free some disk space"))
        answered = self._network.endpoint.answered_bytes
        if (served := answered["chunk"] + answered["base"]) != self._served_bytes:
            self._served_bytes, self._progress_at = served, self._clock()
        if (status := partners.get(self.owner or "")) is not None and not exchanges_results(status):
            self._earlier_owner_has_it |= self._has_final_states(status)

    def awaited_peers(self) -> list[str]:
        """The live peers that this one should stay for, because one of the two lacks the other's result."""
        now = self._clock()
        idle_s, waits_for_strangers = now - self._progress_at, now - self._began < MAX_STRANGER_S
        return [
            peer_id
            for peer_id, status in self._exchange.partners().items()
            if not self._is_settled_with(peer_id, status)
            and (idle_s < TRUSTED_S if self._run.trusts(peer_id) else idle_s < STRANGER_S and waits_for_strangers)
        ]

    @property
    def owner_lacks_result(self) -> bool:
        """Also true at the owner itself while it lacks fragments. A run without an owner waits for nobody."""
        if self.is_owner:
            return bool(self.missing_fragments)
        return self.owner is not None and not (self.result.signature or self._earlier_owner_has_it)

    @property
    def missing_fragments(self) -> list[int]:
        """The fragments of the final model that are not on this peer's disk."""
        return sorted(set(range(self._run.fragments)).difference(self.server.held()))

    @property
    def tokens_elsewhere(self) -> int:
        """The tokens that another peer had when the owner stopped the run, if this peer has fewer; otherwise 0."""
        stopped_at = RunStore(self._folder).stopped_tokens()
        return stopped_at if stopped_at > self.result.tokens else 0

    @property
    def may_be_overtaken(self) -> bool:
        """Whether the run was stopped early, so that a friend's further work would replace this result."""
        return self._run.is_private and not self._has_full_length(self.result)

    @property
    def further_tokens(self) -> int:
        """The tokens of the furthest result that overtakes the owner's, but comes from an untrusted peer; or 0."""
        offers = [offer for peer_id, offer in self._exchange.offers.items() if not self._run.trusts(peer_id)]
        total_tokens = self.server.total_tokens()
        return max((one.tokens for one in offers if overtakes(one, self.result, total_tokens=total_tokens)), default=0)

    @property
    def heard_peers(self) -> list[str]:
        return list(self._exchange.offers)

    @property
    def is_obsolete(self) -> bool:
        """Whether the owner has changed the run, so that it may continue."""
        return self.server.changes().number > self.result.amendment

    @property
    def can_resume(self) -> bool:
        """Whether a peer that starts now would serve this result without loading its model."""
        return resumable_result(self._run, self._folder) is not None

    async def _exchange_all(self) -> None:
        self.server.amendment_exchange.poll()
        await self._exchange.exchange()

    def _candidates(self, partners: dict[str, Status]) -> list[RunResult]:
        """The results to try, best first: preferred offers, then this peer's own with the tips that it has learnt."""
        reported = [self._reported_tip(index, partners) for index in range(self._run.fragments)]
        own = self.result
        if not own.is_whole:
            own = own.model_copy(update={"final": [a or b for a, b in zip(own.final, reported, strict=True)]})
        found = [own]
        for peer_id, offer in self._exchange.offers.items():
            is_trusted = self._run.trusts(peer_id)
            if self.is_owner and offer.final != own.final and self._has_full_length(own):
                continue  # both sides of a split have completed the run, and the owner's model does not change
            if self.is_owner and offer.best and not offer.signature and read_member_scores(self._folder):
                # its best checkpoint was chosen on one text of several
                offer = offer.model_copy(update={"best": [], "best_score": None})
            if self._replaces(offer, found[0], sender=peer_id):
                scores = {} if is_trusted else {"final_score": None, "best_score": None}  # they are not signed
                found.insert(0, offer.model_copy(update=scores))
        return found

    def _replaces(self, offer: RunResult, own: RunResult, *, sender: str) -> bool:
        """Whether a peer gives up its `own` result for the `offer` of `sender`."""
        trusts, total_tokens = self._run.trusts, self.server.total_tokens()
        if overtakes(own, offer, total_tokens=total_tokens):
            return False
        is_further = trusts(sender) and overtakes(offer, own, total_tokens=total_tokens)
        return is_further or is_preferred(offer, own, is_trusted=trusts(sender))

    def _reported_tip(self, index: int, partners: dict[str, Status]) -> Tip | None:
        """The final tip of a fragment according to the complete peers that have it. Trusted peers decide if there are
        any, and otherwise the majority."""
        tips = {
            peer_id: tip
            for peer_id, status in partners.items()
            if (tip := status.tip(index)) is not None
            and (self._is_complete(peer_id, status) or self._is_overdue(peer_id, status))
        }
        votes = Counter([tip for peer_id, tip in tips.items() if self._run.trusts(peer_id)] or tips.values())
        return max(votes, key=lambda tip: (votes[tip], tip.tokens, tip.digest), default=None)

    def _is_overdue(self, peer_id: str, status: Status) -> bool:
        """Whether a peer has its final versions, but has not proposed a result in time. It may be stuck."""
        if peer_id in self._exchange.offers or not status.leaving or self._clock() - self._began < OFFERS_S:
            return False
        return self._has_all_tokens(status) or (self.server.changes().is_stopped and not any(status.pending))

    def _has_all_tokens(self, status: Status) -> bool:
        return all(tip.tokens >= self.server.total_tokens() for tip in status.held().values())

    def _is_complete(self, peer_id: str, status: Status) -> bool:
        if not exchanges_results(status):
            has_ended = self.server.changes().is_stopped or self._has_all_tokens(status)
            return has_ended and not any(status.pending) and not status.tokens_per_s
        offer = self._exchange.offers.get(peer_id)
        if offer is None or offer.amendment != self.result.amendment:
            return False
        return status.held().items() <= dict(enumerate(offer.final)).items()

    def _take(self, result: RunResult) -> bool:
        """Store a result with its weights. False if they cannot be downloaded now. Raises HomeError."""
        if result == self.result and not (self._wants_all and self.missing_fragments):
            return True
        known = [index for index, tip in enumerate(result.final) if tip is not None]
        wanted = known if self._wants_all else self.server.held()
        previous = [] if self.missing_fragments else all_checkpoints(RunStore(self._folder).checkpoints)
        try:
            self._weights.store(result, wanted, self._download, is_new=result != self.result)
        except StateError:
            return False
        before = self.result
        if result != before:
            self.result = result
            self._progress_at = self._clock()
        if result.weights != before.weights or wanted != self.server.held():
            self.server.serve(*self._stored(result))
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

    def _download(self, wanted: DownloadTarget) -> GlobalState:
        """Raises StateError."""
        donors = [
            peer_id
            for peer_id, status in self._exchange.partners().items()
            if (tip := status.tip(wanted.fragment)) is not None
            and wanted.digest in (tip.digest, *_best_digests(self._exchange.offers.get(peer_id)))
        ]
        return self._network.run(download(self._network.endpoint, wanted, donors))

    def _may_sign(self, partners: dict[str, Status]) -> bool:
        if not self.is_owner or self.result.signature or self.missing_fragments or self.tokens_elsewhere:
            return False
        silent = {p: status for p, status in partners.items() if not self._is_complete(p, status)}
        is_behind = not self._has_full_length(self.result) and any(
            self._run.trusts(peer_id)
            and min((tip.tokens for tip in status.held().values()), default=0) > self.result.tokens
            for peer_id, status in silent.items()
        )
        return not silent or self._clock() - self._began >= (TRUSTED_S if is_behind else OFFERS_S)

    def _has_full_length(self, result: RunResult) -> bool:
        return result.is_whole and result.tokens >= self.server.total_tokens()

    def _is_settled_with(self, peer_id: str, status: Status) -> bool:
        """Whether neither this peer nor that one has anything that the other needs."""
        own, offer = self.result, self._exchange.offers.get(peer_id)
        if self._wants_all and not set(status.held()).isdisjoint(self.missing_fragments):
            return False
        if not exchanges_results(status):
            return self._has_final_states(status)
        is_signed = own.signature or (offer is not None and offer.amendment == own.amendment and offer.signature)
        if self._exchange.told.get(peer_id) is not own or (peer_id == self.owner and not is_signed):
            return False
        if offer is None or offer.amendment != own.amendment:  # it is still joining, training or validating
            is_decided = bool(own.signature) or self.owner is None
            has_weights = self._has_final_states(status) and len(status.held()) == self._run.fragments and not own.best
            return is_decided and has_weights
        return not (
            any(offer.final[index] is None for index in self.server.held())
            or self._replaces(offer, own, sender=peer_id)
            or self._replaces(own, offer, sender=self._network.peer_id)
        )

    def _has_final_states(self, status: Status) -> bool:
        held = status.held()
        return bool(held) and held.items() <= dict(enumerate(self.result.final)).items()


def _best_digests(result: RunResult | None) -> Sequence[str]:
    return [] if result is None else result.weights[1]
