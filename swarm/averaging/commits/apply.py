"""Applies a commit: checks it, fetches the results by their hashes, and takes the outer step.

A peer that is behind catches up in the same way: it asks another one for the commits since its own version. Where there
are two commits of one version, it moves to the one that every peer prefers. All peers apply the same bytes in the same
way, so equal versions have equal digests (I1).
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from swarm.averaging.commits import fork_choice
from swarm.averaging.commits.amendments import amended_state
from swarm.averaging.commits.context import Context, ignore_exception
from swarm.averaging.commits.history import COMMITS_AT_ONCE, CommitHistory, Reconciliation
from swarm.averaging.commits.messages import Commit, Part, RoundProposal
from swarm.averaging.commits.oversized import OversizedResult, check_sizes
from swarm.averaging.commits.own_share import OwnShare
from swarm.averaging.commits.result_sources import sources_of_part
from swarm.averaging.commits.stale_work import DriftAge
from swarm.averaging.commits.voters import Candidate, make_voters
from swarm.averaging.state import finality, outer_step, standing
from swarm.averaging.state.contribution import KeptShares
from swarm.averaging.state.control import NO_CHANGES
from swarm.averaging.state.global_state import GlobalState, Manifest, outranks
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.state.roster import Roster
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.events import Round
from swarm.network.wire import frames, records
from swarm.network.wire.records import Tip

PUSHED_S, SLOW_BYTES_PER_S = 3.0, 128e3
"""a result that its reducer pushes is fetched after this time, and the time that its bytes take at 1 Mbit/s"""
FETCH_S = 30.0
PUSH_CHECK_S = 0.5
"""how often to check that a reducer is alive whose result is awaited"""
MAX_COMMITS_BYTES = 2 * 1024 * 1024
CLAIM_LIMIT = 16
"""one contribution may claim at most this many times the run's tokens per round"""
FEWEST_ADAPTIVE_ROUNDS = 8
"""in an adaptive run it may claim this part of the whole run, since a slow connection makes rounds longer"""

log = logging.getLogger(__name__)


def max_claimed_tokens(run: RunConfig) -> int:
    usual = CLAIM_LIMIT * run.averaging.tokens_per_round
    return max(usual, run.train.total_tokens // FEWEST_ADAPTIVE_ROUNDS) if run.averaging.adaptive else usual


class Applier:
    def __init__(
        self,
        context: Context,
        *,
        fragment: int,
        layout: FragmentLayout,
        ledger: Ledger,
        start_is_valid: bool = True,
        gets_results_pushed: Callable[[str], bool] = lambda proposal_id: False,
        on_applied: Callable[[Commit], None] = lambda commit: None,
    ) -> None:
        """`gets_results_pushed(proposal id)` says whether reducers push the results of that proposal to this peer.
        `on_applied` is called with each applied commit."""
        self.fragment, self.layout, self.ledger = fragment, layout, ledger
        self.history = CommitHistory()
        self.history.saw(ledger.state.version, ledger.state.digest)
        self.start_is_valid = start_is_valid
        """False if this machine's initial weights are not the run's, so that it must download the state first"""
        self.roster_before: Roster | None = None
        """under which the commit was made that was applied last"""
        self.max_claimed_tokens = max_claimed_tokens(context.run)
        self.voters = make_voters(context, fragment, is_new_run=ledger.state.version == 0)
        self._context, self._gets_results_pushed, self._on_applied = context, gets_results_pushed, on_applied
        self._decay = outer_step.outer_optimizer(context.run).decay_mask(layout)
        self._prepared: dict[int, tuple[str, asyncio.Task[torch.Tensor]]] = {}
        """part -> (hash of its newest result, the task that decodes it)"""
        self._worse = ""
        """hash of a commit that has as many tokens as the newest one and leads to a higher digest: it is not tried
        again"""
        self._refused: tuple[str, float] = "", 0.0
        """hash of a commit whose results no peer had, and when that was"""
        self._amended = NO_CHANGES, context.run
        self._own_share = OwnShare(context.run, fragment=fragment, emit=context.emit)
        self._drift_age = DriftAge(ledger)
        self._lock = asyncio.Lock()

    @property
    def run(self) -> RunConfig:
        """The run with the schedule that holds for the next round (`Changes.applied_to`)."""
        return self.run_at(self.ledger.state)

    def run_at(self, state: GlobalState) -> RunConfig:
        changes, run = self._amended
        if changes != state.control.changes:
            run = state.control.changes.applied_to(self._context.run)
            self._amended = state.control.changes, run
        return run

    def is_final(self) -> bool:
        """Whether this peer's state is the fragment's last one, as far as it can act on the owner's amendments."""
        state = self.ledger.state
        return finality.is_final(self._context.run, state, self._context.amendments.next_for(state))

    def discard_surplus(self) -> None:
        """Discard what was trained on the final version."""
        self.ledger.discard_stale_work()
        self._drift_age.reset()
        self._context.schedule_at_boundary(self.ledger.write_pending_updates)

    def knows(self, peer_id: str) -> bool:
        """Whether that peer is a known contributor to this peer's state, or one through which this peer joined."""
        named = any(entry.peer_id == peer_id for entry in self.ledger.state.contributor_history)
        named = named or peer_id in self.voters.newest_committee
        return named or self.history.has_contributor(peer_id) or peer_id in self._context.trusted

    def is_stranger(self, peer_id: str) -> bool:
        """Whether the run is protected and that peer is not known to have contributed."""
        return self.voters.has_votes and not self.knows(peer_id)

    def proven(self, peers: list[str]) -> list[str]:
        """Those of `peers` that may reduce parts in the next round of any opener (`standing.proven`)."""
        if (roster := self.ledger.state.control.roster) is not None:
            committee = set(roster.committee)
            return [peer_id for peer_id in peers if peer_id in committee]
        return standing.proven(self._context.run, self.ledger.state, peers)

    def may_lead(self, peer_id: str) -> bool:
        """Whether that peer may open a round even if known contributors are available."""
        if (roster := self.ledger.state.control.roster) is not None:
            return peer_id in roster.committee
        return not self.is_stranger(peer_id) and (peer_id in self._context.trusted or bool(self.proven([peer_id])))

    def has_majority(self, commit: Commit) -> bool:
        """Whether enough recent contributors have signed a commit that leads on from this peer's version."""
        return self.voters.accept(self.ledger.state, self._supporters(commit))

    def _supporters(self, commit: Commit) -> set[str]:
        """The signers, and this peer if it contributed through a subgroup."""
        share = commit.contributions.get(self._context.keypair.peer_id)
        is_mine = share is not None and share.proposal_id in self.ledger.outstanding()
        return set(commit.signers) | ({self._context.keypair.peer_id} if is_mine else set())

    async def try_apply(
        self,
        commit: Commit,
        *,
        began_at: float | None = None,
        source: str = "",
        backers: Collection[str] = (),
        makes: str | None = None,
    ) -> bool:
        """Apply a commit if it leads on from this peer's version and has a majority, or if it replaces the newest one
        with a better one. `backers` are peers that have signed, or stand at, a later version of the same history;
        `makes` is the digest that this history names for the commit's version.

        Returns whether it is part of this peer's history now. Raises BadMessage where it is malformed, NetworkError
        where no peer gives its result bytes. Then nothing has changed, and a later status leads to the next attempt.
        """
        # shielded: a round may be cancelled, but not between changing the ledger and adding the commit to the history
        considering = self._context.spawn(self._try_apply(commit, began_at, source, backers, makes))
        considering.add_done_callback(ignore_exception)
        return await asyncio.shield(considering)

    async def _try_apply(
        self, commit: Commit, began_at: float | None, source: str, backers: Collection[str], makes: str | None
    ) -> bool:
        clock = asyncio.get_running_loop().time
        asked_at = clock()
        began = asked_at if began_at is None else began_at
        commit.check(self.layout.num_blocks, max_claim=self.max_claimed_tokens)
        async with self._lock:
            if self._refused[0] == commit.hash and self._refused[1] >= asked_at:
                raise PeerRefused("nobody had its results a moment ago")  # else each task that waits asks again
            state, previous = self.ledger.state, self.ledger.previous
            version, base = commit.proposal.version, commit.proposal.base
            mine = self.history.commit(version)
            if mine is not None and mine.hash == commit.hash:
                return True
            replaces = previous is not None and version == state.version and base == previous.digest
            if replaces:
                assert mine is not None and previous is not None
                if commit.hash == self._worse or not self._may_replace(mine, commit, previous):
                    return False
                state = previous
            elif version != state.version + 1 or base != state.digest:
                return False
            elif not self.voters.accept(state, self._supporters(commit) | set(backers)):
                log.info("fragment %d: version %d has no majority of its contributors", self.fragment, version)
                return False
            if finality.is_final(self._context.run, state, commit.proposal.amendment) and (
                self._progress_of(commit, state) >= finality.max_closing_tokens(self._context.run, state)
            ):
                return False
            if not commit.proposal.has_right_bits(self.run_at(state), state.tokens):
                raise BadMessage("a commit of a round with other bits a value")
            if not commit.proposal.has_right_seating(self._context.run, state):
                raise BadMessage("a commit of a round with another roster")
            self._context.amendments.check_proposal(commit.proposal, state)
            async with self._context.applying:
                try:
                    earlier = await self._context.amendments.rollback_target(commit.proposal, state, source)
                    average = await self._gather(commit, source)
                    new_state = await asyncio.to_thread(self._step, state, commit, average, earlier)
                except PeerRefused:
                    self._refused = commit.hash, clock()
                    raise
                except OversizedResult as error:  # its reducers have signed it
                    for peer_id in sorted(error.reducers - {self._context.keypair.peer_id}):
                        self._context.reputation.failed(peer_id, "results of rounds", is_certain=True)
                    raise
                del average
                if makes is not None and new_state.digest != makes:
                    raise BadMessage("a commit that does not belong to the history that it came with")
                if (
                    replaces
                    and mine is not None
                    and not self.voters.prefers(
                        state,
                        Candidate(mine.signers, self.ledger.state.tokens, self.ledger.state.digest),
                        Candidate(commit.signers, new_state.tokens, new_state.digest),
                    )
                ):
                    self._worse = commit.hash
                    return False
                kept = await self._install(commit, new_state, replaces=replaces)
            if replaces:
                self.voters.on_history_switched()
            self.history.add(commit, new_state.digest)
            self.roster_before = state.control.roster
        self._on_applied(commit)
        self._emit_round(commit, clock() - began, counted=self._own_share.record(kept))
        return True

    def _progress_of(self, commit: Commit, base: GlobalState) -> int:
        counted = commit.counted_tokens(self.run_at(base), base)
        return sum(outer_step.progress_of_commit(self._context.run, counted).values())

    def _may_replace(self, mine: Commit, other: Commit, base: GlobalState) -> bool:
        """Whether the `other` commit that follows `base` may be better than this peer's newest one. As in
        fork_choice.py, votes undo neither a rollback nor the end of the run."""
        state, tokens = self.ledger.state, base.tokens + self._progress_of(other, base)
        changes = other.proposal.amendment.changes if other.proposal.amendment else base.control.changes
        total = finality.total_tokens(self._context.run, self._context.amendments.newest_changes([state]))
        if (changes.rollback_number, tokens >= total) < (state.control.changes.rollback_number, state.tokens >= total):
            return False
        return self.voters.prefers(
            base, Candidate(mine.signers, state.tokens, state.digest), Candidate(other.signers, tokens, "")
        )

    async def _install(self, commit: Commit, state: GlobalState, *, replaces: bool) -> KeptShares:
        """Move the ledger to the `state` that a commit has made. Returns the shares of this peer's contribution in
        it."""
        me, run = self._context.keypair.peer_id, self.run_at(state)
        share = commit.contributions.get(me)
        kept = () if share is None else commit.kept_of(me)
        taken = self._own_share.leaving_drift(kept) if kept else ()

        def move() -> int:
            if replaces:
                self.ledger.undo_commit()
            proposal_id = commit.proposal.id if share is None else share.proposal_id
            self.ledger.apply(state, proposal_id, included=bool(kept), kept=taken)
            return self._drift_age.on_commit(run, took_part=bool(kept) or me in commit.signers, replaces=replaces)

        await self._change(move)
        return kept

    def prepare(self, proposal: RoundProposal, index: int, data: bytes, result_hash: str) -> None:
        """Decode a result while the others are still on their way. The next commit drops what it does not name."""
        known = self._prepared.get(index)
        if known is None or known[0] != result_hash:
            decoding = self._context.spawn(self._decode(proposal, proposal.parts[index], data))
            decoding.add_done_callback(ignore_exception)
            self._prepared[index] = result_hash, decoding

    async def _gather(self, commit: Commit, source: str) -> torch.Tensor:
        """The average of all parts, fp32 [numel], from the bytes that the reducers have signed for."""
        proposal, me = commit.proposal, self._context.keypair.peer_id
        if self._gets_results_pushed(proposal.id):
            # reducers send them to all members at once: what is still missing after that was lost on its way
            size = sum(self.part_bytes(proposal, part) for part in proposal.parts)
            limit_s = min(proposal.push_s, PUSHED_S + size / SLOW_BYTES_PER_S)
            await asyncio.gather(
                *(
                    self._await_pushed(result.hash, proposal.reducer_of(part), limit_s)
                    for part, result in zip(proposal.parts, commit.results, strict=True)
                )
            )

        async def values(index: int, part: Part, result_hash: str) -> torch.Tensor:
            known = self._prepared.get(index)
            if known is not None and known[0] == result_hash:
                return await known[1]
            holders, relay = sources_of_part(commit, index, me=me, source=source)
            data = await self._fetch(result_hash, holders, self.part_bytes(proposal, part), relay=relay)
            return await self._decode(proposal, part, data)

        decoded = await asyncio.gather(
            *(
                values(index, part, result.hash)
                for index, (part, result) in enumerate(zip(proposal.parts, commit.results, strict=True))
            )
        )
        self._prepared.clear()
        return await self._context.compute(lambda: torch.cat(decoded), num_values=self.layout.numel)

    async def _decode(self, proposal: RoundProposal, part: Part, data: bytes) -> torch.Tensor:
        num_blocks, fine = part.end - part.start, self.layout.fine_in(part.start, part.end)
        return await self._context.compute(
            lambda: compress.decompress_values(data, num_blocks, fine, proposal.bits),
            num_values=num_blocks * BLOCK_VALUES,
        )

    async def _await_pushed(self, result_hash: str, reducer: str, limit_s: float) -> None:
        """Wait for a result that its reducer pushes, instead of fetching it as well."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + limit_s
        while loop.time() < deadline and self._context.endpoint.is_responsive(reducer):
            if await self._context.results.arrival(result_hash, timeout_s=PUSH_CHECK_S):
                return

    async def _fetch(self, result_hash: str, holders: list[str], size: int, *, relay: str) -> bytes:
        data = self._context.results.get(result_hash)
        me, endpoint = self._context.keypair.peer_id, self._context.endpoint
        problem: NetworkError | None = None
        alive = self._context.directory.alive()  # dialling a dead peer takes long
        for holder in sorted(dict.fromkeys(holders), key=lambda peer_id: peer_id not in alive):
            if data is not None:
                break
            if holder == me:
                continue
            try:
                _, body = await endpoint.call(
                    holder,
                    "result",
                    {"hash": result_hash, "wait": holder == relay},
                    deadline_s=FETCH_S,
                    max_answer=size,
                    maddrs=self._context.directory.maddrs(holder),
                )
                if hashlib.sha256(body).hexdigest() != result_hash:
                    raise BadMessage(f"{holder[-6:]} sent other bytes than the hash says")
                data = body
            except NetworkError as error:
                if not isinstance(problem, PeerRefused):  # a refusal leads to a download, and a dead peer to a retry
                    problem = error
        if data is None:
            raise problem or PeerRefused("nobody else was in that round")
        self._context.results.put(data)  # from here others can fetch it too
        return data

    def part_bytes(self, proposal: RoundProposal, part: Part) -> int:
        """The most bytes that a contribution to this part, or its result, may have."""
        fine = self.layout.fine_in(part.start, part.end)
        return compress.max_size(fine, part.end - part.start - fine, proposal.bits)

    def _step(
        self, state: GlobalState, commit: Commit, average: torch.Tensor, earlier: GlobalState | None = None
    ) -> GlobalState:
        run = self.run_at(state)
        check_sizes(run, state, commit, average)
        new = outer_step.advance(run, state, commit.counted_tokens(run, state), average, self._decay)
        if (roster := commit.roster_after(run, state.control.roster)) is not new.control.roster:
            new = replace(new, control=new.control.model_copy(update={"roster": roster}))
        if commit.proposal.amendment is not None:
            new = amended_state(new, commit.proposal.amendment, base=state, earlier=earlier)
        new.digest  # noqa: B018 - hash here, in a worker thread
        return new

    async def _change(self, change: Callable[[], int]) -> None:
        """Update the ledger now, and the working weights at the next boundary. A peer with long microbatches that
        waited for the boundary would miss the next rounds. `change` returns the stale tokens that it has discarded."""

        def at_once() -> int:
            with self.ledger.lock:  # no contribution may be taken before stale work is discarded
                return change()

        if self.ledger.moves_weights_at_once:
            discarded = await self._context.at_boundary(at_once)
        else:
            discarded = await self._context.compute(at_once, num_values=self.layout.numel)
            self._context.schedule_at_boundary(self.ledger.write_pending_updates)
        self._context.discards.on_discarded(discarded, asyncio.get_running_loop().time())

    # -- catching up ------------------------------------------------------------------------------------------------

    async def catch_up(self, peer_id: str) -> bool:
        """Follow a peer's commits from the version before this peer's, whose newest commit the other may have replaced.
        Returns False if its newest commit did not become part of this peer's history, so that a download is needed."""
        is_there = False
        commits = await self.fetch_commits(peer_id, {"since": max(0, self.ledger.state.version - 1)})
        bases = [commit.proposal.base for commit in commits[1:]]
        status = self._context.directory.alive().get(peer_id)
        tip = status.tip(self.fragment) if status is not None else None
        if commits and tip is not None and tip.version == commits[-1].proposal.version:
            bases.append(tip.digest)
        for number, commit in enumerate(commits):
            signers = {peer_id for later in commits[number + 1 :] for peer_id in later.signers}
            backers, makes = signers | self.voters.standing_at(bases[number:]), next(iter(bases[number:]), None)
            is_there = await self.try_apply(commit, source=peer_id, backers=backers, makes=makes)
        return is_there

    async def fetch_commits_leading_to(self, tip: Tip, peer_id: str) -> list[Commit]:
        """Commits of a peer's history, up to the one that made `tip`. Empty where it has none of them. Raises
        NetworkError."""
        commits = await self.fetch_commits(peer_id, {"to": tip.version, "digest": tip.digest})
        if commits and commits[-1].proposal.version != tip.version:
            raise BadMessage("commits that lead somewhere else")
        return commits

    async def fetch_commits(self, peer_id: str, which: Mapping[str, Any]) -> list[Commit]:
        """Commits of a peer's history, all checked except for their base. `which` is explained at
        `CommitHistory.answer`. Raises NetworkError."""
        _, body = await self._context.endpoint.call(
            peer_id,
            "commits",
            {"fragment": self.fragment, **which},
            deadline_s=FETCH_S,
            max_answer=MAX_COMMITS_BYTES,
            maddrs=self._context.directory.maddrs(peer_id),
        )
        raw = frames.parse_json(body).get("commits")
        if not isinstance(raw, list) or len(raw) > COMMITS_AT_ONCE:
            raise BadMessage("a list of commits that is none")
        commits = [records.parse(Commit, item) for item in raw]
        for commit in commits:
            commit.check(self.layout.num_blocks, max_claim=self.max_claimed_tokens)
        return commits

    async def adopt(self, state: GlobalState, reconciliation: Reconciliation | None = None) -> bool:
        """Move to a downloaded state, which was checked against its digest (see `Ledger.adopt`). `reconciliation` says
        what became of this peer's contributions in that history. False: there are newer ones by now, so it must be made
        again."""
        async with self._lock:
            if not self.start_is_valid or self._is_better(state, reconciliation):
                if reconciliation is not None and not reconciliation.known >= self.ledger.recent().keys():
                    return False
                self.start_is_valid = True
                reconciliation = reconciliation or Reconciliation()
                await self._change(partial(self._move_to, state, reconciliation))
                self.history.switch_history(reconciliation, state.version, state.digest)
                self.voters.on_history_switched()
        return True

    def _move_to(self, state: GlobalState, found: Reconciliation) -> int:
        """Returns the stale tokens that were discarded."""
        is_stale = self.is_work_stale_in(state, found)
        self._drift_age.on_adopted(self.run_at(state), self.history, state, found)
        self.ledger.adopt(state, absorbed=found.absorbed, lost=found.lost, kept=found.kept)
        if not is_stale:
            return 0
        self._drift_age.reset()
        return self.ledger.discard_stale_work()

    def is_work_stale_in(self, state: GlobalState, found: Reconciliation) -> bool:
        """Whether this peer discards what that downloaded state lacks of its work, instead of offering it again."""
        return self._drift_age.is_stale_in(self.run_at(state), self.history, state, found)

    def prefers_history(self, other: Manifest, found: Reconciliation) -> bool:
        """Whether this peer leaves its history for the one that leads to `other`. `found`: how they are related."""
        decision = fork_choice.choose(self.voters.view_of(self.history, self.ledger.state, other, found))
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
        sent, received = self._context.bytes_since_last_round()
        self._context.emit(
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
