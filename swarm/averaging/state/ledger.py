"""The ledger of one fragment at one peer: its drift, its contributions, and what commits have absorbed (I2).

With G the method's merge base, which is usually the global weights, w the working weights, s the working weights when
the peer contributed and d = G - s:

    contribute    send d, and remember (the part d' of it that the bytes stand for, tokens) under the proposal's id
    commit        w += (G' - G) + (d' if this peer is among the contributors, else 0)

So what a commit did not absorb stays in w - G, the drift, and nothing has to be restored. That includes the
quantization error. A commit can be replaced by a better one of the same version: then it is undone first, by the same
lines read backwards. `sync` runs offer the mean gradient since the last commit instead, and their working weights are
the global ones.

The ledger of a `local` run changes as soon as a commit can be applied. Its working weights change when the training
thread pauses for `write_pending_updates` (drift.py). Any thread may call any method.
"""

import functools
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Concatenate

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.contribution import (
    Contribution,
    EstimatedContribution,
    KeptShares,
    OfferedContribution,
    OpenContribution,
    SentContribution,
    UnfinishedWork,
    all_sent,
    open_contributions,
)
from swarm.averaging.state.drift import Drift, GradientAccumulator, NoDrift
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.codec.quantise import BLOCK_VALUES
from swarm.errors import PeerRefused
from swarm.host.hardware.retention import FULL_RETENTION, Retention

MIN_OPEN_CONTRIBUTIONS = 8
"""At least this many contributions to failed proposals of one version are kept. There are more where fragments are
small"""
MAX_UNSETTLED = 1024
"""The most contributions of which at least the tokens are remembered"""


@dataclass(frozen=True)
class _Applied:
    """What it takes to undo the newest commit."""

    proposal_id: str
    before: GlobalState
    contribution: Contribution | None


def _alone[T, **P](method: Callable[Concatenate[Ledger, P], T]) -> Callable[Concatenate[Ledger, P], T]:
    """Hold the ledger's lock while `method` runs."""

    @functools.wraps(method)
    def locked(ledger: Ledger, /, *args: P.args, **options: P.kwargs) -> T:
        with ledger.lock:
            return method(ledger, *args, **options)

    return locked


class Ledger:
    """Records which of this peer's contributions to a fragment are in commits.

    The working weights of `work` begin as those of `state`. `merge_base`: see `Method.merge_base`."""

    def __init__(
        self,
        state: GlobalState,
        work: Drift | GradientAccumulator | NoDrift,
        keep: Retention = FULL_RETENTION,
        merge_base: Callable[[GlobalState], Vector] = lambda state: state.weights,
    ) -> None:
        self.state = state
        self.has_drift = isinstance(work, Drift)
        self.pending_tokens = 0
        """The tokens that were trained here, and are in no commit yet"""
        self.num_discards = 0
        """The number of calls of `discard_drift`. The inner optimizer starts again after each"""
        self.moves_weights_at_once = isinstance(work, GradientAccumulator)
        """Whether the working weights change together with the ledger. The next step of a `sync` run begins with its
        newest version"""
        self.contributes_at_boundary = self.moves_weights_at_once or (
            isinstance(work, Drift) and work.needs_training_thread
        )
        self.weights_lock = threading.RLock()
        """This lock is held while working weights are written, so that no contribution has half of an inner step. AdamW
        of a large fragment takes seconds on a CPU: only `contribute` and `write_pending_updates` wait for it"""
        self.lock = threading.RLock()
        """Each method holds this lock. A caller holds it to make several changes at once"""
        self._tokens_lock = threading.Lock()
        """This lock is separate from the ledger's lock, so that an inner step does not wait for its arithmetic"""
        self._work = work
        self.merge_base = merge_base
        if (base := merge_base(state)) is not state.weights:
            work.move(state.weights, base)
        self._retention = keep
        self._contributions: dict[str, Contribution] = {}
        self._applied: _Applied | None = None
        kept = keep.max_own_contributions(state.weights.numel())
        self._max_open = max(MIN_OPEN_CONTRIBUTIONS, kept)
        self._absorbed: deque[SentContribution] = deque(maxlen=kept)
        """The contributions in commits of this history"""
        self._passed_over: deque[SentContribution] = deque(maxlen=kept)
        """The contributions to proposals that failed in this history. Others may have committed them after this peer
        was cut off from them"""
        self._unsettled: dict[str, OpenContribution] = {}
        """All that was sent and is in no commit of this history, even if its values were dropped. A peer that has
        missed a commit may join a hundred failing rounds before it hears of it"""

    @property
    def previous(self) -> GlobalState | None:
        return self._applied.before if self._applied else None

    def trained(self, tokens: int, gradients: Mapping[str, torch.Tensor] | None = None) -> None:
        """Count an inner step. A `sync` run gives the `gradients` of the mean loss over `tokens`."""
        if not isinstance(self._work, GradientAccumulator):
            self._count(tokens)
            return
        assert gradients is not None, "a sync run averages gradients"
        with self.lock:
            self._work.add(gradients, tokens)
            self._count(tokens)

    def _count(self, tokens: int) -> None:
        with self._tokens_lock:
            self.pending_tokens += tokens

    def write_pending_updates(self) -> None:
        """Write to the working weights what commits have changed. Call it between two microbatches."""
        if isinstance(self._work, Drift):
            with self.weights_lock:
                self._work.write_pending_updates(self.lock)

    def contribute(
        self, proposal_id: str, version: int, *, max_tokens: int = 2**40, check: Callable[[], None] = lambda: None
    ) -> OfferedContribution:
        """Offer what is pending. It stays pending until a commit absorbs it. One contribution claims at most
        `max_tokens`; the next one claims the rest. `check` is called while the ledger is locked, and may raise.

        The values of a large fragment are read when they are needed, and may include later steps. That loses and
        doubles nothing, since a commit absorbs only what was sent.
        """

        def check_is_offered() -> None:
            check()
            if proposal_id not in self._contributions:
                raise PeerRefused("that contribution was discarded")

        with ExitStack() as stack:
            with self.weights_lock:  # the next inner step waits for this, so nothing but the copy is done here
                stack.enter_context(self.lock)
                check()
                tokens = min(self.pending_tokens, max_tokens)
                copy = self._copy_if_small()
            state = self.state
            values = self._pending_values(self._work, copy, check_is_offered)
            contribution = OfferedContribution(
                proposal_id, version, tokens, state.digest, state.tokens, values, state.contributor_history
            )
            self._contributions[proposal_id] = contribution
            return contribution

    def _copy_if_small(self) -> torch.Tensor | None:
        numel = self.state.weights.numel()
        return self._work.read(0, numel) if isinstance(self._work, Drift) and numel <= vectors.SMALL_VALUES else None

    def _pending_values(
        self, work: Drift | GradientAccumulator | NoDrift, copy: torch.Tensor | None, check: Callable[[], None]
    ) -> Vector:
        """The drift from the present state, in the place of a `copy` of the working weights. Without one it is lazy,
        and each read is followed by `check`, which raises if it is no longer valid."""
        if isinstance(work, GradientAccumulator):
            return work.mean()
        assert isinstance(work, Drift)
        base = self.merge_base(self.state)

        def subtract(working: torch.Tensor, start: int) -> torch.Tensor:
            for low, high in vectors.windows(start + len(working), start):
                window = working[low - start : high - start]
                torch.sub(base[low:high], window, out=window)
            return working

        def read(start: int, end: int) -> torch.Tensor:
            with self.weights_lock:
                working = work.read(start, end, self.lock)
            with self.lock:
                check()
            return subtract(working, start)

        if copy is not None:
            return subtract(copy, 0)
        return LazyVector(base.numel(), read, windows_at_once=vectors.ANY_WINDOWS)

    @_alone
    def mark_sent(self, proposal_id: str, decode_sent: Callable[[], Vector]) -> None:
        """Record that a contribution has been sent. From now on a commit may absorb the contribution. Does nothing
        where it was dropped with its version."""
        offered = self._contributions.get(proposal_id)
        if not isinstance(offered, OfferedContribution):
            return
        self._contributions[proposal_id] = SentContribution(proposal_id, offered.version, offered.tokens, decode_sent)
        self._remember(offered)
        applied = self._applied.contribution if self._applied is not None else None
        open_still = [one for one in all_sent(self._contributions.values()) if one is not applied]
        for old in open_still[: -self._max_open]:  # rounds may fail for hours
            del self._contributions[old.proposal_id]

    def _remember(self, contribution: Contribution) -> None:
        self._unsettled[contribution.proposal_id] = contribution.record()
        if len(self._unsettled) > MAX_UNSETTLED:
            del self._unsettled[next(iter(self._unsettled))]

    def _recall(self, proposal_id: str) -> None:
        """If the values of this contribution were dropped, estimate them from the most similar one that is kept."""
        lost = self._unsettled.get(proposal_id)
        if lost is None or proposal_id in {*self._contributions, *(old.proposal_id for old in self._passed_over)}:
            return
        similar = min(
            [*all_sent(self._contributions.values()), *self._passed_over, *self._absorbed],
            default=None,
            key=lambda other: (abs(other.version - lost.version), abs(other.tokens - lost.tokens)),
        )

        def estimate() -> Vector:
            if similar is None:
                return vectors.zeros(self.state.weights.numel())
            return vectors.scaled(similar.all_values(), lost.tokens / max(1, similar.tokens))

        self._contributions[proposal_id] = EstimatedContribution(*lost, estimate)

    @_alone
    def withdraw(self, proposal_id: str) -> None:
        """Forget a contribution that was not sent in full, and so cannot be committed."""
        self._contributions.pop(proposal_id, None)
        self._unsettled.pop(proposal_id, None)

    @_alone
    def apply(
        self,
        state: GlobalState,
        proposal_id: str,
        *,
        included: bool,
        kept: KeptShares = (),
        shift: torch.Tensor | None = None,
        may_be_replaced: bool = True,
    ) -> None:
        """Move on to `state`, which the commit of `proposal_id` made. `included` says that it has this peer's
        contribution, and `kept` how much of it: the rest stays in the drift. `shift`: see `Drift.move`. The state
        before it is kept only if the commit `may_be_replaced` by a better one."""
        keeps_previous = self._retention.keeps_previous and may_be_replaced
        contribution = self._contribution_to(proposal_id) if included else None
        if contribution is not None and kept != contribution.kept:
            contribution = self._contributions[proposal_id] = replace(contribution, kept=kept)
        applied = _Applied(proposal_id, self.state, contribution)
        self._work.move(self.merge_base(self.state), self.merge_base(state), shift)
        if contribution is not None:
            self._absorb(contribution)
            self._absorbed.extend(all_sent([contribution]))
        self.state, self._applied = state, applied if keeps_previous else None
        # a proposal of this version may still replace the applied commit; older ones can only be in another history
        oldest = state.version if keeps_previous else state.version + 1
        absorbed = {old.proposal_id for old in self._absorbed}
        for key, other in list(self._contributions.items()):
            if other.version < oldest:
                del self._contributions[key]
                if key not in absorbed:
                    self._passed_over.extend(all_sent([other]))
        self._discard_after_rollback(applied.before)

    def _discard_after_rollback(self, before: GlobalState) -> None:
        if self.state.control.changes.rollback_number > before.control.changes.rollback_number:
            self.discard_drift()

    @_alone
    def discard_drift(self) -> None:
        """Give up all that is in no commit, and the inner optimizer's state with it: they may have diverged."""
        self.discard_stale_work()
        self.num_discards += 1

    @_alone
    def discard_stale_work(self) -> int:
        """Give up all that is in no commit, and continue from the global weights. Returns its tokens."""
        tokens = self.pending_tokens
        self._work.discard(self.merge_base(self.state))
        self._count(-tokens)
        self._unsettled.clear()
        self._contributions.clear()
        self._absorbed.clear()
        self._passed_over.clear()
        if self._applied is not None:
            self._applied = replace(self._applied, contribution=None)
        return tokens

    @_alone
    def discard_parts(self, parts: KeptShares) -> None:
        """Give up the drift in these blocks."""
        assert isinstance(self._work, Drift)
        base = self.merge_base(self.state)
        for part in parts:
            self._work.discard_range(base, part.start * BLOCK_VALUES, part.end * BLOCK_VALUES)

    def _contribution_to(self, proposal_id: str) -> Contribution | None:
        """The contribution to a proposal. It may have been passed over: a peer can come back to a history that it
        left."""
        for old in [old for old in self._passed_over if old.proposal_id == proposal_id]:
            self._passed_over.remove(old)
            self._contributions[proposal_id] = old
        self._recall(proposal_id)
        return self._contributions.get(proposal_id)

    def _absorb(self, contribution: Contribution) -> None:
        self._work.absorb(contribution.absorbed_values(), contribution.tokens)
        self._count(-contribution.tokens)
        self._unsettled.pop(contribution.proposal_id, None)

    def _release(self, contribution: Contribution) -> None:
        self._work.release(contribution.absorbed_values(), contribution.tokens)
        self._count(contribution.tokens)
        self._remember(contribution)

    @_alone
    def undo_commit(self) -> None:
        """Undo the newest commit, because a better one of the same version has arrived."""
        applied = self._applied
        assert applied is not None, "only the newest commit can be undone"
        if applied.contribution is not None:
            self._release(applied.contribution)
            if self._absorbed and self._absorbed[-1].proposal_id == applied.proposal_id:
                self._absorbed.pop()
        self._work.move(self.merge_base(self.state), self.merge_base(applied.before))
        self.state = applied.before
        self._applied = None

    @_alone
    def adopt(
        self,
        state: GlobalState,
        *,
        absorbed: Sequence[str],
        lost: Sequence[str] = (),
        kept: Mapping[str, KeptShares] | None = None,
    ) -> None:
        """Move to a downloaded state, and keep the drift. `absorbed` and `lost` name proposals to which this peer has
        contributed: `absorbed` are in the history of that state and not in this one; `lost` are in this one and not in
        that one, since the swarm was partitioned and the other side has trained more. What is lost goes back into the
        drift, unless the caller discards it as stale. `kept`: as in `apply`, by proposal."""
        kept = kept or {}
        if self._applied is not None and self._applied.proposal_id in lost:
            self.undo_commit()
        already = self._applied.contribution if self._applied else None
        self._work.move(self.merge_base(self.state), self.merge_base(state))
        again = [old for old in self._absorbed if old.proposal_id in lost]
        for old in again:  # first, since a sum of gradients is cleared whenever no tokens are pending
            self._release(old)
        newly = []
        for proposal_id in absorbed:
            self._recall(proposal_id)
            is_new = self._contributions.get(proposal_id) is not already
            if is_new and (contribution := self._contributions.get(proposal_id)) is not None:
                contribution = replace(contribution, kept=kept.get(proposal_id, ()))
                self._absorb(contribution)
                newly += all_sent([contribution])
        for old in self._passed_over:
            if old.proposal_id in absorbed:
                newly.append(replace(old, kept=kept.get(old.proposal_id, ())))
                self._absorb(newly[-1])
        # the swarm may still continue in a third history, or in the one that this peer leaves
        settled = [*(old for old in self._absorbed if old not in again), *newly]
        names = {old.proposal_id for old in settled}
        open_still = [*again, *all_sent(self._contributions.values())]
        passed_over = {c.proposal_id: c for c in [*self._passed_over, *open_still] if c.proposal_id not in names}
        self._contributions.clear()
        self._absorbed.clear()
        self._passed_over.clear()
        self._absorbed.extend(settled)
        self._passed_over.extend(passed_over.values())
        before = self.state
        self.state = state
        self._applied = None
        self._discard_after_rollback(before)

    def snapshot(self) -> tuple[GlobalState, UnfinishedWork]:
        """The state of a `local` run and what is pending there, for `resume` in another process. The drift is lazy,
        and can be read until the working weights are next written, even if commits arrive meanwhile."""
        assert isinstance(self._work, Drift)
        with self.weights_lock, self.lock:
            drift = self._pending_values(self._work.snapshot(), None, lambda: None)
            offered = [one for one in self._contributions.values() if isinstance(one, OfferedContribution)]
            unsettled = [*self._unsettled.values(), *(one.record() for one in offered)]
            still_open = open_contributions(unsettled, self._absorbed, self.pending_tokens)
            return self.state, UnfinishedWork(self.state.digest, self.pending_tokens, drift, still_open)

    def unfinished(self) -> UnfinishedWork:
        """What is pending in a `local` run, with a copy of the drift if that is small."""
        with self.weights_lock:
            _, work = self.snapshot()
            return replace(work, drift=work.drift[:]) if work.drift.numel() <= vectors.SMALL_VALUES else work

    def resume(self, work: UnfinishedWork) -> None:
        """Continue with the `unfinished` work of an earlier process, before anything else is done with this ledger."""
        assert work.base == self.state.digest and not self.pending_tokens
        self._work.release(work.drift, work.tokens)
        self._count(work.tokens)
        self._contributions = {contribution.proposal_id: contribution for contribution in work.contributions()}
        self._unsettled = {one.proposal_id: one for one in work.open_contributions}
        self.write_pending_updates()

    @_alone
    def recent(self) -> dict[str, int]:
        """The newest commits with a contribution of this peer: id of the proposal -> version."""
        recent = {old.proposal_id: old.version for old in self._absorbed}
        if self._applied is not None and self._applied.contribution is not None:
            recent[self._applied.proposal_id] = self.state.version
        return recent

    @_alone
    def outstanding(self) -> dict[str, int]:
        """Proposals with a contribution of this peer that may be in another history than its own: id -> version."""
        sent = {key: one.version for key, one in self._unsettled.items()}
        return sent | {key: one.version for key, one in self._contributions.items()}
