"""What a command learns before it changes or deletes a run: how far the mailbox and the live peers are, and who else
may be further. The copy in the home folder is stale whenever friends have trained without its peer."""

import asyncio
import contextlib
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from swarm.averaging.catch_up.tips import attested_tokens
from swarm.averaging.methods import method_of
from swarm.averaging.state.control import Amendment
from swarm.config import RunConfig
from swarm.errors import NetworkError, SwarmError
from swarm.features import run_callbacks
from swarm.home.control_socket import NotRunning, ask_peer, status_in_run
from swarm.home.home import Home, HomeInUse
from swarm.home.run_store import RunStore
from swarm.host.program import print_stderr
from swarm.network.access.membership import Membership
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.records import Status
from swarm.observer import Observer
from swarm.peer.invitations.access_file import load_access
from swarm.peer.invitations.run_key import deputy_of
from swarm.peer.join.remote import OwnerRemote
from swarm.peer.reports.contributor_book import read_names
from swarm.store.models import Wanted, newest_model, stored_progress
from swarm.ui.journal import last_progress
from swarm.units import printable

MAX_NAMED_MEMBERS = 5
TELL_PEERS_S = 10.0


@dataclass(frozen=True)
class RunSurvey:
    is_running: bool
    """Whether the owner's peer is in this run."""
    mailbox: OwnerRemote | None = None
    """It is None if the run has none, or if the owner's peer is in the run and so uses the mailbox itself."""
    observer: Observer | None = None
    """It is None if no peer answers."""
    mailbox_tokens: int = 0
    live_tokens: int = 0
    seconds_left: float | None = None
    """The time until the planned end, if the owner's peer is training."""
    trained_tokens: int = 0
    """This adds the work that is in no commit yet to `live_tokens`."""

    def furthest_tokens(self, store: RunStore, run: RunConfig) -> int:
        """The tokens of the furthest known copy, including the one in the run's `store`."""
        known = [self.live_tokens, self.mailbox_tokens, stored_progress(store, run, is_quick=True).tokens]
        if (progress := last_progress(store)) is not None:  # the swarm may have been ahead of the last checkpoint
            known.append(progress.swarm_tokens)
        return max(known)

    def tokens_at_stop(self, store: RunStore, run: RunConfig) -> int:
        """Tokens that the run's result must have if it stops now. Live peers are told of that at once."""
        return max(self.certain_tokens(store, run), self.live_tokens if self.observer is not None else 0)

    def certain_tokens(self, store: RunStore, run: RunConfig) -> int:
        """Tokens that the run's result must have. Unlike `furthest_tokens`, without rounds that a killed peer has lost
        since its checkpoint, or that a rollback discards."""
        stored = stored_progress(store, run, is_quick=True)
        if stored.awaits_rollback:
            return 0
        if not (stored.has_weights or self.is_running or store.schedule().rollback_number):
            return self.furthest_tokens(store, run)
        return stored.tokens if stored.is_whole else 0


def is_running(home: Home, run: RunConfig) -> bool:
    """Whether the home folder's peer is in this run, or is starting and has not named its run yet."""
    with contextlib.suppress(HomeInUse), Home.open(home.path):
        return False
    with contextlib.suppress(NotRunning):
        return ask_peer(home.path, "status").get("run_id") in (run.run_id, "")
    return True


def survey_own_peer(home: Home, run: RunConfig) -> RunSurvey:
    """Ask the running peer, whose files are out of date if its disk has been full."""
    progress = status_in_run(home.path, run.run_id).get("progress") or {}
    return RunSurvey(
        is_running=True,
        live_tokens=progress.get("swarm_tokens", 0),
        seconds_left=progress.get("seconds_left"),
        trained_tokens=progress.get("trained_tokens", 0),
    )


def _trained_tokens(run: RunConfig, statuses: Collection[Status]) -> int:
    """Committed and pending tokens of the fragment that has fewest."""
    pace = method_of(run).pace
    totals = []
    for index, committed in attested_tokens(statuses).items():
        pending = [tokens for status in statuses for tokens in status.pending[index : index + 1]]
        totals.append(committed + round(pace.pending_progress(pending)))
    return min(totals, default=0)


def absent_members(home: Home, run: RunConfig, present: Collection[str]) -> str:
    """The names of those who may have trained the owner's run and are not `present`, or an empty string."""
    store = home.run_store(run.run_id)
    owner = Keypair(home.key_bytes())
    members = Membership()
    members.enter(run, load_access(store))
    names = dict.fromkeys(members.memory.met, "") | read_names(store)
    for callback in run_callbacks():
        names = callback.known_members(home, run, names)
    absent = names.keys() - {*present, owner.peer_id, deputy_of(owner).peer_id}
    found = sorted(printable(names[one] or friendly_name(one)) for one in absent if not members.is_removed(one))
    more = len(found) - MAX_NAMED_MEMBERS
    return ", ".join(found[:MAX_NAMED_MEMBERS]) + (f" and {more} more" if more > 0 else "")


@contextlib.contextmanager
def survey_run(home: Home, run: RunConfig, *, timeout_s: float, collects: bool = True) -> Iterator[RunSurvey]:
    """Connect to the owner's run, and print who is or may be further. `collects`: download a further model from the
    mailbox."""
    store = home.run_store(run.run_id)
    keypair = Keypair(home.key_bytes())
    is_current = is_running(home, run)
    mailbox = None
    observer = None
    mailbox_tokens = 0
    live_tokens = 0
    present = set[str]()
    trained_tokens = 0
    with contextlib.ExitStack() as stack:
        if not is_current and (mailbox := _open_remote(home, run, stack)):
            mailbox_tokens = mailbox.collect(with_files=collects)
        addresses = [*(mailbox.online_maddrs if mailbox else []), *home.join_maddrs, *home.address_book]
        if any(is_current or not maddr.endswith(keypair.peer_id) for maddr in addresses):
            print_stderr("asking other peers for the run's progress ...")
            with contextlib.suppress(SwarmError):  # no peer of this run answers
                observer = stack.enter_context(
                    Observer(addresses, run_id=run.run_id, home=home.path, join_timeout_s=timeout_s)
                )
                observer.ask_everybody()
                present.update(observer.network.directory.online())
                alive = observer.network.directory.alive()
                live_tokens = min(attested_tokens(alive.values()).values(), default=0) or _resting_tokens(observer)
                trained_tokens = _trained_tokens(run, alive.values())
        own = stored_progress(store, run)
        if not is_current and not own.is_final:
            newest = newest_model(store, Wanted(run.fragments))
            own_rank = newest.rank[1] if newest.states else 0  # as the mailbox would count this copy
            for place, tokens in (("the mailbox", mailbox_tokens), ("the live swarm", live_tokens)):
                if tokens > own_rank:
                    print_stderr(f"note: {place} has {tokens:,} tokens, and your copy has {own.tokens:,}")
            if absent := absent_members(home, run, present):
                print_stderr(f"note: {absent} did not answer, and may be further than your {own.tokens:,} tokens")
        yield RunSurvey(is_current, mailbox, observer, mailbox_tokens, live_tokens, trained_tokens=trained_tokens)


def _resting_tokens(observer: Observer) -> int:
    """The tokens of the furthest model that a peer outside its hours has."""
    rests = [status.rest for status in observer.network.directory.resting().values() if status.rest is not None]
    return max((rest.rank for rest in rests if rest.is_whole), default=(0, 0))[1]


def _open_remote(home: Home, run: RunConfig, stack: contextlib.ExitStack) -> OwnerRemote | None:
    for callback in run_callbacks():
        if remote := stack.enter_context(callback.open_owner_remote(home, run)):
            return remote
    return None


def tell_peers(observer: Observer, amendment: Amendment) -> int:
    """Send the amendment to all online peers, and return how many have received it."""
    network = observer.network
    header = {"amendment": amendment.model_dump()}

    async def tell(peer_id: str) -> bool:
        try:
            answer, _ = await network.endpoint.call(peer_id, "amendment", header, deadline_s=TELL_PEERS_S)
        except NetworkError:
            return False
        return answer.get("amendment") == header["amendment"]

    async def tell_all() -> int:
        return sum(await asyncio.gather(*map(tell, network.directory.online())))

    return network.run(tell_all())
