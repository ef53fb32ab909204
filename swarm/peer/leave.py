"""Leaving without a loss: what this peer has learned goes into rounds, other peers get the states that they lack, and
peers that leave together end with the same weights."""

import asyncio
from collections.abc import Callable, Iterable

from swarm.averaging.averager import Averager
from swarm.averaging.commits import result_fetcher
from swarm.events import Activity, Check, Event
from swarm.host import operations
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.network import Network
from swarm.network.wire.records import Status, Tip
from swarm.peer.succession import bases_only_here
from swarm.units import format_count
lazy from swarm.peer.spare_bases import SpareBases

FINAL_ROUND_S = 30.0
"""A peer waits this long for a round with its last contribution, in addition to the time that its bytes may take."""
HAND_OVER_S = 20.0
"""It waits this long for other peers, since those that leave as well may still have microbatches under way."""
LINGER_S = 1.0
"""It stays this long unless all peers have noticed the end of the run, since they notice it at different moments."""
HANDOVER_POLL_S = 0.3
CUT_OFF_POLL_S = 1.0
LAST_DONOR = "once another peer has the newest weights, which only this one can give; Ctrl+C again quits now"
ONLY_BASE = (
    "once another peer has the frozen model's layers that only this one can give; Ctrl+C again quits now, and the"
    " others then wait for this peer"
)
COST = "the others then lack {} tokens of training until this peer returns"


async def notify_alive_peers(directory: PeerDirectory) -> None:
    """Exchange statuses with every peer that is alive now, without waiting for the next heartbeat."""
    await asyncio.gather(*(directory.exchange_status(peer_id) for peer_id in directory.alive()))


def is_cut_off(network: Network) -> bool:
    """Return whether the daemon has ended, as after a signal to a whole job, although there were other peers.

    A round without them would fork the history, and lose work that the next start can still offer to them."""
    return not network.daemon_alive() and bool(network.directory.alive() or network.directory.silent())


async def finish_last_round(averager: Averager, network: Network, *, stays: bool) -> int:
    """Run `hand_over` and show its progress. Give it up if the peer is cut off meanwhile."""
    averager.begin_leaving()
    task = averager.context.spawn(hand_over(averager, network.directory, stays=stays))
    with operations.track("finishing the last round", len(averager.held()), "fragments") as operation:
        while not task.done():
            if is_cut_off(network):
                task.cancel()
                return 0
            operation.done = operation.total - sum(map(bool, averager.pending()))
            operations.advance()  # The waits of a hand-over have limits of their own.
            await asyncio.wait([task], timeout=CUT_OFF_POLL_S)
    return task.result()


async def hand_over(averager: Averager, directory: PeerDirectory, *, stays: bool = True) -> int:
    """Put this peer's last work into a round, after training has ended. Returns the number of tokens that no round took
    in time. With `stays`, the last peer with the newest weights serves them for as long as their transfer advances."""
    await directory.exchange_all_statuses()
    if averager.lacks_intact_copy():  # no round can succeed, and no drift can be saved
        return 0
    await averager.wait_until_committed(deadline_s=FINAL_ROUND_S + averager.slowest_round_s())
    if averager.standby.duty == "surplus":  # it would wait for rounds that it does not follow
        return max(averager.pending(), default=0)
    loop = asyncio.get_running_loop()
    soonest = loop.time() + LINGER_S
    deadline = loop.time() + HAND_OVER_S
    # In an open run, anybody can claim to keep a spare copy.
    spares_until = loop.time() + sum(state.num_bytes for state in averager.states()) / result_fetcher.SLOW_BYTES_PER_S
    has_told = False
    missing = 0
    while directory.alive() and loop.time() < deadline:
        await notify_alive_peers(directory)
        statuses = directory.alive().values()
        tips = averager.tips()
        needed = any(needs_us(status, tips) for status in statuses) or spares_need_us(statuses, tips)
        missing = 0 if averager.is_complete() else tokens_only_here(statuses, tips)
        renews_spares = spares_need_us(statuses, tips) and averager.is_uploading() and loop.time() < spares_until
        is_last_donor = stays and (renews_spares or averager.is_last_donor()) and not averager.is_complete()
        needed = needed or is_last_donor or (surplus_needs_us(statuses) and not averager.is_complete())
        has_ended_for_all = averager.is_complete() and all(status.leaving for status in statuses)
        if not needed and (has_ended_for_all or loop.time() >= soonest):
            break
        if is_last_donor:
            deadline = loop.time() + HAND_OVER_S
            if not has_told:
                has_told = True
                averager.context.emit(Activity("leaving", f"{LAST_DONOR}, and {COST.format(format_count(missing))}"))
        await asyncio.sleep(HANDOVER_POLL_S)
    if missing:
        text = f"no other peer has taken the newest weights; {COST.format(format_count(missing))}"
        averager.context.emit(Check("hand-over", text, 0.0))
    return max(averager.pending(), default=0)


async def hand_over_base(
    bases: SpareBases, own_status: Callable[[], Status], directory: PeerDirectory, emit: Callable[[Event], None]
) -> None:
    """Serve the parts of the frozen base that only this peer has, while a peer with room for one can be expected to
    ask, and then for as long as the transfer advances."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + HAND_OVER_S
    latest = deadline + sum(bases.sizes) / result_fetcher.SLOW_BYTES_PER_S  # or a stranger could keep it for ever
    has_told = False
    while loop.time() < min(deadline, latest):
        statuses = directory.alive()
        lacking = bases_only_here(own_status(), statuses.values())
        if not any(_may_keep(status, bases.sizes[index]) for status in statuses.values() for index in lacking):
            return
        if bases.is_sending():
            deadline = loop.time() + HAND_OVER_S
        if not has_told:
            has_told = True
            emit(Activity("leaving", ONLY_BASE))
        operations.advance()  # this wait has limits of its own
        await asyncio.sleep(HANDOVER_POLL_S)
        await notify_alive_peers(directory)


def _may_keep(status: Status, size: int) -> bool:
    """A trainer that is still joining has not said yet how much room it has."""
    return status.role == "trainer" and not status.leaving and (status.bases is None or status.bases.room_bytes >= size)


def tokens_only_here(statuses: Iterable[Status], tips: list[Tip | None]) -> int:
    """The most tokens of a fragment that none of the trainers that stay has, or 0 if none stays."""
    staying = [status for status in statuses if status.role == "trainer" and not status.leaving]
    missing = 0
    for index, ours in enumerate(tips if staying else ()):
        copies = [status.tip(index) or status.spare(index) for status in staying]
        if ours is not None:
            missing = max(missing, ours.tokens - max(copy.tokens if copy else 0 for copy in copies))
    return missing


def surplus_needs_us(statuses: Iterable[Status]) -> bool:
    """Whether only surplus peers stay. One of them is about to catch up, and to take this peer's place."""
    return {status.duty for status in statuses if status.held() and not status.leaving} == {"surplus"}


def spares_need_us(statuses: Iterable[Status], tips: list[Tip | None]) -> bool:
    """Whether this peer is the last one to hold a fragment, and the peers that stay have only old spare copies of it.
    They fetch the newest state as soon as they hear that this peer leaves. `tips`: of this peer."""
    staying = [status for status in statuses if not status.leaving]
    for index, ours in enumerate(tips):
        copies = [copy for status in staying if (copy := status.spare(index)) is not None]
        held = any(status.tip(index) is not None for status in staying)
        if ours is not None and copies and not held and max(copy.tokens for copy in copies) < ours.tokens:
            return True
    return False


def needs_us(status: Status, tips: list[Tip | None]) -> bool:
    """Whether to stay for another peer, by the fragments that both hold. One reason is that it lacks a round that this
    peer has. If it leaves as well, two more are that it has not finished (it trains, or has a contribution pending), or
    that it has a round that this peer lacks. So peers that leave together end with the same weights. `tips`: of this
    peer."""
    if status.is_dormant:
        return False  # it has no seat, and does not follow the rounds
    both = [
        (theirs.tokens, ours.tokens, pending)
        for theirs, ours, pending in zip(status.tips, tips, status.pending, strict=False)
        if theirs is not None and ours is not None
    ]
    behind = any(theirs < ours for theirs, ours, _ in both)
    ahead = any(theirs > ours for theirs, ours, _ in both)
    busy = any(pending for _, _, pending in both) or (bool(both) and status.tokens_per_s > 0)
    return behind or (status.leaving and (ahead or busy))
