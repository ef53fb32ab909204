"""Checks the invariants of a whole swarm from outside, by recording what each process has learned, offered and applied.

With them the invariants can be checked exactly, at each commit and at the end (docs/architecture.md):

    I1  all peers that apply a commit get the same digest, and the same state from the same past
    I2  no commit has stale work or follows a complete model (harm.py)
        of each process:  trained = in commits of the history that leads to its tip + pending + discarded,  in tokens,
        and in weights until it first discards; no token counts twice
        a commit's tokens are those that its contributors offered to that very proposal, and its result, where nothing
        is quantized, is their average
        no peer leaves a long history for one with fewer tokens unless more peers have worked on that, it is finished
        or it is rolled back, and a peer keeps on its disk every history that it leaves

Of peers that lie, only the offers and commits are noted.

Every history is known here, since every commit is noted when the first process applies it, also by one that then dies.
"""

import hashlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from simulators.faults.harm import Age, Broken, HarmChecker, check_move
from simulators.faults.loop import START_S
from simulators.faults.peer import STEP, Peer
from swarm.averaging.commits import history
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.long_forks import SHORT_FORK_VERSIONS
from swarm.averaging.commits.messages import Commit
from swarm.averaging.reduce import robust
from swarm.averaging.reduce.reduce import reduce_part
from swarm.averaging.state import outer_step, policy
from swarm.averaging.state.contribution import (
    Contribution,
    EstimatedContribution,
    KeptShares,
    OfferedContribution,
)
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.state.vectors import Vector
from swarm.codec.quantise import BLOCK_VALUES

CLOSE = STEP / 3
"""weights may be off by what rounding loses, but by no inner step"""


@dataclass
class Offer:
    """What one process contributed to one proposal."""

    process: str
    contribution: Contribution
    tokens: int
    age: Age
    held_back: torch.Tensor | None = None
    """what its reducers did not use, and so stayed in the drift"""
    kept: KeptShares | None = None
    """the shares that its ledger has taken off the drift"""


@dataclass(frozen=True)
class Step:
    """A commit that a peer has applied, and the state that it led to."""

    commit: Commit
    base: str
    digest: str
    own: dict[str, int]
    """process -> its tokens in this commit and all before it"""
    proposals: dict[str, tuple[str, ...]]
    """process -> the proposals by which they came in"""
    counted: dict[str, int]
    """peer id -> its tokens that count, without those of contributions that reducers have left out"""


@dataclass
class InvariantChecker:
    peers: list[Peer] = field(default_factory=list)
    """All processes, dead ones included"""
    offers: dict[tuple[str, str], Offer] = field(default_factory=dict)
    """(proposal, peer id) -> what it offered"""
    steps: dict[str, Step] = field(default_factory=dict)
    """digest -> how it came about; the runs' starts are not in it"""
    results: dict[str, str] = field(default_factory=dict)
    """commit -> the digest it led to"""
    last_commit: dict[tuple[str, int], float] = field(default_factory=dict)
    """(process, fragment) -> when its state last changed"""
    forgone: dict[tuple[str, int], int] = field(default_factory=dict)
    """(process, fragment) -> its tokens that stayed behind in a history, after a fork longer than it remembers"""
    discarded_offers: dict[tuple[str, int], set[tuple[str, str]]] = field(default_factory=dict)
    """(process, fragment) -> the keys of `offers` at its last discard"""
    discarded_at: dict[tuple[str, int], int] = field(default_factory=dict)
    """(process, fragment) -> the version at which it last discarded its drift"""
    stale_tokens: int = 0
    """discarded because they were stale, or trained on a final version"""
    harm: HarmChecker = field(default_factory=HarmChecker)
    accompanied: set[str] = field(default_factory=set)
    """peers that have applied a commit with the work of another honest peer"""
    liars: set[str] = field(default_factory=set)
    is_exact: bool = False
    """see `Schedule.is_exact`"""
    on_step: Callable[[GlobalState, GlobalState], None] = lambda base, state: None
    """further checks of each new commit"""
    log: list[str] = field(default_factory=list)
    _is_moving: bool = False

    def watch(self, peer: Peer) -> None:
        self.peers.append(peer)
        if not peer.is_honest:
            self.liars.add(peer.id)
        for index in peer.holds:
            fragment = peer.averager._fragments[index]
            self._watch_offers(peer, fragment.ledger)
            self._watch_steps(peer, fragment.applier)
            if peer.is_honest:
                self._watch_commits(peer, fragment.applier)
                self._watch_moves(peer, fragment.applier)
                self._watch_discards(peer, fragment.applier)

    def say(self, peer: Peer | None, text: str) -> None:
        self.note(peer.process.name if peer is not None else "", text)

    def note(self, name: str, text: str) -> None:
        now = self.peers[0].around.loop.time() - START_S if self.peers else 0.0
        self.log.append(f"{now:8.3f}  {name:6}{text}")

    def _watch_offers(self, peer: Peer, ledger: Ledger) -> None:
        contribute, mark_sent, absorb = ledger.contribute, ledger.mark_sent, ledger._absorb

        def noted(proposal_id: str, version: int, **options: Any) -> OfferedContribution:
            contribution = contribute(proposal_id, version, **options)
            age = self.harm.age_of(peer.account, ledger.state, ledger.pending_tokens)
            self.offers[proposal_id, peer.id] = Offer(peer.account, contribution, contribution.tokens, age)
            self.say(peer, f"offers {contribution.tokens} to {proposal_id[:6]} for version {version}")
            return contribution

        def noted_sent(proposal_id: str, decode_sent: Callable[[], Vector]) -> None:
            mark_sent(proposal_id, decode_sent)
            offer = self.offers[proposal_id, peer.id]
            offer.contribution = ledger._contributions.get(proposal_id, offer.contribution)

        def noted_absorbed(contribution: Contribution) -> None:
            absorb(contribution)
            peer.has_estimated_drift |= isinstance(contribution, EstimatedContribution)
            held_back = contribution.all_values()[:] - contribution.absorbed_values()[:]
            offer = self.offers[contribution.proposal_id, peer.id]
            offer.held_back, offer.kept = held_back if held_back.any() else None, contribution.kept

        def noted_discarded(parts: KeptShares) -> None:
            Ledger.discard_parts(ledger, parts)
            peer.has_estimated_drift = True

        ledger.contribute, ledger.mark_sent = noted, noted_sent  # type: ignore[method-assign]
        ledger.discard_parts = noted_discarded  # type: ignore[method-assign]
        ledger._absorb = noted_absorbed  # type: ignore[method-assign]

    def _watch_steps(self, peer: Peer, applier: CommitApplier) -> None:
        """Record a commit as soon as its state exists, since that may be saved before the commit enters a history."""
        take = applier._step

        def noted(
            state: GlobalState, commit: Commit, average: Vector, earlier: GlobalState | None = None
        ) -> GlobalState:
            new = take(state, commit, average, earlier)
            known = self.results.setdefault(commit.hash, new.digest)
            if known != new.digest:
                raise Broken(f"I1: {peer.process.name} makes {new.digest[:6]} of a commit that made {known[:6]}")
            if new.digest not in self.steps:
                self.steps[new.digest] = self._step(peer, commit, state, new)
                self.on_step(state, new)
            return new

        applier._step = noted  # type: ignore[method-assign]

    def _watch_commits(self, peer: Peer, applier: CommitApplier) -> None:
        on_applied = applier._on_applied

        def noted(commit: Commit, base: GlobalState) -> None:
            if not peer.process.dead:
                self._applied(peer, applier, commit)
            on_applied(commit, base)

        applier._on_applied = noted

    def _watch_moves(self, peer: Peer, applier: CommitApplier) -> None:
        move_to = applier._move_to

        def noted(state: GlobalState, found: history.Reconciliation) -> int:
            left, self._is_moving = applier.ledger.state, True
            discarded = move_to(state, found)
            self._is_moving = False
            if not peer.process.dead:
                self._moved(peer, applier.ledger, left)
            return discarded

        applier._move_to = noted  # type: ignore[method-assign]

    def _watch_discards(self, peer: Peer, applier: CommitApplier) -> None:
        ledger, fragment = applier.ledger, applier.fragment
        discard, discard_stale, trained = ledger.discard_drift, ledger.discard_stale_work, ledger.trained
        is_rollback = False

        def noted_discard() -> None:
            nonlocal is_rollback
            if not peer.process.dead:
                if not peer.averager.changes().rollback_number:
                    raise Broken(f"I2: {peer.process.name} discards its drift without a rollback")
                self.say(peer, "discards its drift")
            is_rollback = True
            discard()
            is_rollback = False

        def noted_stale() -> int:
            if peer.process.dead:  # its account is that of the saved drift, which its successor resumes
                return discard_stale()
            if not is_rollback:
                self._check_discard(peer, applier)
            tokens = discard_stale()
            self.discarded_at[peer.account, fragment] = ledger.state.version
            self.discarded_offers[peer.account, fragment] = set(self.offers)
            self._write_off(peer, ledger)
            return tokens

        def noted_tokens(tokens: int, gradients: Any = None) -> None:
            peer.trained_in[fragment] += tokens == 1 and not peer.process.dead  # a rollback's opener makes one up
            self.harm.on_trained(peer.account, ledger.state, tokens)
            trained(tokens, gradients)

        ledger.discard_drift, ledger.trained = noted_discard, noted_tokens  # type: ignore[method-assign]
        ledger.discard_stale_work = noted_stale  # type: ignore[method-assign]

    def _check_discard(self, peer: Peer, applier: CommitApplier) -> None:
        """A peer that downloads a state may not know how old its work is there, and then discards it."""
        tokens = applier.ledger.pending_tokens
        age = self.harm.age_of(peer.account, applier.ledger.state, tokens)
        self.say(peer, f"discards {tokens} stale tokens")
        self.stale_tokens += tokens
        if not (self._is_moving or applier.is_final() or age.versions):
            raise Broken(f"I2: {peer.process.name} discards {tokens} tokens, and has missed no commit")

    def _write_off(self, peer: Peer, ledger: Ledger) -> None:
        """Whatever is missing now is lost for a good reason. Tokens that count twice still break `check`."""
        step, fragment = self.steps.get(ledger.state.digest), ledger.state.fragment
        counted = ledger.pending_tokens + (step.own.get(peer.account, 0) if step is not None else 0)
        if counted < peer.trained_in[fragment] or (peer.account, fragment) in self.forgone:
            self.forgone[peer.account, fragment] = max(0, peer.trained_in[fragment] - counted)

    def _moved(self, peer: Peer, ledger: Ledger, left: GlobalState) -> None:
        new, name = ledger.state, peer.account
        before, after = self._path_to(left.digest), self._path_to(new.digest)
        abandoned = before.keys() - after.keys()
        ours, theirs = [before[key] for key in abandoned], [after[key] for key in after if key not in before]
        self.say(
            peer, (f"moves from version {left.version} to {new.version}, {new.digest[:6]}: leaves {len(ours)} commits")
        )
        check_move(peer.around.run, name, left, new, peer.averager.changes())
        is_decided_by_owner = new.control.rollback_tokens != left.control.rollback_tokens or peer.averager.is_complete()
        apart = sorted(ours, key=lambda commit: commit.proposal.version)[1:]  # both sides may be in the first one
        if (
            len(ours) > SHORT_FORK_VERSIONS
            and not is_decided_by_owner
            and new.tokens < left.tokens
            and len(self._workers(theirs)) <= len(self._workers(apart))
        ):
            raise Broken(f"{name} goes back from version {left.version} to {new.version}, which no more have worked on")
        if ours and not theirs and (peer.training or len(ours) > SHORT_FORK_VERSIONS):  # see `Voters.is_outvoted_at`
            raise Broken(f"{name} goes back from version {left.version} to {new.version} of the same history")
        is_backed = any(commit.signers - self.liars for commit in theirs)  # by honest members that had no tokens
        if self._workers(ours) and theirs and not self._workers(theirs) and not is_backed:
            raise Broken(f"{name} leaves its history for one on which only liars have worked")
        mine = [self.offers[commit.proposal.id, peer.id] for commit in ours if peer.id in commit.contributions]
        # of a contribution that was used in part, that part of its quantized values returns to the drift
        peer.has_estimated_drift |= any(offer.held_back is not None for offer in mine)
        remembered = min(history.KEPT_COMMITS, history.COMMITS_AT_ONCE)
        # beyond the commits that peers remember, such a fork looks like having fallen behind
        is_invisible = len(theirs) >= remembered and not mine and Counter(left.credit) <= Counter(new.credit)
        has_training = any(commit.tokens > 1 for commit in ours)  # the one token of a rollback is made up
        if has_training and not is_invisible and not any(abandoned & digests for digests in peer.disk.left):
            raise Broken(f"{name} leaves {len(ours)} commits, and does not keep them on its disk")
        for commit in theirs[:remembered]:
            self._check_kept(peer, commit)
        is_forgotten = max(len(ours), len(theirs)) >= remembered or len(mine) > (ledger._absorbed.maxlen or 0)
        is_forgotten |= bool(mine) and peer.account != peer.process.name  # a pause keeps no committed contributions
        discarded_at = self.discarded_at.get((name, new.fragment), -1)
        is_forgotten |= any(commit.proposal.version <= discarded_at + 1 for commit in [*ours, *theirs])
        if is_forgotten or (name, new.fragment) in self.forgone:
            self._write_off(peer, ledger)

    def limited_members(self, commit: Commit) -> list[str]:
        """The honest contributors, besides the opener, of which only a part was used."""
        others = sorted(commit.contributions.keys() - self.liars - {commit.proposal.opener})
        return [peer_id for peer_id in others if any(0 < one.share < 1 for one in commit.kept_of(peer_id))]

    def _workers(self, commits: list[Commit]) -> set[str]:
        return {peer_id for commit in commits for peer_id in commit.contributions} - self.liars

    def _path_to(self, digest: str) -> dict[str, Commit]:
        """Digest -> the commit that made it, of all versions up to this one, the newest first."""
        path = {}
        while (step := self.steps.get(digest)) is not None:
            path[digest], digest = step.commit, step.base
        return path

    def _applied(self, peer: Peer, applier: CommitApplier, commit: Commit) -> None:
        state = applier.ledger.state
        self.say(
            peer,
            (
                f"applies {commit.proposal.id[:6]}: version {commit.proposal.version}, {commit.tokens} tokens of "
                f"{len(commit.contributions)}, base {commit.proposal.base[:6]} -> {state.digest[:6]}, "
                f"pending {applier.ledger.pending_tokens}"
            ),
        )
        if commit.used - self.liars - {peer.id}:
            self.accompanied.add(peer.id)
        key, offer = (peer.account, applier.fragment), (commit.proposal.id, peer.id)
        is_discarded = peer.id in commit.contributions and offer in self.discarded_offers.get(key, ())
        if is_discarded or state.version <= self.discarded_at.get(key, -1) + 1:
            self._write_off(peer, applier.ledger)  # this commit, or one that it replaces, predates the discard
        self._check_kept(peer, commit)
        self.check(peer, applier.fragment)

    def _step(self, peer: Peer, commit: Commit, base: GlobalState, state: GlobalState) -> Step:
        proposal = commit.proposal
        before = self.steps.get(proposal.base)
        own = dict(before.own) if before is not None else {}
        proposals = dict(before.proposals) if before is not None else {}
        offers = {}
        for peer_id, claimed in commit.contributions.items():
            offer = self.offers.get((proposal.id, peer_id))
            if offer is None or offer.tokens != claimed:
                raise Broken(f"I2: version {proposal.version} has {claimed} tokens that nobody offered")
            own[offer.process] = own.get(offer.process, 0) + offer.tokens
            proposals[offer.process] = (*proposals.get(offer.process, ()), proposal.id)
            offers[peer_id] = offer
        amended = base.control.changes.applied_to(peer.around.run)
        counting = commit.counted_tokens(amended, base)
        if any(tokens > offers[peer_id].tokens for peer_id, tokens in counting.items()):
            raise Broken(f"I2: version {state.version} counts more tokens than were offered")
        counting = dict(outer_step.progress_of_commit(amended, counting))
        counted = Counter(before.counted if before is not None else {}) + Counter(counting)
        if state.tokens != counted.total():
            raise Broken(f"I2: version {state.version} counts {state.tokens} tokens, and has {counted.total()}")
        ages = {offer.process: offer.age for peer_id, offer in offers.items() if peer_id not in self.liars}
        signers = {one.account for one in self.peers if one.id in commit.signers and not one.process.dead}
        self.harm.on_commit(peer.around.run, base, state, ages, signers)
        if self.is_exact:  # no feedback
            self._check_results(commit, offers, [peer_id for peer_id in offers if peer.around.run.trusts(peer_id)])
        return Step(commit, proposal.base, state.digest, own, proposals, counted)

    def _check_results(self, commit: Commit, offers: dict[str, Offer], trusted: list[str]) -> None:
        tokens = {peer_id: offer.tokens for peer_id, offer in offers.items()}
        for part, result in zip(commit.proposal.parts, commit.results, strict=True):
            span = slice(part.start * BLOCK_VALUES, part.end * BLOCK_VALUES)
            values = {peer_id: offer.contribution.absorbed_values()[:][span] for peer_id, offer in offers.items()}
            weighting = robust.plain(policy.contribution_shares(tokens, {}, trusted))
            data, _, _ = reduce_part(values, weighting, None, num_fine=0, bits=32)
            if hashlib.sha256(data).hexdigest() != result.hash:
                raise Broken(f"I2: version {commit.proposal.version} is not the average of what its members offered")

    def check(self, peer: Peer, fragment: int, *, weights: bool = False) -> None:
        """I2 of one process. Raises Broken."""
        ledger = peer.averager._fragments[fragment].ledger
        step = self.steps.get(ledger.state.digest)
        if step is None and ledger.state.version:
            raise Broken(f"I1: {peer.process.name} is at {ledger.state.digest[:6]}, which no commit leads to")
        committed = step.own.get(peer.account, 0) if step is not None else 0
        trained = peer.trained_in[fragment]
        forgone = self.forgone.get((peer.account, fragment))
        if committed + ledger.pending_tokens + (forgone or 0) != trained:
            raise Broken(
                f"I2: {peer.process.name} has trained {trained} tokens; {committed} are in its history at version "
                f"{ledger.state.version}, {ledger.pending_tokens} pending"
            )
        is_whitened = peer.around.run.averaging.pace.follows_peers  # then what is sent is not what was learned
        is_discarded = (peer.account, fragment) in self.discarded_at
        if weights and forgone is None and not (peer.has_estimated_drift or is_whitened or is_discarded):
            self._check_weights(peer, fragment, step)

    def _check_kept(self, peer: Peer, commit: Commit) -> None:
        """What reducers did not use of a contribution is still in the drift, unless they used none for many rounds."""
        offer = self.offers[commit.proposal.id, peer.id] if peer.id in commit.contributions else None
        if offer is not None and offer.process == peer.account and offer.kept is not None:
            used = {one for one in commit.kept_of(peer.id) if 0 < one.share < 1}
            if used != {one for one in offer.kept if 0 < one.share < 1}:
                version = commit.proposal.version
                raise Broken(f"I2: {offer.process} has taken more off its drift than version {version} has used")

    def _check_weights(self, peer: Peer, fragment: int, step: Step | None) -> None:
        """What was learned = what commits have said of it + what the next contribution would say."""
        held = peer.averager._fragments[fragment]
        wanted = held.ledger.unfinished().drift[:]
        for proposal_id in step.proposals.get(peer.account, ()) if step is not None else ():
            offer = self.offers[proposal_id, peer.id]
            wanted += offer.contribution.all_values()[:]
            if offer.held_back is not None:
                wanted -= offer.held_back
        learned = peer.learned[fragment]
        off = float((wanted - learned).abs().max())
        if off > CLOSE:
            raise Broken(
                f"I2: {peer.process.name} has learnt {float(learned[0]):.3f} of the first weight; its commits and its "
                f"drift have {float(wanted[0]):.3f}, and are off by up to {off:.3f} elsewhere"
            )

    def check_agreement(self, peers: list[Peer], fragment: int) -> None:
        """At the end there is one tip. It has all tokens of each living process, and no more of a dead one than that
        one trained."""
        holders = [peer for peer in peers if fragment in peer.holds]
        tips = {peer.averager._fragments[fragment].ledger.state.digest for peer in holders}
        if len(tips) > 1:
            raise Broken(f"I1: {len(tips)} truths of fragment {fragment} after quiet")
        for digest in tips:
            step = self.steps.get(digest)
            for process, tokens in (step.own if step is not None else {}).items():
                [peer] = [peer for peer in self.peers if peer.process.name == process]
                if peer.is_honest and tokens > peer.trained_in[fragment]:
                    raise Broken(f"I2: {tokens} tokens of {process} count, of {peer.trained_in[fragment]} trained")
        for peer in holders:
            self.check(peer, fragment, weights=True)
            self._check_credit(peer, fragment)
            if peer.averager._fragments[fragment].ledger.pending_tokens:
                raise Broken(f"I2: {peer.process.name} still has tokens pending after quiet")

    def _check_credit(self, peer: Peer, fragment: int) -> None:
        """Every peer has credit for the tokens of all its processes."""
        state = peer.averager._fragments[fragment].ledger.state
        step = self.steps.get(state.digest)
        wanted = Counter(step.counted if step is not None else {})
        if wanted != Counter(state.credit):
            raise Broken(f"{peer.process.name} gives credit for {dict(state.credit)}; committed: {dict(wanted)}")
