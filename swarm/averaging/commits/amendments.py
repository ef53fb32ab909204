"""The newest amendment that a peer has heard of, and the earlier states that its rollback needs."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Protocol

from swarm.averaging.commits.messages import RoundProposal
from swarm.averaging.state.contributor_history import with_votes_of
from swarm.averaging.state.control import NO_CHANGES, Amendment, Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig
from swarm.errors import BadMessage, PeerRefused


class StateDownloader(Protocol):
    async def download(self, like: GlobalState, digest: str, donors: Sequence[str]) -> GlobalState:
        """Return the state with this digest, of the same fragment as `like`. Raises NetworkError."""


class KnownAmendments:
    """Changed on the network's event loop; any thread may read it."""

    def __init__(self, run: RunConfig) -> None:
        self._run = run
        self.newest: Amendment | None = None
        self.earlier_states: dict[int, GlobalState] = {}
        """The state of each fragment to which a rollback returns. This peer serves it to others"""
        self._downloader: StateDownloader | None = None
        self._fetching = defaultdict[int, asyncio.Lock](asyncio.Lock)

    def download_with(self, downloader: StateDownloader) -> None:
        """Get missing earlier states from this downloader. Without one, commits that need them are refused."""
        self._downloader = downloader

    def add_earlier_states(self, states: Iterable[GlobalState]) -> None:
        """Keep states to which a rollback returns, as when they were found in a checkpoint."""
        self.earlier_states.update({state.fragment: state for state in states})

    def forget_earlier_states(self, *, keep: Collection[int]) -> None:
        """Free the earlier states of all fragments except these."""
        for fragment in self.earlier_states.keys() - keep:
            del self.earlier_states[fragment]

    def take(self, amendment: Amendment) -> bool:
        """Keep an amendment if it is newer than all known ones. Raises BadMessage if it is newer and not valid."""
        if self.newest is not None and amendment.changes.number <= self.newest.changes.number:
            return False
        amendment.check(self._run)
        self.newest = amendment
        return True

    def newest_changes(self, states: Iterable[GlobalState]) -> Changes:
        """The owner's newest changes, whether one of these states has them or not."""
        known = [self.newest.changes if self.newest else NO_CHANGES, *(state.control.changes for state in states)]
        return max(known, key=lambda changes: changes.number)

    def check_proposal(self, proposal: RoundProposal, base: GlobalState) -> None:
        """Check and remember the amendment in a proposal. Raises BadMessage if the proposal has an amendment that is
        not the owner's, or not newer than `base`'s."""
        if proposal.amendment is not None:
            if proposal.amendment.changes.number <= base.control.changes.number:
                raise BadMessage("an amendment that is not newer than the one in force")
            proposal.amendment.check(self._run)
            self.take(proposal.amendment)

    async def rollback_target(self, proposal: RoundProposal, base: GlobalState, source: str) -> GlobalState | None:
        """The state to which the proposal rolls back, if it does; `source` is asked first. Raises NetworkError."""
        if proposal.amendment is None or not base.control.is_rolled_back_by(proposal.amendment):
            return None
        digest = proposal.amendment.rollback_digests[base.fragment]
        return await self.earlier_state(base, digest, [source, *proposal.members])

    def missing_digest(self, state: GlobalState) -> str | None:
        """The digest of the earlier state that this peer must get before `state` can be rolled back."""
        if self.newest is None or not state.control.is_rolled_back_by(self.newest):
            return None
        digest = self.newest.rollback_digests[state.fragment]
        held = self.earlier_states.get(state.fragment)
        return None if held is not None and held.digest == digest else digest

    def next_for(self, state: GlobalState) -> Amendment | None:
        """The amendment that this peer adds to a round that follows `state`."""
        newest = self.newest
        is_news = newest is not None and newest.changes.number > state.control.changes.number
        return newest if is_news and self.missing_digest(state) is None else None

    async def earlier_state(self, state: GlobalState, digest: str, donors: Sequence[str]) -> GlobalState:
        """The state of the same fragment with this digest, downloaded if necessary. Raises NetworkError."""
        async with self._fetching[state.fragment]:  # the commit often arrives during the download
            held = self.earlier_states.get(state.fragment)
            if held is None or held.digest != digest:
                if self._downloader is None:
                    raise PeerRefused("this peer downloads no states")
                held = await self._downloader.download(state, digest, donors)
                self.earlier_states[state.fragment] = held
        return held


def amended_state(
    state: GlobalState, amendment: Amendment, *, base: GlobalState, earlier: GlobalState | None
) -> GlobalState:
    """Put an amendment into force in `state`, which the round with that amendment has made from `base`.

    `earlier` is the state to which it rolls back. Version and tokens continue, so that the result outranks what it
    replaces. The contributors of `base` keep their votes: the round of a rollback may have a single token, which would
    otherwise make its opener negligible."""
    control = state.control.with_changes(amendment.changes, version=state.version, tokens=state.tokens)
    if earlier is None:
        return replace(state, control=control)
    control = control.model_copy(update={"result_size": earlier.control.result_size})
    history = with_votes_of(base.contributor_history, state.contributor_history)
    return replace(
        state, weights=earlier.weights, buffers=earlier.buffers, contributor_history=history, control=control
    )
