"""The entry point of averaging, for all fragments that one peer holds.

Each peer has one instance, which runs on the network's event loop. Training asks `gate` before each inner step, and
calls `trained` after it. A peer may hold all fragments of the run or some of them, and `add` and `remove` change which
ones while it runs.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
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
from swarm.averaging.gate import UNFIT_WEIGHTS, Gate
from swarm.averaging.handlers import RequestHandlers
from swarm.averaging.held import HeldFragments
from swarm.averaging.methods import method_of
from swarm.averaging.run_view import RunView
from swarm.averaging.scheduler import TICK_S, RoundScheduler
from swarm.averaging.seats.standby import Standby
from swarm.averaging.spares.initial_model import InitialModel
from swarm.averaging.spares.keeper import SpareKeeper
from swarm.averaging.spares.last_holders import LastHolders, leave_copy
from swarm.averaging.spares.rebuild import Rebuilder
from swarm.averaging.spares.serving import SpareCopies, Store
from swarm.averaging.state.control import Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.status_waits import StatusWaits
from swarm.host import operations
from swarm.model.specs import FragmentSpec
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import Status, Tip

TOKENS_REFRESH_S = 1.0
"""The interval between two updates of the swarm's token count."""


class Averager(RunView):
    """Averages the fragments that this peer holds with their other holders.

    It owns its state: other code asks it or calls its methods, and assigns to none of its attributes."""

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
        initial_model: InitialModel | None = None,
    ) -> None:
        """Prepare the rounds of the held fragments. Call `sync_all` next, and then `start`.

        Args:
            context: The run, this peer's identity and links, and what the rounds of all fragments share.
            layouts: The layout of each fragment of the run, by its index.
            states: The state of each held fragment, by its index.
            parameters: The working weights of the held fragments, by the names in their layouts.
            commits: What the method `commits` returned before a restart.
            invalid_starts: The fragments whose state is not the run's, and must be downloaded first.
            keep_left_history: Saves the states of a history that this peer leaves for another.
            spare_store: Keeps copies of the fragments that this peer does not hold.
            specs: The layers of each fragment of the run.
            initial_model: Without it and `specs`, lost fragments are not rebuilt.
        """
        self.context = context
        held = HeldFragments(context)
        self._fragments = held
        self._token_counter = SwarmTokenCounter(context.run.fragments)
        self._trained_tokens = 0
        """All holders of this peer's fragments have reported this many committed and pending tokens."""
        self._refreshed_at = float("-inf")
        self._tick_task: asyncio.Task[None] | None = None
        self.rebuilt: list[int] = []
        """These fragments were lost, and this peer has recreated them."""
        self.common_versions = CommonVersions()

        # Catching up, and spare copies.
        sync = Synchronizer(context, held, keep_left_history)
        self.synchronizer = sync
        self._latecomers = Latecomers()
        self._follower = CommitFollower(context, sync, self._latecomers)
        self.amendment_exchange = AmendmentExchange(context, sync, held)
        self.spares: SpareCopies | None = None
        self._spare_keeper: SpareKeeper | None = None
        if spare_store is not None:
            self._spare_keeper = SpareKeeper(context, spare_store, layouts, sync, held, initial_model)
            self.spares = self._spare_keeper.copies
        self.last_holders = LastHolders(context, specs, held, self._spare_keeper)
        self._rebuilder: Rebuilder | None = None
        if initial_model is not None and specs:
            self._rebuilder = Rebuilder(context, sync, specs, layouts, self.last_holders, held, initial_model)

        # Rounds.
        self.standby = Standby(context, held, sync.backlog, self._spare_keeper)
        self._waits = StatusWaits(context.gate, held, sync.sources)
        self._scheduler = RoundScheduler(context, held, self._follower, self.standby, self._waits)
        self._handlers = RequestHandlers(context, held, self.spares, self._latecomers, sync.backlog)
        for index, state in sorted(states.items()):
            fragment = self._hold(index, layouts[index], state, parameters, is_valid=index not in invalid_starts)
            if index in commits:
                fragment.applier.history.remember(commits[index], state.version, state.digest)
            self._serve(fragment)
        self._handlers.register()
        self._size_buffers()

    @property
    def gate(self) -> Gate:
        """The gate that decides whether this peer trains."""
        return self.context.gate

    @property
    def is_serving(self) -> bool:
        """Whether this peer has the swarm's state and takes part in rounds."""
        return self._fragments.is_serving

    @property
    def leaving(self) -> bool:
        """Whether `begin_leaving` has been called."""
        return self._fragments.is_leaving

    def begin_leaving(self) -> None:
        """Record that training has stopped for good, so that the remaining drift goes into a round at once."""
        self._fragments.is_leaving = True

    async def sync_all(self) -> int:
        """Bring every held fragment to the swarm's newest tip. Call it before `start`.

        Returns:
            The number of fragments that were downloaded.

        Raises:
            StateError: A newer tip exists, and no peer can give it.
        """
        self.synchronizer.backlog.is_joining = not self.is_serving
        appliers = self._fragments.appliers()
        stored = sum(one.results.log.num_commits_after(one.ledger.state.version) for one in appliers)
        with operations.track("repeating the rounds since the checkpoint" if stored else "", stored, "rounds"):
            return sum(await asyncio.gather(*map(self._sync, appliers)))

    async def _sync(self, applier: CommitApplier) -> bool:
        """Take this peer's own spare copy, rebuild the fragment, or download it. Returns whether it was downloaded."""
        if self.spares is not None:
            own_copy = await self.spares.load(applier.fragment, applier.ledger.state.tokens)
            if own_copy is not None:
                await applier.adopt(own_copy)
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
        better_than = own if applier.start_is_valid else None
        copy = await self.synchronizer.fetch(StateShape.of(own), better_than=better_than)
        if copy is not None:
            await applier.adopt(copy)

    def can_add(self, index: int) -> bool:
        """Return whether this peer can begin to hold the fragment.

        It cannot if it would take the fragment from none of its holders, or if the swarm waits for one."""
        is_refused = self._tips_elsewhere(index) and self.synchronizer.sources.has_only_unknown_holders(index)
        return not is_refused and index not in self.last_holders.awaited

    def start(self) -> None:
        """Begin to open rounds and to take part in others'."""
        self._fragments.is_serving = True
        self.synchronizer.backlog.is_joining = False
        self.standby.poll()
        self.context.directory.subscribe(on_status=self._on_status)
        for fragment in self._fragments.values():
            self._scheduler.begin(fragment)
        self._refresh_counts()
        self._tick_task = asyncio.create_task(self._scheduler.tick_forever())
        self.standby.start_or_pause_spares()
        if self._rebuilder is not None:
            self.last_holders.poll()
            self.context.spawn(self.last_holders.poll_forever())

    def keep_all_copies(self, tokens: Mapping[int, int]) -> None:
        """Copy every fragment, and not only the assigned ones. `tokens` describes the copies that this peer has
        already."""
        assert self._spare_keeper is not None
        self._spare_keeper.keeps_all = True
        for index, count in tokens.items():
            self._token_counter.on_released(index, count)

    async def stop(self) -> None:
        """End all rounds and transfers, and delete the files that were kept for other peers."""
        self._fragments.is_serving = False
        tasks = [self._tick_task, *self.context.tasks]
        await cancel_and_wait([task for task in tasks if task is not None])
        for fragment in list(self._fragments.values()):
            await fragment.delete_files()

    # -- what training sees -----------------------------------------------------------------------------------------

    def trained(self, tokens: int, gradients: Mapping[str, torch.Tensor] | None = None) -> None:
        """Record an inner step of all fragments. Call it on the training thread.

        Args:
            tokens: The tokens of the step.
            gradients: In a `sync` run, the gradients that the next round averages instead of the drift.
        """
        for fragment in self._fragments.ready():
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
            if not any(fragment.rounds.is_in_round() for fragment in self._fragments.values()):
                return
            await asyncio.sleep(TICK_S / 20)

    def discard_drift(self) -> None:
        """Give up what is in no commit, except for fragments that are in a round."""
        for fragment in self._fragments.ready():
            if fragment.ledger.pending_tokens and not fragment.rounds.is_in_round():
                fragment.applier.discard_surplus()

    def states(self) -> list[GlobalState]:
        """Return the states of the fragments held, in their order in the run."""
        return self._fragments.states()

    def ledgers(self) -> dict[int, Ledger]:
        """Return the ledger of each held fragment, by its index."""
        return {fragment.index: fragment.ledger for fragment in self._fragments.ready()}

    def appliers(self) -> list[CommitApplier]:
        """Return the appliers of the held fragments, in their order in the run."""
        return [fragment.applier for fragment in self._fragments.ready()]

    def commits(self, states: Iterable[GlobalState]) -> dict[int, list[Commit]]:
        """Return the commits that led to these states of this peer, by fragment (`CommitHistory.leading_to`)."""
        held = {fragment.index: fragment.applier.history for fragment in self._fragments.ready()}
        return {s.fragment: held[s.fragment].leading_to(s.version, s.digest) for s in states if s.fragment in held}

    def pending(self) -> list[int]:
        """Return the tokens that are in no commit yet, for each fragment of the run. The list is empty if `tips` is."""
        held = {fragment.index: fragment.ledger.pending_tokens for fragment in self._fragments.ready()}
        if not self.is_serving or not held:
            return []
        return [held.get(index, 0) for index in range(self.context.run.fragments)]

    def round_bytes(self) -> int:
        """Return the usual size of one contribution to each fragment that this peer holds."""
        return sum(fragment.rounds.member.uplinks.contribution_bytes for fragment in self._fragments.ready())

    def abstains(self) -> list[int]:
        """Return the fragments of which this peer opposes no new version, since it may have missed some."""
        return [applier.fragment for applier in self.appliers() if applier.is_damaged or applier.voters.abstains()]

    def lacks_intact_copy(self) -> bool:
        """Return whether the files of a state are damaged, and no other peer can restore it."""
        return any(state.has_damaged_files and not self.synchronizer.may_restore(state) for state in self.states())

    def swarm_tokens(self) -> int:
        """Return the committed tokens of the fragment that has fewest. Other holders report those that this peer
        lacks."""
        own = {state.fragment: state.tokens for state in self.states()}
        return max(self._token_counter.swarm_tokens(own), self.standby.tokens)  # waiting neighbors have old states

    def awaited_peers(self) -> set[str]:
        """Return the peers that are known to hold up rounds. Call it on the network's event loop."""
        missing = {peer_id for fragment in self._fragments.ready() for peer_id in fragment.rounds.opener.missing}
        return set(self.context.delays.slow_peers()) or missing or self._waits.stalled_stages

    def estimated_tokens(self) -> int:
        """Return the committed and the pending tokens of the whole swarm, for the schedule.

        Pending tokens that others report count up to one round, which limits how far a false report can move it."""
        certain = self.swarm_tokens() + max(self.pending(), default=0)
        credible = method_of(self.context.run).pace.credible_tokens(self.states())
        estimate = max(certain, min(self._trained_tokens, certain + credible))
        me = self.context.keypair.peer_id
        expected = (
            method_of(one.applier.run).pace.expected_tokens(one.ledger.state, me, one.ledger.pending_tokens)
            for one in self._fragments.ready()
        )
        return max(estimate, min(expected, default=0))

    def changes(self) -> Changes:
        """Return the owner's newest changes that this peer knows of, even if no commit has them yet."""
        return self.context.amendments.newest_changes(self.states())

    def is_complete(self) -> bool:
        """Return whether the run has all its tokens or was stopped, and this peer is not about to get a rollback."""
        states = self._fragments.followed_states()
        if any(state.control.is_rolled_back_by(self.context.amendments.next_for(state)) for state in states):
            return False
        if states and any(map(self._scheduler.may_follow_rollback, self._fragments.ready())):
            return False
        return self.changes().is_stopped or self.swarm_tokens() >= self.total_tokens()

    async def wait_until_committed(self, *, deadline_s: float) -> bool:
        """Wait until everything that this peer has trained is in commits or discarded.

        Args:
            deadline_s: The longest wait. A returning peer does not wait at all, since it joins no round.

        Returns:
            Whether nothing is pending any more.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + deadline_s
        while any(self.pending()) and clock() < deadline and not self.context.is_returning:
            await asyncio.sleep(TICK_S / 4)
        return not any(self.pending())

    def slowest_round_s(self) -> float:
        """Return the time that the bytes of a round of each fragment take on a slow line, and its arithmetic on a slow
        computer. It is 0 while this peer is too far behind to take part."""
        if self.gate.is_held_for(*UNFIT_WEIGHTS):
            return 0.0
        size = self.round_bytes() if self.context.directory.alive() else 0
        transfer_s = 2 * size / result_fetcher.SLOW_BYTES_PER_S
        compute_s = sum(applier.slowest_compute_s for applier in self.appliers())
        return transfer_s + compute_s

    def is_last_donor(self) -> bool:
        """Return whether another peer is fetching a state from this one that no peer that stays could give it."""
        return any(map(self._is_last_donor_of, self._fragments.ready()))

    def is_uploading(self) -> bool:
        """Return whether another peer's transfer from this one advances."""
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
        """Return the fragments that `remove` is about to take away."""
        return [fragment.index for fragment in self._fragments.ready() if fragment.lifecycle is Lifecycle.LEAVING]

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
        """Add a fragment: download it first, then serve it and take part in its rounds.

        Args:
            index: The fragment's index in the run.
            layout: The names and shapes of its tensors.
            state: The state at which its working weights are now.
            parameters: Its working weights.
            trusted: Whether `state` is the run's initial state or a committed version, and so can be used if no
                peer has a newer one.

        Returns:
            Whether the fragment was downloaded.

        Raises:
            StateError: No peer can provide the fragment, which is then not added.
        """
        assert index not in self._fragments, f"fragment {index} is held already"
        fragment = self._hold(index, layout, state, parameters, is_valid=trusted)
        self._handlers.register()
        self._size_buffers()
        try:
            downloaded = await self._sync(fragment.applier)
        except BaseException:
            fragment.enter(Lifecycle.GONE)
            del self._fragments[index]
            raise
        self.context.schedule_at_boundary(fragment.ledger.write_pending_updates)
        self._serve(fragment)
        self._scheduler.begin(fragment)
        self._tell_all()
        return downloaded

    async def remove(self, index: int, *, deadline_s: float) -> int:
        """Remove a fragment that has stopped training.

        It stays until its drift is committed, and another holder, if there is any, has that commit.

        Args:
            index: The fragment's index in the run.
            deadline_s: How long to wait for that, in addition to the time of a slow round.

        Returns:
            The tokens that were still pending at the deadline, which are discarded.
        """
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
        self.standby.remove_watch(index)
        self.synchronizer.backlog.update_gate()
        self._size_buffers()
        await fragment.delete_files()
        self.synchronizer.unsaved.pop(index, None)
        await self.synchronizer.discard_download(StateShape.of(fragment.ledger.state))
        self._token_counter.on_released(index, fragment.ledger.state.tokens)
        self._refresh_counts()
        self._tell_all()
        return fragment.ledger.pending_tokens

    def _hold(
        self,
        index: int,
        layout: FragmentLayout,
        state: GlobalState,
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        is_valid: bool,
    ) -> FragmentAverager:
        fragment = FragmentAverager(
            self.context,
            self._fragments,
            index,
            layout,
            state,
            parameters,
            on_applied=self._end_round,
            start_is_valid=is_valid,
        )
        self._fragments[index] = fragment
        return fragment

    def _serve(self, fragment: FragmentAverager) -> None:
        fragment.enter(Lifecycle.READY)
        self.standby.add_watch(fragment.roster_watch)
        self.synchronizer.backlog.update_gate()

    def _size_buffers(self) -> None:
        self.context.states.resize([fragment.ledger.state for fragment in self._fragments.values()])

    def _may_go(self, fragment: FragmentAverager) -> bool:
        if fragment.ledger.pending_tokens or fragment.rounds.is_in_round():
            return False
        others = self._tips_elsewhere(fragment.index)
        return not others or any(tip.tokens >= fragment.ledger.state.tokens for tip in others.values())

    def _tips_elsewhere(self, index: int) -> dict[str, Tip]:
        statuses = self.context.directory.alive()
        return {peer_id: tip for peer_id, status in statuses.items() if (tip := status.tip(index)) is not None}

    def _tell_all(self) -> None:
        """Send this peer's status now. Otherwise others would not invite it, or would wait for a fragment that it has
        removed."""
        directory = self.context.directory
        for peer_id in directory.alive():
            self.context.spawn(directory.exchange_status(peer_id))

    # -- what happens -----------------------------------------------------------------------------------------------

    def _end_round(self, fragment: FragmentAverager, commit: Commit, base: GlobalState) -> None:
        """End the rounds of a version and prepare the next, once its commit has been applied to `base`."""
        rounds = fragment.rounds
        proposal = commit.proposal
        state = fragment.ledger.state
        fragment.pin_if_split(commit, base)
        fragment.tidy_snapshots()

        # Learn from the round before leaving it. The reducers of a replayed commit have dropped its inputs.
        seconds = fragment.applier.attendance.seconds_in(proposal.id)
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
        if self._awaits_last_stages():  # Heartbeats would bring the end of the run only seconds later.
            for peer_id in self.context.directory.alive():
                self.context.spawn(self.context.directory.exchange_status(peer_id))

        # Decide whether this peer goes on training: by the roster, or else by the members' speeds.
        fragment.roster_watch.update_from_state(now, commit)
        if fragment.roster_watch.view is None:
            self.standby.surplus.measure_round(self.appliers(), commit)
        if fragment.roster_watch.view is not None or self.standby.surplus.stands_by:
            self.standby.poll()

    def _on_status(self, peer_id: str, status: Status) -> None:
        if not self.is_serving:
            return
        if status.caught and any(peer_id in fragment.applier.known for fragment in self._fragments.values()):
            self.context.reputation.on_accused(peer_id, status.caught)  # strangers could cost all peers many checks
        self._scheduler.on_status(peer_id, status)
        if asyncio.get_running_loop().time() - self._refreshed_at >= TOKENS_REFRESH_S or self._awaits_last_stages():
            self._refresh_counts()

    def _awaits_last_stages(self) -> bool:
        """Return whether this peer's fragments have all tokens of the run, and those of another stage may not."""
        own_tokens = min((state.tokens for state in self.states()), default=0)
        return own_tokens >= self.total_tokens() > self.swarm_tokens()

    def _refresh_counts(self) -> None:
        self._refreshed_at = asyncio.get_running_loop().time()
        statuses = self.context.directory.alive()
        self.amendment_exchange.poll()
        for fragment in self._fragments.ready():
            fragment.tidy_snapshots()
        self._trained_tokens = min(
            (self._scheduler.trained_tokens(one, statuses) for one in self._fragments.ready()), default=0
        )
        if len(self._fragments) < self.context.run.fragments:
            self._token_counter.on_statuses(statuses.values())
        self._waits.review(statuses)
