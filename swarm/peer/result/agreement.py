"""The rules by which complete peers reach the same result (R2 to R6 in docs/reference/protocol.md), without any I/O."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from swarm.config import RunConfig
from swarm.network.wire.records import Status, Tip
from swarm.peer.result.result_file import RunResult, is_preferred, overtakes

OFFERS_S = 20.0
"""How long the owner waits for live peers to propose a better checkpoint, and any peer for a missing proposal"""
STRANGER_S = 60.0
TRUSTED_S = 900.0
"""How long a peer stays for a live one after the last sign of progress. A trusted one may be loading or validating a
large model"""
MAX_STRANGER_S = 1800.0
"""Limit on the whole wait for strangers, whose requests count as progress"""


@dataclass(frozen=True)
class ResultAgreement:
    """What one peer knows at one moment about its own result and those of the others."""

    run: RunConfig
    me: str
    result: RunResult
    held: Sequence[int]
    """The fragments of `result` that are on this peer's disk"""
    partners: Mapping[str, Status]
    offers: Mapping[str, RunResult]
    told: Mapping[str, RunResult]
    """These three are as in `ResultExchange`"""
    total_tokens: int
    elapsed_s: float = 0.0
    """The time since this peer proposed its result"""
    idle_s: float = 0.0
    """The time since it last took a result or served weights"""
    wants_all: bool = True
    """Whether it stores all fragments, and not only those that it has trained"""
    is_stopped: bool = False
    stopped_tokens: int = 0
    """How far the furthest peer was when the owner stopped the run"""
    is_obsolete: bool = False
    """Whether the owner has changed the run, so that it may continue"""
    has_several_texts: bool = False
    owner_has_weights: bool = False
    """The owner of a script, which may never sign, has been seen with the final states"""

    @property
    def owner(self) -> str | None:
        return self.run.access.owner if self.run.access is not None else None

    @property
    def is_owner(self) -> bool:
        return self.owner == self.me

    @property
    def owner_lacks_result(self) -> bool:
        """Whether the owner lacks the result, which is also true at the owner itself while it lacks fragments. A run
        without an owner waits for nobody."""
        if self.is_owner:
            return bool(self.missing_fragments)
        return self.owner is not None and not (self.result.signature or self.owner_has_weights)

    @property
    def missing_fragments(self) -> list[int]:
        """The fragments of the final model that are not on this peer's disk."""
        return sorted(set(range(self.run.fragments)).difference(self.held))

    @property
    def is_behind_stop(self) -> bool:
        """Whether another peer had more tokens when the owner stopped the run."""
        return self.stopped_tokens > self.result.tokens

    @property
    def may_be_overtaken(self) -> bool:
        """Whether the run was stopped early, so that a friend's further work would replace this result."""
        return self.run.is_private and not self._has_full_length(self.result)

    @property
    def further_tokens(self) -> int:
        """The tokens of the furthest result that overtakes the owner's, but comes from an untrusted peer; or 0."""
        offers = [offer for peer_id, offer in self.offers.items() if not self.run.trusts(peer_id)]
        further = [offer for offer in offers if overtakes(offer, self.result, total_tokens=self.total_tokens)]
        return max((offer.tokens for offer in further), default=0)

    def candidates(self) -> list[RunResult]:
        """The results to fetch, best first: preferred offers, then this peer's own if it can be completed."""
        own = self.result
        if not own.is_whole:
            final = [tip or self._reported_tip(index) for index, tip in enumerate(own.final)]
            own = own.model_copy(update={"final": final})
        found = [own]
        for peer_id, offer in self.offers.items():
            if self.is_owner and offer.final != own.final and self._has_full_length(own):
                continue  # both sides of a split have completed the run, and the owner's model does not change
            if self.is_owner and offer.best and not offer.signature and self.has_several_texts:
                # Its best checkpoint was chosen on one text of several.
                offer = offer.model_copy(update={"best": [], "best_score": None})
            if self._replaces(offer, found[0], sender=peer_id):
                if not self.run.trusts(peer_id):  # scores are not signed
                    offer = offer.model_copy(update={"final_score": None, "best_score": None})
                found.insert(0, offer)
        if own == self.result and not (self.wants_all and self.missing_fragments):
            found.pop()
        return found

    def wanted_fragments(self, result: RunResult) -> list[int]:
        """The fragments that this peer must have on disk before it adopts a result."""
        if self.wants_all:
            return [index for index, tip in enumerate(result.final) if tip is not None]
        return list(self.held)

    def donors(self, fragment: int, digest: str) -> list[str]:
        """The live peers that serve this state."""
        found = []
        for peer_id, status in self.partners.items():
            tip = status.tip(fragment)
            best = self.offers[peer_id].best if peer_id in self.offers else []
            if tip is not None and any(one.digest == digest for one in (tip, *best)):
                found.append(peer_id)
        return found

    def may_sign(self) -> bool:
        if not self.is_owner or self.result.signature or self.missing_fragments or self.is_behind_stop:
            return False
        silent = [peer_id for peer_id in self._followers() if not self._is_complete(peer_id)]
        if self.run.loop is not None:  # a script has no better checkpoint to propose
            silent = [peer_id for peer_id in silent if not self.has_final_states(self.partners[peer_id])]
        is_behind = not self._has_full_length(self.result) and any(map(self._is_further, silent))
        return not silent or self.elapsed_s >= (TRUSTED_S if is_behind else OFFERS_S)

    def awaited_peers(self) -> list[str]:
        """The live peers that this one should stay for, because one of the two lacks the other's result."""
        return [peer_id for peer_id in filter(self._has_patience, self._followers()) if not self._is_settled(peer_id)]

    def surplus_peers(self) -> list[str]:
        """The peers that have stood by, and still download the whole model. That takes as long as many rounds, so they
        are served only after the summary, and by the owner only until a friend can do it."""
        followers = self._followers()
        has_helper = any(
            self.offers.get(peer_id) == self.result and len(self.partners[peer_id].held()) == self.run.fragments
            for peer_id in followers
        )
        if self.missing_fragments or (self.is_owner and has_helper):
            return []
        return [peer_id for peer_id in self.partners if peer_id not in followers and self._has_patience(peer_id)]

    def has_final_states(self, status: Status) -> bool:
        held = status.held()
        return bool(held) and held.items() <= dict(enumerate(self.result.final)).items()

    def _followers(self) -> list[str]:
        return [peer_id for peer_id, status in self.partners.items() if not status.is_dormant]

    def _has_patience(self, peer_id: str) -> bool:
        if self.run.trusts(peer_id) and self.run.loop is None:  # a script's user is waiting for step() to return
            return self.idle_s < TRUSTED_S
        return self.idle_s < STRANGER_S and self.elapsed_s < MAX_STRANGER_S

    def _is_further(self, peer_id: str) -> bool:
        tokens = min((tip.tokens for tip in self.partners[peer_id].held().values()), default=0)
        return self.run.trusts(peer_id) and tokens > self.result.tokens

    def _replaces(self, offer: RunResult, own: RunResult, *, sender: str) -> bool:
        """Whether a peer gives up its `own` result for the `offer` of `sender`."""
        if overtakes(own, offer, total_tokens=self.total_tokens):
            return False
        is_trusted = self.run.trusts(sender)
        is_further = is_trusted and overtakes(offer, own, total_tokens=self.total_tokens)
        return is_further or is_preferred(offer, own, is_trusted=is_trusted)

    def _reported_tip(self, index: int) -> Tip | None:
        """The final tip of a fragment according to the complete peers that have it. Trusted peers decide if there are
        any, and otherwise the majority."""
        tips = {
            peer_id: tip
            for peer_id, status in self.partners.items()
            if (tip := status.tip(index)) is not None and (self._is_complete(peer_id) or self._is_overdue(peer_id))
        }
        votes = Counter([tip for peer_id, tip in tips.items() if self.run.trusts(peer_id)] or tips.values())
        return max(votes, key=lambda tip: (votes[tip], tip.tokens, tip.digest), default=None)

    def _is_overdue(self, peer_id: str) -> bool:
        """Whether a peer has its final versions, but has not proposed a result in time. It may be stuck."""
        status = self.partners[peer_id]
        if peer_id in self.offers or not status.leaving or self.elapsed_s < OFFERS_S:
            return False
        return self._has_all_tokens(status) or (self.is_stopped and not any(status.pending))

    def _has_all_tokens(self, status: Status) -> bool:
        return all(tip.tokens >= self.total_tokens for tip in status.held().values())

    def _has_full_length(self, result: RunResult) -> bool:
        return result.is_whole and result.tokens >= self.total_tokens

    def _current_offer(self, peer_id: str) -> RunResult | None:
        offer = self.offers.get(peer_id)
        return offer if offer is not None and offer.amendment == self.result.amendment else None

    def _is_complete(self, peer_id: str) -> bool:
        status = self.partners[peer_id]
        offer = self._current_offer(peer_id)
        return offer is not None and status.held().items() <= dict(enumerate(offer.final)).items()

    def _is_settled(self, peer_id: str) -> bool:
        """Whether neither this peer nor that one has anything that the other needs."""
        own = self.result
        status = self.partners[peer_id]
        offer = self._current_offer(peer_id)
        if self.wants_all and not set(status.held()).isdisjoint(self.missing_fragments):
            return False
        if self.told.get(peer_id) is not own:
            return False
        if self.run.loop is not None and not status.leaving and offer is None:
            return self.has_final_states(status)  # a script ends only at its next step, whenever that is
        if peer_id == self.owner and not (own.signature or (offer is not None and offer.signature)):
            return False
        if offer is None:  # it is still joining, training or validating
            is_decided = bool(own.signature) or self.owner is None
            has_weights = self.has_final_states(status) and len(status.held()) == self.run.fragments and not own.best
            return is_decided and has_weights
        return not (
            any(offer.final[index] is None for index in self.held)
            or self._replaces(offer, own, sender=peer_id)
            or self._replaces(own, offer, sender=self.me)
        )
