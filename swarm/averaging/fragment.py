"""What a peer keeps for each fragment that it holds: lifecycle, ledger and rounds."""

import asyncio
import enum
from collections.abc import Callable, Mapping, Set
from functools import partial

import torch

from swarm.averaging.catch_up.donor import Donor
from swarm.averaging.catch_up.replayer import is_large
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.commits.messages import Commit
from swarm.averaging.commits.model_rank import ModelRank
from swarm.averaging.context import RoundContext
from swarm.averaging.progress import HolderProgress
from swarm.averaging.round.protocol import FragmentRounds
from swarm.averaging.seats.notices import RosterWatch
from swarm.averaging.state import outer_step
from swarm.averaging.state.drift import Drift, GradientAccumulator
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.events import Warning
from swarm.host.hardware.write_budget import ALL_WRITES

SPLIT_S = 6 * 3600
"""How long the state before a split is kept. After a longer one, a replay would save little."""


class Lifecycle(enum.Enum):
    """The stages of a fragment at one peer, from its download to its removal."""

    JOINING = "joining"
    """Its state is being downloaded: nothing of it is served or averaged yet."""
    READY = "ready"
    """It is trained, served and averaged."""
    LEAVING = "leaving"
    """This is like READY, but the peer is about to remove it, so its drift goes into a round soon."""
    GONE = "gone"
    """This peer has removed it, or could not download it."""

    @property
    def takes_part(self) -> bool:
        """Whether the fragment is served and averaged."""
        return self in (Lifecycle.READY, Lifecycle.LEAVING)


TRANSITIONS = {
    Lifecycle.JOINING: {Lifecycle.READY, Lifecycle.GONE},
    Lifecycle.READY: {Lifecycle.LEAVING},
    Lifecycle.LEAVING: {Lifecycle.GONE},
    Lifecycle.GONE: set[Lifecycle](),
}
"""The stages that may follow each stage."""


class FragmentAverager:
    """The ledger and rounds of one fragment at one peer. Its first stage is JOINING.

    `parameters` are the working weights. `on_applied` gets each applied commit and its base. `start_is_valid` means
    that `state` is the run's initial state or a committed version."""

    def __init__(
        self,
        context: RoundContext,
        holdings: Holdings,
        index: int,
        layout: FragmentLayout,
        state: GlobalState,
        parameters: Mapping[str, torch.nn.Parameter],
        *,
        on_applied: Callable[[FragmentAverager, Commit, GlobalState], None],
        start_is_valid: bool = True,
    ) -> None:
        averaging = context.run.averaging
        before_write = partial(context.before_write, index)
        work: Drift | GradientAccumulator
        if averaging.method.has_inner_steps:
            work = Drift(layout, parameters, before_write)
        else:
            keeps_error = averaging.bits < 32 and averaging.error_feedback > 0
            work = GradientAccumulator(layout, parameters, before_write, keeps_error=keeps_error)
        self.index = index
        self._amendments = context.amendments
        self.ledger = Ledger(state, work, context.retention, partial(outer_step.merge_base, context.run, layout))
        self.applier = CommitApplier(
            context,
            fragment=index,
            layout=layout,
            ledger=self.ledger,
            start_is_valid=start_is_valid,
            is_large=is_large(state),
            model_rank=ModelRank(context, holdings),
            on_applied=partial(on_applied, self),
        )
        self.rounds = FragmentRounds(context, self.applier, holdings)
        self.progress = HolderProgress(tokens_per_round=averaging.tokens_per_round)
        self.roster_watch = RosterWatch(context, self.applier)
        self.donor = Donor(self.served_states, asyncio.get_running_loop().time, context.saved)
        self.donor.resume(index)
        self._tidying: asyncio.Task[None] | None = None
        self._lifecycle = Lifecycle.JOINING

    @property
    def lifecycle(self) -> Lifecycle:
        """The fragment's place in its life cycle. Any thread may read it."""
        return self._lifecycle

    def enter(self, lifecycle: Lifecycle) -> None:
        """Enter the next stage. Raises RuntimeError if `TRANSITIONS` does not allow it."""
        if lifecycle not in TRANSITIONS[self._lifecycle]:
            raise RuntimeError(f"fragment {self.index} cannot go from {self._lifecycle.value} to {lifecycle.value}")
        self._lifecycle = lifecycle

    def poll(self, now: float, *, has_peers: bool, is_ending: bool) -> None:
        """Look for damage, absent voters and slow lines. `is_ending`: this peer has stopped training the fragment."""
        if has_peers and self.ledger.state.has_damaged_files:  # any read may have found that
            self.applier.mark_damaged("have changed on disk")
        self.applier.voters.poll(now)
        self.rounds.poll()
        self.rounds.member.uplinks.is_last_chance = is_ending

    def served_states(self) -> list[GlobalState]:
        previous = self.ledger.previous
        earlier = self._amendments.earlier_states.get(self.index)
        return [self.ledger.state, *(state for state in (previous, earlier) if state is not None)]

    def tidy_snapshots(self) -> None:
        """Free the memory and the disk space of states that are only kept for downloads."""
        if (self._tidying is None or self._tidying.done()) and self.donor.is_untidy():
            self._tidying = self.applier.context.spawn(self._tidy())

    async def delete_files(self) -> None:
        """Delete what was kept for other peers, unless the next start may continue a download."""
        if self._tidying is not None:
            await asyncio.wait([self._tidying])
        if self.donor.is_in_use() and self.lifecycle.takes_part and not self.applier.is_final():
            await self.applier.results.log.flush()
            return
        await self.donor.clear()
        await self.applier.results.log.clear(until=self.ledger.state.version)

    async def _tidy(self) -> None:
        try:
            await self.donor.tidy()
        except OSError as error:
            text = f"this peer cannot keep weights for a peer that is catching up: {error.strerror}"
            self.applier.context.emit(Warning(f"{text}. Free some disk space"))

    def is_cut_off(self, present: Set[str], last: Commit | None) -> bool:
        """Return whether most signers of the `last` commit have fallen silent without leaving, and may go on elsewhere.
        Of two equal sides, that without the highest peer id is cut off."""
        if last is None or not self.applier.is_large or last.signers <= present:
            return False
        silent = self.applier.context.directory.silent()
        lost = {peer_id for peer_id in last.signers - present if peer_id in silent and not silent[peer_id].leaving}
        here = last.signers & present
        return (len(lost), max(lost, default="")) > (len(here), max(here, default=""))

    def pin_if_split(self, commit: Commit, base: GlobalState) -> None:
        """Keep the base of a commit that may fork the history, so that the other side's commits can be replayed."""
        may_fork = self.is_cut_off(commit.signers, self.applier.history.commit(base.version))
        if may_fork and ALL_WRITES.allows(base.num_bytes) and self.applier.context.precautions.spend(base.num_bytes):
            self.donor.pin(base, SPLIT_S)
