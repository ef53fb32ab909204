"""Catches up with a peer that is ahead, by applying its commits or by downloading its state.

A peer misses commits while it is cut off, suspended or slow. It notices it from the statuses of others, or when it
invites a peer that answers that it is at another version.
"""

import asyncio
import logging
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from swarm.averaging.catch_up.latecomers import Latecomers
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.context import RoundContext
from swarm.averaging.fragment import FragmentAverager
from swarm.averaging.state import policy
from swarm.errors import NetworkError, PeerRefused, StateError
from swarm.network.wire.records import Tip

FOLLOW_AFTER_S = 0.5
"""A commit usually arrives by itself within this time"""
DISTRUST_S, MAX_DISTRUST_S = 5.0, 80.0
"""How long a peer is excluded from rounds if it claims another version and cannot provide it. The time doubles, so that
several such peers are eventually excluded at once"""
REFUSED_S = 4.0
"""The delay before a tip with too few supporters is considered again, since more peers may be moving to it"""
STATE_ROUNDS = 16
"""This many results in 4 bits have as many bytes as a state, with its weights and momentum in 32 bits"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Exclusion:
    digest: str
    """The digest of this peer's state when it failed to follow the other peer"""
    times: int
    """The number of earlier failures at that state"""
    until: float


@dataclass
class _CatchUpState:
    """What the follower keeps of one fragment. Times are those of the event loop."""

    following: set[bool] = field(default_factory=set)
    """Another peer's tip is being followed: at most that of one peer that this one knows (True), and of one stranger
    (False). So a stranger that never answers cannot block following a known contributor"""
    downloading: set[bool] = field(default_factory=set)
    """Another history is being looked at, and downloaded where it is preferred; also one of each kind"""
    refused_until: dict[tuple[str, str], float] = field(default_factory=dict)
    """(peer, digest of its tip) that did not move this peer -> when it is looked at again"""
    catch_up_refused: tuple[str, float] = "", 0.0
    """The digest of a version whose next commits were refused, and when that happened first"""
    excluded: dict[str, _Exclusion] = field(default_factory=dict)


class CommitFollower:
    def __init__(self, context: RoundContext, synchronizer: Synchronizer, latecomers: Latecomers) -> None:
        self._latecomers = latecomers
        self._context = context
        self._synchronizer = synchronizer
        self._catch_up_states: WeakKeyDictionary[FragmentAverager, _CatchUpState] = WeakKeyDictionary()

    def on_tip(self, fragment: FragmentAverager, peer_id: str, tip: Tip) -> None:
        """Handle the tip in another peer's status."""
        if not fragment.lifecycle.takes_part or not self._is_news(fragment, peer_id, tip):
            return
        following = self._catch_up_state(fragment).following
        is_known = self._is_known(fragment, peer_id)
        if is_known not in following:
            following.add(is_known)
            task = self._context.spawn(self._follow(fragment, peer_id, tip))
            task.add_done_callback(lambda done: following.discard(is_known))

    async def follow_or_exclude(self, fragment: FragmentAverager, peer_id: str) -> None:
        """Handle a peer's answer that it is not at the base of a round. Follow it, or do not invite it for a while."""
        state = fragment.ledger.state
        try:
            moved = await self._catch_up(fragment, peer_id) or await self._download_state(fragment, peer_id)
        except NetworkError, StateError:
            moved = False
        if not moved and fragment.ledger.state is state and not self.is_switching_history(fragment):
            self._exclude(fragment, peer_id)

    def is_busy(self, fragment: FragmentAverager) -> bool:
        """Whether this peer is catching up with another one."""
        record = self._catch_up_state(fragment)
        return bool(record.following or record.downloading)

    def is_excluded(self, fragment: FragmentAverager, peer_id: str) -> bool:
        """Whether that peer is still catching up, or recently claimed another version and could not provide it."""
        if self._latecomers.is_behind(peer_id, fragment.index):
            return True
        exclusion = self._catch_up_state(fragment).excluded.get(peer_id)
        return exclusion is not None and asyncio.get_running_loop().time() <= exclusion.until

    def _exclude(self, fragment: FragmentAverager, peer_id: str) -> None:
        record = self._catch_up_state(fragment)
        here = fragment.ledger.state.digest
        now = asyncio.get_running_loop().time()
        record.excluded = {key: old for key, old in record.excluded.items() if now < old.until + MAX_DISTRUST_S}
        last = record.excluded.get(peer_id)
        times = min(last.times + 1, 16) if last is not None and last.digest == here else 0
        record.excluded[peer_id] = _Exclusion(here, times, now + min(DISTRUST_S * 2**times, MAX_DISTRUST_S))

    def is_switching_history(self, fragment: FragmentAverager) -> bool:
        """Whether this peer is moving to a history that outranks its own. It then opens no rounds, since they would
        extend a history that it is about to leave."""
        if fragment.applier.is_damaged:
            tips = self._synchronizer.sources.believed_tips(fragment.index)
            return any(tip.tokens >= fragment.ledger.state.tokens for tip in tips.values())
        return self._synchronizer.is_switching_history(fragment.index)

    def serves_friend(self, fragment: FragmentAverager) -> bool:
        """Whether a peer that the run trusts is catching up with this one's help."""
        return any(map(self._context.run.trusts, self._latecomers.being_served(fragment.index)))

    def delays_lone_round(self, fragment: FragmentAverager, num_held: int) -> bool:
        """Whether a round that this peer would make alone waits for a peer that is catching up."""
        if not self._latecomers.being_served(fragment.index):
            return False
        bits = policy.round_bits(fragment.applier.run, fragment.ledger.state.tokens, alone=True)
        return self._latecomers.is_outrun_by_lone_round(
            fragment.index, num_held * fragment.applier.results.usual_bytes(bits)
        )

    def _catch_up_state(self, fragment: FragmentAverager) -> _CatchUpState:
        return self._catch_up_states.get(fragment) or self._catch_up_states.setdefault(fragment, _CatchUpState())

    def _is_known(self, fragment: FragmentAverager, peer_id: str) -> bool:
        """A damaged fragment has no rounds in which a peer could become known, so those of other fragments count."""
        if peer_id in fragment.applier.known:
            return True
        return fragment.applier.is_damaged and peer_id in self._synchronizer.sources.believed_tips(fragment.index)

    def _is_news(self, fragment: FragmentAverager, peer_id: str, tip: Tip) -> bool:
        """Whether this peer may have to move to this tip, and has not refused it just now."""
        applier = fragment.applier
        until = self._catch_up_state(fragment).refused_until.get((peer_id, tip.digest), 0.0)
        was_refused = asyncio.get_running_loop().time() < until
        if self._synchronizer.is_downloading_from(applier, [peer_id]):
            return False
        is_behind = self._latecomers.is_behind(peer_id, fragment.index)
        if is_behind and (applier.is_large or tip.tokens < fragment.ledger.state.tokens):
            return False  # it is about to leave that tip, which would be compared again and again
        if applier.is_damaged:
            state = fragment.ledger.state
            may_help = state.has_damaged_files or tip.tokens >= state.tokens  # any version may have the same checkpoint
            return may_help and not was_refused and self._is_known(fragment, peer_id)
        if was_refused:
            return False
        is_own = applier.history.includes(tip.version, tip.digest)
        return not is_own or applier.voters.is_outvoted_at(applier.history, fragment.ledger.state, tip)

    async def _follow(self, fragment: FragmentAverager, peer_id: str, tip: Tip) -> None:
        try:
            await asyncio.sleep(FOLLOW_AFTER_S)
            if not self._is_news(fragment, peer_id, tip):
                return
            is_far = bool(fragment.applier.voters.newest_committee) and (
                tip.version - fragment.ledger.state.version > STATE_ROUNDS
            )
            needs_state = is_far or fragment.applier.history.includes(tip.version, tip.digest)
            if (needs_state or not await self._catch_up(fragment, peer_id)) and not await self._download_state(
                fragment, peer_id
            ):
                self._refuse(fragment, peer_id, tip)
        except (NetworkError, StateError) as error:
            log.info("fragment %d: cannot follow %s yet: %s", fragment.index, peer_id[-6:], error)

    def _refuse(self, fragment: FragmentAverager, peer_id: str, tip: Tip) -> None:
        record = self._catch_up_state(fragment)
        now = asyncio.get_running_loop().time()
        record.refused_until = {key: until for key, until in record.refused_until.items() if until > now}
        record.refused_until[peer_id, tip.digest] = now + REFUSED_S

    async def _catch_up(self, fragment: FragmentAverager, peer_id: str) -> bool:
        """Follow a peer by its commits. Returns False if a download is needed. Peers keep many more commits than
        results."""
        clock = asyncio.get_running_loop().time
        record = self._catch_up_state(fragment)
        began = clock()
        try:
            return not fragment.applier.is_damaged and await self._synchronizer.replayer.replay(
                fragment.applier, peer_id
            )
        except PeerRefused:
            here = fragment.ledger.state.digest
            digest, at = record.catch_up_refused
            if digest == here and at < began:
                return False
            record.catch_up_refused = here, clock()  # it may work the next time
            raise

    async def _download_state(self, fragment: FragmentAverager, peer_id: str) -> bool:
        """Download a peer's state if its history is preferred to this one."""
        before = fragment.ledger.state.digest
        downloading = self._catch_up_state(fragment).downloading
        is_known = self._is_known(fragment, peer_id)
        if is_known not in downloading and (is_known or not self._is_occupied(fragment)):
            downloading.add(is_known)
            try:
                await self._synchronizer.download(fragment.applier, source=peer_id)
            finally:
                downloading.discard(is_known)
        return fragment.ledger.state.digest != before

    def _is_occupied(self, fragment: FragmentAverager) -> bool:
        """Whether the fragment needs a known peer's state, or is getting one. Strangers then have to wait."""
        return fragment.applier.is_damaged or self._synchronizer.backlog.is_long(fragment.index)
