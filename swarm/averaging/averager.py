"""The entry point of averaging, for all fragments that one peer holds.

Each peer has one instance, which runs on the network's event loop. It is all that the training loop sees of averaging:
it calls `trained()` after each inner step, and reads `pending()` and `tips()`. A peer may hold all fragments of the
run or some of them, and `add()` and `remove()` change which ones while it runs.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch

from swarm.averaging.catch_up.amendment_exchange import AmendmentExchange
from swarm.averaging.catch_up.departure import KeepHistory
from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.catch_up.latecomers import Latecomers
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.catch_up.tips import SwarmTokenCounter
from swarm.averaging.commits import result_fetcher
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import Commit
from swarm.averaging.context import RoundContext
from swarm.averaging.decisions.common_versions import CommonVersions
from swarm.averaging.follow import CommitFollower
from swarm.averaging.fragment import FragmentAverager, Lifecycle
from swarm.averaging.handlers import RequestHandlers
from swarm.averaging.lead import stalled_stages
from swarm.averaging.methods import method_of
from swarm.averaging.run_view import RunView
from swarm.averaging.scheduler import TICK_S, RoundScheduler
from swarm.averaging.seats.standby import Standby
from swarm.averaging.spares.keeper import OpenStart, SpareKeeper
from swarm.averaging.spares.last_holders import LastHolders, leave_copy
from swarm.averaging.spares.rebuild import Rebuilder
from swarm.averaging.spares.serving import SpareCopies, Store
from swarm.averaging.state import outer_step
from swarm.averaging.state.control import RATE_CUT, Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.host import operations
from swarm.model.specs import FragmentSpec
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import Status, Tip

TOKENS_REFRESH_S = 1.0
"""interval between two updates of the swarm's token count"""
UNTRUSTED = (
    "a known peer with the newest weights, since those that this one joined through are gone. To trust another peer,"
    " start again with its join command"
)


class Averager(RunView):
    def __init__(
        self,
        context: RoundContext,
        layouts: Mapping[int, FragmentLayout],
        states: Mapping[int, GlobalState],
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        commits: Mapping[int, Sequence[Commit]] = {},
        invalid_starts: Collection[int] = (),
        keep_left_history: KeepHistory | None = None,
        spare_store: Store | None = None,
        specs: Sequence[FragmentSpec] = (),
        blocks_at: Callable[[], str] | None = None,
        open_start: OpenStart | None = None,
    ) -> None:
        """Prepare the rounds of the held fragments. `layouts` has all fragments of the run and `states` those held, by
        index; `parameters` are their working weights, by the names in the layouts. `commits`: what the method of that
        name returned before a restart. `invalid_starts`: fragments whose state is not the run's, and must be downloaded
        first. `spare_store` keeps copies of the other fragments. Lost fragments are rebuilt if `specs` and `blocks_at`
        are given (`Rebuilder`)."""
        self.context = context
        self.leaving = False
        self.is_serving = False
        """True once this peer has the swarm's state and takes part in rounds"""
        self.own_rate_cuts = 0
        """Like `Changes.rate_cuts`, but decided by this peer while the owner was away"""
        self.rate_factor = 1.0
        """factor on this peer's learning rate while it recovers from a divergence"""
        self.is_diverged = False
        """whether training pauses because the loss has exploded (peer/health/recovery.py)"""
        self.awaits_disk = False
        """whether training pauses because checkpoints keep failing, and no other peer could keep the work"""
        self.is_stuck = False
        """whether a pass stands still (peer/health/hang_watch.py)"""
        self.claim_step: Callable[[], bool] = lambda: True
        """chooses the text of this peer's next step; False while it must wait for other texts (texts/pacer.py)"""
        self._fragments: dict[int, FragmentAverager] = {}
        self._token_counter = SwarmTokenCounter(context.run.fragments)
        self._trained_tokens = 0
        """committed and pending tokens of all holders of this peer's fragments, as reported at `_refreshed_at`"""
        self._refreshed_at = float("-inf")
        self._phase_tokens = 0
        self._stalled_stages: set[str] = set()
        self._tick_task: asyncio.Task[None] | None = None
        sync = self.synchronizer = Synchronizer(
            context, lambda: [fragment.applier for fragment in self._fragments.values()], keep_left_history
        )
        self.rebuilt: list[int] = []
        """fragments that were lost, and that this peer has recreated"""
        self._latecomers = Latecomers()
        follower = self._follower = CommitFollower(context, sync, self._latecomers)
        self.standby = Standby(
            context,
            lambda: [fragment.roster_watch for fragment in self._ready()],
            total_tokens=self.total_tokens,
            on_change=self._renew_spares,
        )
        self._scheduler = RoundScheduler(
            context, self._fragments, follower, self.standby, is_leaving=lambda: self.leaving
        )
        self.spares: SpareCopies | None = None
        self._spare_keeper: SpareKeeper | None = None
        if spare_store is not None:
            self._spare_keeper = SpareKeeper(
                context, spare_store, layouts, sync, lambda: list(self._fragments), open_start
            )
            self.spares = self._spare_keeper.copies
        self.last_holders = LastHolders(context, specs, self.states, self._spare_keeper)
        self._rebuilder = blocks_at and Rebuilder(
            context, sync, specs, layouts, self.last_holders, own=self.states, blocks_at=blocks_at
        )
        self._handlers = RequestHandlers(
            context,
            self._fragments,
            is_serving=lambda: self.is_serving,
            spares=lambda: self.spares,
            latecomers=self._latecomers,
            backlog=sync.backlog,
        )
        self.amendment_exchange = AmendmentExchange(context, sync, self._followed_states)
        self.common_versions = CommonVersions()
        self._lacks_trust = False
        context.own_tips = self.tips
        self._keeping_spares: asyncio.Task[None] | None = None
        for index, state in sorted(states.items()):
            is_valid = index not in invalid_starts
            fragment = self._fragments[index] = FragmentAverager(
                context, index, layouts[index], state, parameters, on_applied=self._end_round, start_is_valid=is_valid
            )
            if index in commits:
                fragment.applier.history.remember(commits[index], state.version, state.digest)
            fragment.enter(Lifecycle.READY)
        self._handlers.register()
        self._size_buffers()
        context.watch_rounds(
            lambda: [
                fragment.index for fragment in list(self._fragments.values()) if self._scheduler.is_in_round(fragment)
            ]
        )

    async def sync_all(self) -> int:
        """Bring every held fragment to the swarm's newest tip; returns how many were downloaded. Raises StateError if a
        newer tip exists and no peer can give it."""
        self.synchronizer.backlog.is_joining = not self.is_serving
        appliers = [fragment.applier for fragment in self._fragments.values()]
        stored = sum(one.results.log.num_commits_after(one.ledger.state.version) for one in appliers)
        with operations.track("repeating the rounds since the checkpoint" if stored else "", stored, "rounds"):
            return sum(await asyncio.gather(*map(self._sync, appliers)))

    async def _sync(self, applier: CommitApplier) -> bool:
        """Take this peer's own spare copy, rebuild the fragment, or download it. Returns whether it was downloaded."""
        if self.spares is not None and (own := await self.spares.load(applier.fragment, applier.ledger.state.tokens)):
            await applier.adopt(own)
        if self.is_serving and self._is_left_with_strangers(applier.fragment):
            await self._take_unanimous_copy(applier)
        if self._rebuilder is not None and await self._rebuilder.rebuild(applier):
            self.rebuilt.append(applier.fragment)
            return False
        return await self.synchronizer.sync_fragment(applier)

    def _is_left_with_strangers(self, index: int) -> bool:
        return not self._tips_elsewhere(index) and self.synchronizer.sources.has_only_unknown_holders(index)

    async def _take_unanimous_copy(self, applier: CommitApplier) -> None:
        """Take a fragment as a keeper of spare copies would. The stages of an open run are strangers to each other, and
        the peer through which this one has joined may be the one that is gone."""
        own = applier.ledger.state
        copy = await self.synchronizer.fetch(StateShape.of(own), better_than=own if applier.start_is_valid else None)
        if copy is not None:
            await applier.adopt(copy)

    def can_add(self, index: int) -> bool:
        """Whether this peer can begin to hold the fragment. False if this peer would take the fragment from none of its
        holders, or if the swarm waits for one."""
        is_refused = self._tips_elsewhere(index) and self.synchronizer.sources.has_only_unknown_holders(index)
        return not is_refused and index not in self.last_holders.awaited

    def start(self) -> None:
        """Begin to open rounds and to take part in others'."""
        self.is_serving = True
        self.synchronizer.backlog.is_joining = False
        self.standby.poll()
        self.context.directory.subscribe(on_status=self._on_status)
        for fragment in self._fragments.values():
            self._scheduler.begin(fragment)
        self._refresh_counts()
        self._tick_task = asyncio.create_task(self._scheduler.tick_forever())
        self._renew_spares()
        if self._rebuilder is not None:
            self.last_holders.poll()
            self.context.spawn(self.last_holders.poll_forever())

    def keep_all_copies(self, tokens: Mapping[int, int]) -> None:
        """Copy every fragment, and not only the assigned ones. `tokens`: of the copies that this peer has already."""
        assert self._spare_keeper is not None
        self._spare_keeper.keeps_all = True
        for index, count in tokens.items():
            self._token_counter.on_released(index, count)

    def _renew_spares(self) -> None:
        """Thousands of dormant peers that followed commits for their spare copies would fill the lines of the seats."""
        if self._keeping_spares is not None and self.standby.is_dormant():
            self._keeping_spares.cancel()
            self._keeping_spares = None
        elif self._keeping_spares is None and self._spare_keeper is not None and not self.standby.is_dormant():
            self._keeping_spares = self.context.spawn(self._spare_keeper.poll_forever())

    async def stop(self) -> None:
        self.is_serving = False
        await cancel_and_wait([task for task in [self._tick_task, *self.context.tasks] if task is not None])
        for fragment in list(self._fragments.values()):
            await fragment.delete_files()

    # -- what training sees -----------------------------------------------------------------------------------------

    def trained(self, tokens: int, gradients: Mapping[str, torch.Tensor] | None = None) -> None:
        """Record an inner step of all fragments. Called on the training thread; only `sync` runs give `gradients`."""
        for fragment in self._ready():
            fragment.ledger.trained(tokens, gradients)

    def trained_fragment(self, index: int, tokens: int, gradients: Mapping[str, torch.Tensor] | None = None) -> None:
        """Record an inner step of one fragment, since the fragments of a stage step at different times. A step that
        comes after the fragment was removed does not count."""
        fragment = self._fragments.get(index)
        if fragment is not None and fragment.lifecycle.takes_part:
            fragment.ledger.trained(tokens, gradients)

    def weights_lock(self, index: int) -> AbstractContextManager[object]:
        """Hold this lock while a fragment takes an inner step, until `trained_fragment` has returned
        (`Ledger.weights_lock`)."""
        fragment = self._fragments.get(index)
        return fragment.ledger.weights_lock if fragment is not None else nullcontext()

    async def finish_due_rounds(self) -> None:
        """Open the rounds that are due and wait for them, as long as this peer `keeps_step`. It does not wait for one
        that has just failed, or that cannot be opened."""
        while self.context.keeps_step():
            self._scheduler.tick()
            if not any(map(self._scheduler.is_in_round, self._fragments.values())):
                return
            await asyncio.sleep(TICK_S / 20)

    def discard_drift(self) -> None:
        """Give up what is in no commit, except for fragments that are in a round."""
        for fragment in self._ready():
            if fragment.ledger.pending_tokens and not self._scheduler.is_in_round(fragment):
                fragment.applier.discard_surplus()

    def states(self) -> list[GlobalState]:
        """The states of the fragments held, in their order in the run."""
        return [fragment.ledger.state for fragment in self._ready()]

    def ledgers(self) -> dict[int, Ledger]:
        """Fragment -> its ledger, of the fragments held."""
        return {fragment.index: fragment.ledger for fragment in self._ready()}

    def commits(self, states: Iterable[GlobalState]) -> dict[int, list[Commit]]:
        """The commits that led to these states of this peer, by fragment (`CommitHistory.leading_to`)."""
        held = {fragment.index: fragment.applier.history for fragment in self._ready()}
        return {s.fragment: held[s.fragment].leading_to(s.version, s.digest) for s in states if s.fragment in held}

    def pending(self) -> list[int]:
        """Tokens that are in no commit yet, one number for each fragment of the run. Empty where `tips` is."""
        held = {fragment.index: fragment.ledger.pending_tokens for fragment in self._ready()}
        return [held.get(index, 0) for index in range(self.context.run.fragments)] if self.is_serving and held else []

    def round_bytes(self) -> int:
        """The usual size of one contribution to each fragment that this peer holds."""
        return sum(fragment.rounds.member.uplinks.contribution_bytes for fragment in self._ready())

    def abstains(self) -> list[int]:
        """Fragments of which this peer opposes no new version, since it may have missed some."""
        appliers = [fragment.applier for fragment in self._ready()]
        return [applier.fragment for applier in appliers if applier.is_damaged or applier.voters.abstains()]

    def lacks_intact_copy(self) -> bool:
        """Whether the files of a state are damaged, and no other peer can restore it."""
        return any(state.has_damaged_files and not self.synchronizer.may_restore(state) for state in self.states())

    def swarm_tokens(self) -> int:
        """Tokens in committed rounds, of the fragment that has fewest. Other holders report the fragments that this
        peer lacks."""
        own = {state.fragment: state.tokens for state in self.states()}
        return max(self._token_counter.swarm_tokens(own), self.standby.tokens)  # waiting neighbors have old states

    def may_train(self) -> bool:
        """Whether this peer may train. False while the run has no seat for this peer, or while it waits for its
        `awaited_state`."""
        return self.standby.duty == "training" and not self.awaited_state()

    def awaited_state(self) -> str:
        """What this peer waits for if its work would be lost or do harm, and otherwise an empty string."""
        backlog = self.synchronizer.backlog
        if self.is_stuck:
            return "a pass that stands still"
        if self.last_holders.must_pause:
            return self.last_holders.describe()
        if self.context.awaited_company:
            return f"{self.context.awaited_company}, who may have a newer model"
        if self._lacks_trust and self.context.directory.alive():
            return UNTRUSTED
        is_behind = any(index in self.held() for index in backlog.behind())
        return (backlog.text or "the newest weights") if is_behind else ""

    @property
    def is_stalled(self) -> bool:
        """Whether this peer's uncommitted work has reached its limit (lead.py), or cannot be saved."""
        return self._scheduler.is_stalled or self.awaits_disk

    def awaits_round(self) -> bool:
        """Whether to read no more text until a round has succeeded, at this peer or at a later stage."""
        if self._stalled_stages and not self._stalled_stages.isdisjoint(self.context.directory.alive()):
            return True
        return self.is_stalled

    def must_pause(self) -> bool:
        """Whether to read no text for now."""
        return self.is_diverged or self.awaits_round()

    def awaited_peers(self) -> set[str]:
        """The peers that are known to hold up rounds. Call it on the network's event loop."""
        missing = {peer_id for fragment in self._ready() for peer_id in fragment.rounds.opener.missing}
        return set(self.context.delays.slow_peers()) or missing or self._stalled_stages

    def estimated_tokens(self) -> int:
        """Committed and not yet committed tokens of the whole swarm, for the learning-rate schedule. Pending tokens
        that others report count up to one round, which limits how far a false report can move the schedule."""
        certain = self.swarm_tokens() + max(self.pending(), default=0)
        credible = method_of(self.context.run).pace.credible_tokens(self.states())
        estimate = max(certain, min(self._trained_tokens, certain + credible))
        me = self.context.keypair.peer_id
        expected = (
            method_of(one.applier.run).pace.expected_tokens(one.ledger.state, me, one.ledger.pending_tokens)
            for one in self._ready()
        )
        return max(estimate, min(expected, default=0))

    def phase_tokens(self) -> int:
        """The progress that selects the phase in the run config. Unlike an estimate it never falls, which would reopen
        old sources. In a shortened run it is scaled to the planned length."""
        run = self.context.run
        tokens = self.swarm_tokens()
        if len(run.phases) < 2 or run.averaging.method.is_exact:
            return tokens
        tokens = self._phase_tokens = max(self._phase_tokens, self.estimated_tokens())
        return max(tokens, tokens * run.train.total_tokens // self.total_tokens())

    def learning_rate(self) -> float:
        """The learning rate of this peer's next inner step."""
        first = next((fragment.applier for fragment in self._ready()), None)
        run, history = (first.run, first.ledger.state.contributor_history) if first else (self.context.run, ())
        if self.total_tokens() < run.train.total_tokens:  # a short decay could be over before a commit has it
            run = self.changes().applied_to(self.context.run)
        changes = self.changes()
        cuts = max(0, self.own_rate_cuts - changes.rate_cuts) if changes.has_default_rate(self.context.run) else 0
        return self.rate_factor * RATE_CUT**cuts * outer_step.inner_rate(run, self.estimated_tokens(), history)

    def changes(self) -> Changes:
        """The owner's newest changes that this peer knows of, even if no commit has them yet."""
        return self.context.amendments.newest_changes(self.states())

    def is_complete(self) -> bool:
        """Whether the run has all its tokens or was stopped, and this peer is not about to get a rollback."""
        states = self._followed_states()
        if any(state.control.is_rolled_back_by(self.context.amendments.next_for(state)) for state in states):
            return False
        if states and any(map(self._scheduler.may_follow_rollback, self._ready())):
            return False
        return self.changes().is_stopped or self.swarm_tokens() >= self.total_tokens()

    async def wait_until_committed(self, *, deadline_s: float) -> bool:
        """Wait until everything that this peer trained is in commits or discarded. Returns False on timeout."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + deadline_s
        while any(self.pending()) and clock() < deadline and not self.context.awaited_company:
            await asyncio.sleep(TICK_S / 4)
        return not any(self.pending())

    def slowest_round_s(self) -> float:
        """The time that the bytes of a round of each fragment take on a slow line, and its arithmetic on a slow
        computer. It is 0 while this peer is too far behind to take part."""
        if self.awaited_state():
            return 0.0
        size = self.round_bytes() if self.context.directory.alive() else 0
        return 2 * size / result_fetcher.SLOW_BYTES_PER_S + sum(one.applier.slowest_compute_s for one in self._ready())

    def is_last_donor(self) -> bool:
        """Whether another peer is fetching a state from this one that no peer that stays could give it."""
        return any(map(self._is_last_donor_of, self._ready()))

    def is_uploading(self) -> bool:
        """Whether another peer's transfer from this one advances."""
        return self._latecomers.is_advancing()

    def _is_last_donor_of(self, fragment: FragmentAverager) -> bool:
        served = self._latecomers.being_served(fragment.index)
        if not any(peer_id in fragment.applier.known or self.context.run.trusts(peer_id) for peer_id in served):
            return False  # a stranger could keep this peer for ever
        staying = [status for status in self.context.directory.alive().values() if not status.leaving]
        versions = [tip.version for status in staying if (tip := status.tip(fragment.index)) is not None]
        return max(versions, default=-1) < fragment.ledger.state.version

    async def announce(self) -> None:
        """Notify the next openers immediately that there is something to average. Peers do so in `sync` runs, and when
        they leave."""
        openers = sorted(self._scheduler.first_openers() - {self.context.keypair.peer_id})
        await asyncio.gather(*(self.context.directory.exchange_status(peer_id) for peer_id in openers))

    # -- which fragments --------------------------------------------------------------------------------------------

    def dropping(self) -> list[int]:
        """Fragments that `remove` is about to take away."""
        return [fragment.index for fragment in self._ready() if fragment.lifecycle is Lifecycle.LEAVING]

    @property
    def awaits_holder(self) -> bool:
        """Whether `add` waits for the return of the only peer that has the fragment."""
        return self._rebuilder is not None and self._rebuilder.is_waiting

    async def add(
        self,
        index: int,
        layout: FragmentLayout,
        state: GlobalState,
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        trusted: bool = False,
    ) -> bool:
        """Add a fragment: download it first, then serve it and take part in its rounds. `parameters` are its working
        weights, which are at `state` now. `trusted` means that `state` is the run's initial state or a committed
        version, so it can be used if no peer has a newer one.

        Returns whether it was downloaded. Raises StateError if no peer can provide it; the fragment is then not added.
        """
        assert index not in self._fragments, f"fragment {index} is held already"
        fragment = self._fragments[index] = FragmentAverager(
            self.context, index, layout, state, parameters, on_applied=self._end_round, start_is_valid=trusted
        )
        self._handlers.register()
        self._size_buffers()
        try:
            downloaded = await self._sync(fragment.applier)
        except BaseException:
            fragment.enter(Lifecycle.GONE)
            del self._fragments[index]
            raise
        self.context.schedule_at_boundary(fragment.ledger.write_pending_updates)
        fragment.enter(Lifecycle.READY)
        self._scheduler.begin(fragment)
        self._tell_all()
        return downloaded

    async def remove(self, index: int, *, deadline_s: float) -> int:
        """Remove a fragment that has stopped training, once its drift is committed and another holder, if any, has that
        commit. Returns the tokens that were still pending after `deadline_s`, which are discarded."""
        fragment = self._fragments[index]
        fragment.enter(Lifecycle.LEAVING)
        self._tell_all()  # another holder may be the one to open the round
        loop = asyncio.get_running_loop()
        deadline = loop.time() + deadline_s + self.slowest_round_s()
        while (not self._may_go(fragment) and loop.time() < deadline) or self._is_last_donor_of(fragment):
            await asyncio.sleep(TICK_S)
            if not (fragment.ledger.pending_tokens or self._may_go(fragment)):  # a heartbeat would tell a second later
                await asyncio.gather(*map(self.context.directory.exchange_status, self._tips_elsewhere(index)))
        if self.spares is not None:
            await leave_copy(self.spares, fragment.applier)
        fragment.enter(Lifecycle.GONE)
        del self._fragments[index]
        self._size_buffers()
        await fragment.delete_files()
        self.synchronizer.unsaved.pop(index, None)
        await self.synchronizer.discard_download(StateShape.of(fragment.ledger.state))
        self._token_counter.on_released(index, fragment.ledger.state.tokens)
        self._refresh_counts()
        self._tell_all()
        return fragment.ledger.pending_tokens

    def _size_buffers(self) -> None:
        self.context.states.resize([fragment.ledger.state for fragment in self._fragments.values()])

    def _may_go(self, fragment: FragmentAverager) -> bool:
        if fragment.ledger.pending_tokens or self._scheduler.is_in_round(fragment):
            return False
        others = self._tips_elsewhere(fragment.index)
        return not others or any(tip.tokens >= fragment.ledger.state.tokens for tip in others.values())

    def _tips_elsewhere(self, index: int) -> dict[str, Tip]:
        statuses = self.context.directory.alive()
        return {peer_id: tip for peer_id, status in statuses.items() if (tip := status.tip(index)) is not None}

    def _followed_states(self) -> list[GlobalState]:
        """A dormant peer takes no part in a rollback: it downloads a newer state when it is admitted."""
        return [] if self.standby.is_dormant() else self.states()

    def _ready(self) -> list[FragmentAverager]:
        """A copy, since the training thread reads it while the network's thread adds and removes fragments."""
        return sorted((f for f in list(self._fragments.values()) if f.lifecycle.takes_part), key=lambda f: f.index)

    def _tell_all(self) -> None:
        """Send this peer's status now. Otherwise others would not invite it, or would wait for a fragment that it has
        removed."""
        directory = self.context.directory
        for peer_id in directory.alive():
            self.context.spawn(directory.exchange_status(peer_id))

    # -- what happens -----------------------------------------------------------------------------------------------

    def _end_round(self, fragment: FragmentAverager, commit: Commit, base: GlobalState) -> None:
        """End the rounds of a version and prepare the next, once its commit has been applied to `base`."""
        rounds, proposal, state = fragment.rounds, commit.proposal, fragment.ledger.state
        fragment.pin_if_split(commit, base)
        fragment.tidy_snapshots()

        # Learn from the round before leaving it. The reducers of a replayed commit have dropped its inputs.
        seconds = rounds.member.seconds_in(proposal.id)
        rounds.last_round_s = seconds or 0.0
        if seconds is not None:
            rounds.member.stragglers.record_round(seconds)
            if proposal.has_roster and proposal.opener != self.context.keypair.peer_id:
                rounds.opener.deadlines.committed(seconds)  # a seat opens too few rounds to learn from its own
            rounds.measure_absent(commit)
            rounds.checker.check_random_part(commit)

        # Leave it as an opener, a reducer and a member.
        rounds.opener.missing = set()
        rounds.opener.yield_to(proposal.id)
        rounds.member.reducer.end_version(commit)
        rounds.member.leave_version(commit)

        # Update what all fragments share.
        contributors = {one.peer_id: one.tokens for one in state.contributor_history}
        self.context.colleagues.add_contributors(self.context.run, contributors)
        self._latecomers.restart_served_count(fragment.index)
        has_company = len(commit.signers) > 1 and not self.synchronizer.backlog.behind()
        now = asyncio.get_running_loop().time()
        self.common_versions.choose_due_states(self.states(), now, has_company=has_company)
        self._scheduler.schedule_next_round(fragment, commit, now)

        # Decide whether this peer goes on training: by the roster, or else by the members' speeds.
        fragment.roster_watch.update_from_state(now, commit)
        if fragment.roster_watch.view is None:
            self.standby.surplus.measure_round([one.applier for one in self._ready()], commit)
        if fragment.roster_watch.view is not None or self.standby.surplus.stands_by:
            self.standby.poll()

    def _on_status(self, peer_id: str, status: Status) -> None:
        if not self.is_serving:
            return
        if status.caught and any(peer_id in fragment.applier.known for fragment in self._fragments.values()):
            self.context.reputation.on_accused(peer_id, status.caught)  # strangers could cost all peers many checks
        self._scheduler.on_status(peer_id, status)
        if asyncio.get_running_loop().time() - self._refreshed_at >= TOKENS_REFRESH_S:
            self._refresh_counts()

    def _refresh_counts(self) -> None:
        self._refreshed_at, statuses = asyncio.get_running_loop().time(), self.context.directory.alive()
        self.amendment_exchange.poll()
        self._lacks_trust = any(map(self.synchronizer.sources.lacks_trusted_holder, self._followed_states()))
        for fragment in self._ready():
            fragment.tidy_snapshots()
        self._trained_tokens = min((self._scheduler.trained_tokens(one, statuses) for one in self._ready()), default=0)
        if len(self._fragments) < self.context.run.fragments:
            self._token_counter.on_statuses(statuses.values())
        self._stalled_stages = stalled_stages(statuses, self.held())
