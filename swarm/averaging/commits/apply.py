"""Applies a commit: checks it, fetches the results by their hashes, and takes the outer step.

Where there are two commits of one version, it moves to the one that every peer prefers. All peers apply the same bytes
in the same way, so equal versions have equal digests (I1).
"""

import asyncio
import logging
import statistics
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

import torch

from swarm.averaging.commits import fork_choice
from swarm.averaging.commits.amendments import amended_state
from swarm.averaging.commits.attendance import Attendance
from swarm.averaging.commits.history import CommitHistory, Reconciliation
from swarm.averaging.commits.known_peers import KnownPeers
from swarm.averaging.commits.messages import Commit
from swarm.averaging.commits.model_rank import ModelRank
from swarm.averaging.commits.own_share import OwnShare
from swarm.averaging.commits.result_fetcher import OversizedResult, ResultFetcher, check_sizes
from swarm.averaging.commits.result_log import ResultLog
from swarm.averaging.commits.stale_work import DriftAge
from swarm.averaging.commits.voters import CandidateCommit, Voters
from swarm.averaging.context import DiskUnusable, RoundContext
from swarm.averaging.decisions import finality
from swarm.averaging.state import agreement, outer_step, result_size, vectors
from swarm.averaging.state.contribution import KeptShares
from swarm.averaging.state.control import NO_CHANGES
from swarm.averaging.state.global_state import GlobalState, Manifest, outranks
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.state.roster import Roster
from swarm.averaging.state.state_store import DamageCheck
from swarm.averaging.state.vectors import Vector
from swarm.config import RunConfig
from swarm.errors import BadMessage, PeerRefused
from swarm.events import Round, Warning
from swarm.host.blobs import Blob
from swarm.network.wire.background_tasks import shield

CLAIM_LIMIT = 16
"""One contribution may claim at most this many times the run's tokens per round."""
FEWEST_ADAPTIVE_ROUNDS = 8
"""In an adaptive run, a commit may claim this part of the whole run, since a slow connection makes rounds longer."""
SLOW_VALUES_PER_S = 2e6

log = logging.getLogger(__name__)


def max_claimed_tokens(run: RunConfig) -> int:
    usual = CLAIM_LIMIT * run.averaging.tokens_per_round
    return max(usual, run.train.total_tokens // FEWEST_ADAPTIVE_ROUNDS) if run.averaging.pace.follows_peers else usual


class CommitApplier:
    """Applies the commits of one fragment.

    `on_applied` gets each applied commit and its base. `model_rank` ranks the histories of a large fragment."""

    def __init__(
        self,
        context: RoundContext,
        *,
        fragment: int,
        layout: FragmentLayout,
        ledger: Ledger,
        history: CommitHistory | None = None,
        start_is_valid: bool = True,
        is_large: bool = False,
        model_rank: ModelRank | None = None,
        on_applied: Callable[[Commit, GlobalState], None] = lambda commit, base: None,
    ) -> None:
        self.fragment = fragment
        self.layout = layout
        self.ledger = ledger
        if history is None:
            history = CommitHistory()
            history.saw(ledger.state.version, ledger.state.digest)
        self.history = history
        self.start_is_valid = start_is_valid
        """False if this machine's initial weights are not the run's, so that it must download the state first."""
        self.is_large = is_large
        """Whether the fragment's bytes take long on any home line."""
        self.is_damaged = False
        """The state is not what its commits make. It is not served, and a download replaces it."""
        self._damage = DamageCheck()
        self._damage.record(ledger.state)
        self.attendance = Attendance()
        self.roster_before: Roster | None = None
        """The roster under which the last applied commit was made."""
        self.max_claimed_tokens = max_claimed_tokens(context.run)
        self.voters = Voters(context, fragment, is_new_run=ledger.state.version == 0)
        self.known = KnownPeers(context, ledger, history, self.voters)
        result_log = ResultLog(context.spool, fragment, ledger.state.num_bytes, context.precautions)
        self.results = ResultFetcher(context, layout, result_log, self.attendance)
        self.context = context
        self._on_applied = on_applied
        self.last_apply_s = 0.0
        """The time from the arrival of the newest commit until it was applied."""
        self._worse = ""
        """The hash of a commit that has as many tokens as the newest one and leads to a higher digest. It is not tried
        again."""
        self._refused: tuple[str, float] = "", 0.0
        """The hash of a commit whose results no peer had, and when that was."""
        self._amended = NO_CHANGES, context.run
        self._own_share = OwnShare(context.run, fragment=fragment, bus=context.bus)
        self._model_rank = model_rank
        self._drift_age = DriftAge(ledger)
        self._lock = asyncio.Lock()

    @property
    def run(self) -> RunConfig:
        """The run with the schedule that holds for the next round (`Changes.applied_to`)."""
        return self.run_at(self.ledger.state)

    @property
    def slowest_compute_s(self) -> float:
        """How long a busy computer may take for the arithmetic of a round, unless the fragment is small."""
        return self.layout.numel / SLOW_VALUES_PER_S if self.layout.numel > vectors.SMALL_VALUES else 0.0

    def run_at(self, state: GlobalState) -> RunConfig:
        changes, run = self._amended
        if changes != state.control.changes:
            run = state.control.changes.applied_to(self.context.run)
            self._amended = state.control.changes, run
        return run

    def is_final(self) -> bool:
        """Return whether this peer's state is the fragment's last one, as far as it can act on the owner's
        amendments."""
        state = self.ledger.state
        return finality.is_final(self.context.run, state, self.context.amendments.next_for(state))

    def discard_surplus(self, *, resets_optimizer: bool = False) -> None:
        """Discard what no commit will take, such as what was trained on the final version."""
        if resets_optimizer:
            self.ledger.discard_drift()
        else:
            self.ledger.discard_stale_work()
        self._drift_age.reset()
        self.context.schedule_at_boundary(self.ledger.write_pending_updates)

    def mark_damaged(self, symptom: str) -> None:
        if not self.is_damaged:
            self.is_damaged = True
            self.context.emit(
                Warning(
                    f"this peer's weights of fragment {self.fragment} {symptom}. They are downloaded again if another"
                    " peer has them. If this happens again, test this computer's memory and disk"
                )
            )

    def has_majority(self, commit: Commit, backers: Collection[str] = ()) -> bool:
        """Return whether enough recent contributors support a commit that leads on from this peer's version: its
        signers and `backers`."""
        return self.voters.accept(self.ledger.state, {*commit.signers, *backers})

    async def try_apply(
        self,
        commit: Commit,
        *,
        began_at: float | None = None,
        source: str = "",
        backers: Collection[str] = (),
        makes: str | None = None,
    ) -> bool:
        """Apply a commit that follows this peer's version with a majority, or that is better than the newest one.

        After an error nothing has changed, and a later status leads to the next attempt.

        Args:
            commit: The opener's signed commit.
            began_at: When this peer opened the round, if it did.
            source: The peer that has sent the commit, and so has its results.
            backers: Peers that have signed a later version of the same history, or stand at one.
            makes: The digest that this history names for the commit's version.

        Returns:
            Whether the commit is part of this peer's history now.

        Raises:
            BadMessage: The commit is malformed.
            NetworkError: No peer gives the bytes of its results.
        """
        # shielded: a round may be cancelled, but not between changing the ledger and adding the commit to the history
        return await shield(self.context.spawn(self._apply(commit, began_at, source, backers, makes)))

    async def _apply(
        self, commit: Commit, began_at: float | None, source: str, backers: Collection[str], makes: str | None
    ) -> bool:
        """Check a commit, fetch its results, take the outer step, and end the round, as in round/protocol.py."""
        clock = asyncio.get_running_loop().time
        asked_at = clock()
        if began_at is None:
            began_at = asked_at - (self.attendance.seconds_in(commit.proposal.id) or 0.0)
        commit.check(self.layout.num_blocks, max_claim=self.max_claimed_tokens)
        async with self._lock:
            if self._refused[0] == commit.hash and self._refused[1] >= asked_at:
                raise PeerRefused("nobody had its results a moment ago")  # else each task that waits asks again
            mine = self.history.commit(commit.proposal.version)
            if mine is not None and mine.hash == commit.hash:
                return True
            base = self._choose_base(commit, backers)
            if base is None:
                return False
            replaces = base is not self.ledger.state

            # Compute the new state beside the present one, since it may still be refused.
            encoded, earlier = await self._fetch(base, commit, source)
            async with self.context.applying:
                wants_shift = self.ledger.has_drift and not replaces
                shift = self.context.states.shifts.allocate(self.layout.numel) if wants_shift else None
                state = await self._make_state(base, commit, encoded, earlier, shift)
                if makes is not None and state.digest != makes:
                    raise BadMessage("a commit that does not belong to the history that it came with")
                if replaces and not self._prefers(base, CandidateCommit(commit.signers, state.tokens, state.digest)):
                    self._worse = commit.hash
                    return False

                # Move to it.
                results = {result.hash: data for result, data in zip(commit.results, encoded, strict=True)}
                await self.results.log.keep_for_absent_peers(commit, results)
                if state.num_replayed_steps:
                    with self.context.using_disk():  # the record of who left last counts this round as saved
                        await self.results.log.store_commit(commit, state.digest)
                kept = await self._install(commit, state, shift, replaces=replaces)
            if replaces:
                self.voters.on_history_switched()
            self.history.add(commit, state.digest)
            self.roster_before = base.control.roster
        self.last_apply_s = clock() - asked_at
        self._on_applied(commit, base)  # `Averager._end_round`, unless this is a spare copy

        # Report it.
        seconds = clock() - began_at
        claimed = commit.contributions
        supported = commit.supported_tokens
        flagged = state.control.agreement.flagged
        recent = {entry.peer_id for entry in state.contributor_history}
        self.context.work_report.report_contributors(self.fragment, flagged, claimed, supported, recent)
        speed = supported.get(self.context.keypair.peer_id, 0) / statistics.median(supported.values())
        self._emit_round(commit, seconds, counted=self._own_share.record(kept, speed=speed))
        return True

    async def recompute(self, base: GlobalState, commit: Commit, source: str) -> GlobalState:
        """Return the state that a commit of another history makes, without moving to it. Raises NetworkError."""
        self._check_proposal(commit, base)
        encoded, earlier = await self._fetch(base, commit, source)
        async with self.context.applying:
            return await self._make_state(base, commit, encoded, earlier)

    def _choose_base(self, commit: Commit, backers: Collection[str]) -> GlobalState | None:
        """Return the state to which the commit is applied: the newest, or the one before if it may replace the newest
        commit. None if it is not applied. Raises BadMessage."""
        base = self.ledger.state
        previous = self.ledger.previous
        proposal = commit.proposal
        run = self.context.run
        if previous is not None and proposal.version == base.version and proposal.base == previous.digest:
            if commit.hash == self._worse or not self._may_replace(commit, previous):
                return None
            base = previous
        elif proposal.version != base.version + 1 or proposal.base != base.digest:
            return None
        elif not self.has_majority(commit, backers):
            log.info("fragment %d: version %d has no majority of its contributors", self.fragment, proposal.version)
            return None
        if finality.is_final(run, base, proposal.amendment):
            return None
        self._check_proposal(commit, base)
        return base

    def _check_proposal(self, commit: Commit, base: GlobalState) -> None:
        proposal = commit.proposal
        if not proposal.has_right_bits(self.run_at(base), base.tokens):
            raise BadMessage("a commit of a round with other bits a value")
        if not proposal.has_right_seating(base):
            raise BadMessage("a commit of a round with another roster")
        self.context.amendments.check_proposal(proposal, base)

    async def _fetch(self, base: GlobalState, commit: Commit, source: str) -> tuple[list[Blob], GlobalState | None]:
        """Return the commit's results, and the state to which it rolls back, if any."""
        try:
            earlier = await self.context.amendments.rollback_target(commit.proposal, base, source)
            return await self.results.gather(commit, source), earlier
        except PeerRefused:
            self._refused = commit.hash, asyncio.get_running_loop().time()
            raise

    async def _make_state(
        self,
        base: GlobalState,
        commit: Commit,
        encoded: list[Blob],
        earlier: GlobalState | None,
        shift: torch.Tensor | None = None,
    ) -> GlobalState:
        """Take the outer step, and write the move of the merge base to `shift`. The ledger does not change yet."""

        def make() -> GlobalState:
            new = self._step(base, commit, average, earlier)
            if shift is not None:
                outer_step.hash_with_shift(self.ledger.merge_base(base), self.ledger.merge_base(new), new, out=shift)
            self._damage.record(new)  # this needs the digest, which is thus computed here in a worker thread
            return new

        try:
            with self.context.using_disk():
                average = await self.results.average(commit.proposal, encoded)
                state = await asyncio.to_thread(make)
        except DiskUnusable:
            await self._check_integrity(base)
            raise
        except OversizedResult as error:  # its reducers have signed it
            for peer_id in sorted(error.reducers - {self.context.keypair.peer_id}):
                self.context.reputation.failed(peer_id, "results of rounds", is_certain=True)
            raise
        await self._check_integrity(base)
        if commit.signers == {self.context.keypair.peer_id}:
            self.is_damaged = False  # nobody else has this version, so it is the only one that there is
        return state

    async def _check_integrity(self, state: GlobalState) -> None:
        if symptom := await self.context.compute(partial(self._damage.symptom, state), num_values=self.layout.numel):
            self.mark_damaged(symptom)

    def _may_replace(self, other: Commit, base: GlobalState) -> bool:
        """Return whether the `other` commit that follows `base` may be better than this peer's newest one. As in
        fork_choice.py, votes undo neither a rollback nor the end of the run."""
        state = self.ledger.state
        run = self.run_at(base)
        tokens = base.tokens + sum(outer_step.progress_of_commit(run, other.counted_tokens(run, base)).values())
        changes = other.proposal.amendment.changes if other.proposal.amendment else base.control.changes
        total = finality.total_tokens(self.context.run, self.context.amendments.newest_changes([state]))
        if (changes.rollback_number, tokens >= total) < (state.control.changes.rollback_number, state.tokens >= total):
            return False
        return self._prefers(base, CandidateCommit(other.signers, tokens, ""))

    def _prefers(self, base: GlobalState, other: CandidateCommit) -> bool:
        state = self.ledger.state
        mine = self.history.commit(state.version)
        assert mine is not None
        return self.voters.prefers(base, CandidateCommit(mine.signers, state.tokens, state.digest), other)

    async def _install(
        self, commit: Commit, state: GlobalState, shift: torch.Tensor | None, *, replaces: bool
    ) -> KeptShares:
        """Move the ledger to the `state` that a commit has made. Returns the shares of this peer's contribution in
        it."""
        me = self.context.keypair.peer_id
        run = self.run_at(state)
        kept = commit.kept_of(me) if me in commit.contributions else ()
        taken = self._own_share.leaving_drift(kept) if kept else ()
        abandoned: KeptShares = ()
        if self.ledger.has_drift:  # taking off what was sent would leave its quantization error
            abandoned = tuple(part for part in kept if part not in taken)
            taken = kept

        # A lone peer has no rival, so only a small fragment is worth a second copy for one that may appear.
        is_unrivaled = commit.signers == {me} and self.context.is_alone()
        may_be_replaced = not is_unrivaled or self.layout.numel <= vectors.SMALL_VALUES

        def move() -> int:
            if replaces:
                self.ledger.undo_commit()
            self.ledger.apply(
                state, commit.proposal.id, included=bool(kept), kept=taken, shift=shift, may_be_replaced=may_be_replaced
            )
            if abandoned:
                self.ledger.discard_parts(abandoned)
            return self._drift_age.discard_if_stale(run, took_part=me in commit.signers, replaces=replaces)

        await self._change(move)
        return kept

    def _step(
        self, state: GlobalState, commit: Commit, average: Vector, earlier: GlobalState | None = None
    ) -> GlobalState:
        run = self.run_at(state)
        peaks = result_size.block_peaks(average)
        check_sizes(run, state, commit, peaks)
        tokens = commit.counted_tokens(run, state)
        new = outer_step.advance(run, state, tokens, average, self.layout, peaks=peaks, store=self.context.states)
        if (roster := commit.roster_after(run, state.control.roster)) is not new.control.roster:
            new = replace(new, control=new.control.model_copy(update={"roster": roster}))
        if commit.cosines or state.control.agreement.averages:
            credited = outer_step.progress_of_commit(run, tokens)
            followed = agreement.after_commit(
                state.control.agreement, commit.cosines, commit.supported_tokens, credited, new.contributor_history
            )
            new = replace(new, control=new.control.model_copy(update={"agreement": followed}))
        if commit.proposal.amendment is not None:
            new = amended_state(new, commit.proposal.amendment, base=state, earlier=earlier)
        return new

    async def _change(self, change: Callable[[], int]) -> None:
        """Update the ledger now, and the working weights at the next boundary. A peer with long microbatches that
        waited for the boundary would miss the next rounds. `change` returns the stale tokens that it has discarded."""

        def at_once() -> int:
            with self.ledger.lock:  # no contribution may be taken before stale work is discarded
                return change()

        if self.ledger.moves_weights_at_once:
            discarded = await self.context.at_boundary(at_once)
        else:
            discarded = await self.context.compute(at_once, num_values=self.layout.numel)
            self.context.schedule_at_boundary(self.ledger.write_pending_updates)
        if warning := self.context.discards.warning(discarded, asyncio.get_running_loop().time()):
            self.context.emit(warning)

    async def adopt(
        self, state: GlobalState, reconciliation: Reconciliation | None = None, *, chosen_over: str | None = None
    ) -> bool:
        """Move to a downloaded state, which was checked against its digest (see `Ledger.adopt`). `reconciliation` says
        what became of this peer's contributions in that history. False: there are newer ones by now, so it must be made
        again. `chosen_over` is the digest of a state of this peer to which that history was already preferred."""
        async with self._lock:
            is_decided = not self.start_is_valid or self.is_damaged or chosen_over == self.ledger.state.digest
            if is_decided or self._is_better(state, reconciliation):
                if reconciliation is not None and not reconciliation.known >= self.ledger.recent().keys():
                    return False
                self.start_is_valid = True
                reconciliation = reconciliation or Reconciliation()
                is_continuation = reconciliation.common == self.ledger.state.version
                await self._change(partial(self._move_to, state, reconciliation))
                self.is_damaged = False
                self.history.switch_history(reconciliation, state.version, state.digest)
                if not is_continuation:  # or rounds would proceed without this peer, and it would fall behind again
                    self.voters.on_history_switched()
        return True

    def _move_to(self, state: GlobalState, found: Reconciliation) -> int:
        """Returns the stale tokens that were discarded."""
        self._damage.record(state)
        is_stale = self.is_damaged or self.is_work_stale_in(state, found)  # a drift is relative to the damaged weights
        self._drift_age.on_adopted(self.run_at(state), self.history, state, found)
        self.ledger.adopt(state, absorbed=found.absorbed, lost=found.lost, kept=found.kept)
        if not is_stale:
            return 0
        self._drift_age.reset()
        return self.ledger.discard_stale_work()

    def is_work_stale_in(self, state: GlobalState, found: Reconciliation) -> bool:
        """Return whether this peer discards what that downloaded state lacks of its work, instead of offering it
        again."""
        return self._drift_age.is_stale_in(self.run_at(state), self.history, state, found)

    def prefers_history(self, other: Manifest, found: Reconciliation) -> bool:
        """Return whether this peer leaves its history for the one that leads to `other`. `found`: how they are
        related."""
        view = self.voters.view_of(self.history, self.ledger.state, other, found)
        if self.is_large and self._model_rank is not None:
            view = replace(view, is_model_outranked=self._model_rank.is_outranked(view))
        decision = fork_choice.choose(view)
        log.info(
            "fragment %d: %s version %d (%s), by %s",
            self.fragment,
            "prefers" if decision.switches else "refuses",
            other.version,
            other.digest[:6],
            decision.reason,
        )
        return decision.switches

    def _is_better(self, state: GlobalState, reconciliation: Reconciliation | None) -> bool:
        if reconciliation is None:  # this peer's own copy, or a fragment that was lost
            own = self.ledger.state
            is_rolled_back = state.control.changes.rollback_number < own.control.changes.rollback_number
            return not is_rolled_back and outranks(state.tokens, state.digest, own)
        return self.prefers_history(Manifest.of(state), reconciliation)

    def _emit_round(self, commit: Commit, seconds: float, *, counted: float | None) -> None:
        sent, received = self.context.bytes_since_last_round()
        self.context.emit(
            Round(
                fragment=self.fragment,
                version=commit.proposal.version,
                digest=self.ledger.state.digest,
                contributors=len(commit.contributions),
                tokens=commit.tokens,
                bytes_sent=sent,
                bytes_received=received,
                seconds=round(seconds, 3),
                counted=counted,
            )
        )
