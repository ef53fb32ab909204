"""What the user must know when the swarm has two histories: where the one that this peer leaves is kept, or why it
stays in the shorter one."""

import asyncio
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.state.credit import OTHERS
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import HomeError
from swarm.events import Warning
from swarm.host.system import shell_word
from swarm.network.wire.records import Tip

APART_S = 60.0
"""A longer history is reported once it has been refused for this long; shorter disagreements resolve themselves"""

KeepHistory = Callable[[Sequence[GlobalState], int], Path]
"""(states of all fragments held, tokens that the other history lacks) -> where they were written. Raises HomeError"""


def abandoned_tokens(left: GlobalState, new: GlobalState, found: Reconciliation) -> int:
    """A lower bound of the tokens in `left` that are not in `new`; 0 if `new` continues `left`. Without a known common
    version, the credit tables tell: a peer's credit only grows along one history."""
    if found.common == left.version:
        return 0
    missing = sum(max(0, tokens - new.credit.get(p, 0)) for p, tokens in left.credit.items() if p != OTHERS)
    is_fork = found.common is not None or any(one.proposal.version <= left.version + 1 for one in found.commits)
    return max(missing, left.tokens - new.tokens, is_fork)


class Departures:
    """Saves the model of a history that this peer leaves, and tells the user about forks. One serves all fragments.

    `keep` is None if this peer has no disk."""

    def __init__(self, context: RoundContext, holdings: Holdings, keep: KeepHistory | None) -> None:
        self._context = context
        self._holdings = holdings
        self.keep = keep
        self._lock = asyncio.Lock()
        self._kept: dict[int, tuple[int, str]] = {}
        """The version and the digest of each fragment in the copy that was written last"""
        self._refused_since: dict[int, tuple[float, float]] = {}
        """For each fragment, when a longer history was first and last refused"""
        self._has_reported_refusal = False

    async def before_leaving(self, applier: CommitApplier, new: GlobalState, found: Reconciliation) -> None:
        """Write this peer's states to disk if `new` does not continue them. Fragments change history one after the
        other, so the first one writes all of them, while they still form one model."""
        async with self._lock:
            left = applier.ledger.state
            certain = abandoned_tokens(left, new, found)
            tokens = certain or self._tokens_since_crash(applier, new, found)
            if self.keep is None or not tokens or not applier.start_is_valid or self._is_kept(applier, found):
                return
            states = sorted(
                (one.ledger.state for one in self._holdings.appliers() if one.start_is_valid),
                key=lambda state: state.fragment,
            )
            try:
                path = await asyncio.to_thread(self.keep, states, tokens)
            except HomeError as error:
                where = f"Its previous model could not be saved: {error.summary}"
            else:
                self._kept = {state.fragment: (state.version, state.digest) for state in states}
                is_whole = len(states) == self._context.run.fragments
                where = (
                    f"Its previous model is saved; to use it: swarm export FOLDER --home {shell_word(path)}"
                    if is_whole
                    else f"Its part of the previous model is saved in {path}"
                )
            cause = "the swarm was split" if certain else "the swarm may have been split"
            if applier.is_work_stale_in(new, found):
                self._context.discards.on_reported(asyncio.get_running_loop().time())
                where = f"What this side trained since the split is discarded: adding it would harm the model. {where}"
            self._context.emit(
                Warning(
                    f"{cause}, and this peer continues with the other side: fragment {left.fragment} goes from"
                    f" version {left.version} ({left.tokens} tokens) to {new.version} ({new.tokens} tokens). {where}"
                )
            )

    def _tokens_since_crash(self, applier: CommitApplier, new: GlobalState, found: Reconciliation) -> int:
        """Credit does not show a fork that began at an old checkpoint: the other history credits this peer with rounds
        that its crash has made it forget. Then few peers have made the newest commit, or its credit has grown."""
        left = applier.ledger.state
        me = self._context.keypair.peer_id
        newest = applier.history.commit(left.version)
        if found.common is not None or newest is None or not applier.ledger.recent():
            return 0
        has_forgotten = new.credit.get(me, 0) > left.credit.get(me, math.inf)
        is_minority = newest.signers == {me} or 2 * len(newest.contributions) < len(left.contributor_history)
        return newest.tokens if has_forgotten or is_minority else 0

    def _is_kept(self, applier: CommitApplier, found: Reconciliation) -> bool:
        """Whether the last copy is from after the fork, and has this fragment's state or one of the two before it."""
        version, digest = self._kept.get(applier.fragment, (0, ""))
        is_recent = version > (found.common or 0) and applier.ledger.state.version - version <= 2
        return is_recent and applier.history.includes(version, digest)

    def on_refused(self, applier: CommitApplier, tip: Tip, found: Reconciliation) -> None:
        """Warn, if that lasts, that this peer stays in its history although others have the one that leads to `tip`."""
        state = applier.ledger.state
        if self._has_reported_refusal or tip.tokens <= state.tokens or not found.commits or applier.is_final():
            return
        now = asyncio.get_running_loop().time()
        first, last = self._refused_since.get(applier.fragment, (now, now))
        first = first if now - last < APART_S else now
        self._refused_since[applier.fragment] = first, now
        if now - first >= APART_S:
            self._has_reported_refusal = True
            self._context.emit(
                Warning(
                    f"other peers train a different history of this run, with {tip.tokens} tokens against"
                    f" {applier.ledger.state.tokens} here. This peer does not follow them, because too few of them have"
                    " trained with it. If you trust them, start again with their join command; this model is then kept"
                    " on disk"
                )
            )
