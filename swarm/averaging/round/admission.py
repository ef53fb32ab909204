"""Which peers without a seat apply for one, which of them the members of a round endorse, and whom an opener invites.

All peers draw a ticket from the roster's seeds. Only those with a low ticket apply, so the seats hear of a few dozen
applicants however large the swarm is. The opener lists the best ones, each member signs those that it ranks highly
itself, and the commit admits the applicants that most of the committee has endorsed (state/roster.py). So an opener can
delay an applicant, but cannot bring in its friends.

Where seats go by speed, members also endorse *challengers* for a trial: peers whose devices are far faster than the
slowest trainer's. They know that only from statuses, so a challenger wins nothing until commits support its speed.

Anybody can make keys until one has a low ticket. So members rank applicants by the network that they connect from.
"""

import statistics
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from swarm.averaging.commits.messages import RoundProposal, Seating
from swarm.averaging.context import RoundContext
from swarm.averaging.state import policy
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.roster import (
    DRAW_ROUNDS,
    MIN_TERM_ROUNDS,
    TRIAL_ROUNDS,
    Roster,
    guest_places,
    is_owner,
    lot,
    reserve_places,
    trial_places,
)
from swarm.config import RunConfig
from swarm.config.averaging import MAX_SEATS
from swarm.network.transport.connection_limits import network_of
from swarm.network.wire.records import Status

WINNERS_PER_PLACE = 2
"""The number of winners of one draw for each place in the reserve or free seat"""
MAX_DOUBLINGS = 4
"""The most doublings of the number of winners. The limit bounds the links of the committee if no newcomer can get a
seat for another reason"""
MAX_VERSIONS_BEHIND = 2
"""A peer that is further behind is still downloading"""
CHALLENGE_RATIO = 2
"""A challenger announces this many times the speed of the slowest trainer"""
CHALLENGER_ODDS = 4
"""Its tickets win this many times as often"""


def winning_ticket(run: RunConfig, roster: Roster, holders: float) -> float:
    """The highest ticket that wins among this many holders. From 1 on, all do. It doubles with each draw for which a
    place has been vacant or the end of a term overdue without any successor, since most holders may be keys that never
    train."""
    places = reserve_places(run.averaging.seats) + run.averaging.seats - len(roster.committee)
    proven = [seat for seat in roster.seats if seat.role == "trainer" and seat.was_active]
    ages = [seat.rounds for seat in proven if not is_owner(run, seat.peer_id)] or [0]
    waited = roster.vacant_rounds if roster.by_speed else max(0, min(min(ages), max(ages) - MIN_TERM_ROUNDS))
    doublings = min(MAX_DOUBLINGS, waited // DRAW_ROUNDS)
    return (WINNERS_PER_PLACE * places << doublings) / max(1.0, holders - len(roster.seats))


def flops_to_beat(run: RunConfig, roster: Roster, flops: Mapping[str, float]) -> float:
    """What a challenger must announce; 0 if nobody can challenge. The supported tokens say which trainer is the
    slowest. The trainers' `flops` only convert them, by their median, so no single status decides."""
    measured = [seat for seat in roster.seats if seat.speed and seat.rounds >= TRIAL_ROUNDS]
    ratios = [flops[seat.peer_id] / seat.speed for seat in measured if flops.get(seat.peer_id)]
    slowest = min((seat.speed for seat in measured if not is_owner(run, seat.peer_id)), default=0)
    return CHALLENGE_RATIO * slowest * statistics.median(ratios) if ratios else 0.0


def is_challenger(roster: Roster, peer_id: str, flops: float, to_beat: float) -> bool:
    return roster.by_speed and flops > to_beat > 0 and peer_id not in roster.tried


def chosen_by_speed(run: RunConfig, roster: Roster, ranked: Sequence[str], challengers: Collection[str]) -> list[str]:
    """Whom to endorse if seats go by speed: the challengers in the reserve for a trial, and of the `ranked` peers
    outside the roster those for which there is a place or which may displace a peer of the reserve."""
    most = trial_places(run.averaging.seats)
    in_reserve = [peer_id for peer_id in roster.with_role("reserve") if peer_id in challengers]
    outside = [peer_id for peer_id in ranked if peer_id in challengers][:most]
    others = [peer_id for peer_id in ranked if peer_id not in outside]
    return [*in_reserve, *outside, *others[: max(0, roster.open_places(run) - len(outside))]][:MAX_SEATS]


def seating_for(context: RoundContext, state: GlobalState) -> Seating | None:
    """What an opener adds to the round that follows `state`."""
    run = context.run
    roster = state.control.roster
    applicants = ranked_applicants(context, state)
    rotates = context.has_personal_texts()
    if roster is None:
        return Seating(roster="", tokens=state.tokens, applicants=applicants, rotates=rotates) if applicants else None
    if roster.by_speed:
        applicants = chosen_by_speed(run, roster, applicants, _challengers(context, state))
    else:  # seats may also end with this commit
        del applicants[min(MAX_SEATS, roster.open_places(run) + reserve_places(run.averaging.seats) // 2) :]
    to_beat = flops_to_beat(run, roster, _announced_flops(context))
    return Seating(
        roster=roster.hash, tokens=state.tokens, applicants=applicants, rotates=rotates, flops_to_beat=to_beat
    )


def endorsement(context: RoundContext, state: GlobalState, proposal: RoundProposal) -> int:
    """The applicants of a proposal that this member endorses: bit i stands for the i-th one."""
    if proposal.seating is None:
        return 0
    run = context.run
    roster = state.control.roster
    ranked = ranked_applicants(context, state)
    places = run.averaging.seats if roster is None else roster.open_places(run)
    best = set(ranked[: places + reserve_places(run.averaging.seats)])
    if roster is not None and roster.by_speed:
        challengers = _challengers(context, state)
        best = set(challengers) | (best if places else set())
    return sum(1 << index for index, peer_id in enumerate(proposal.seating.applicants) if peer_id in best)


def _announced_flops(context: RoundContext) -> dict[str, float]:
    flops = {peer_id: status.flops for peer_id, status in context.directory.alive().items() if not status.leaving}
    return flops | {context.keypair.peer_id: context.flops}


def _challengers(context: RoundContext, state: GlobalState) -> list[str]:
    """Those of the reserve, and the best ones outside the roster. The owner's peer always gets a seat."""
    run = context.run
    roster = state.control.roster
    assert roster is not None
    reserve = roster.with_role("reserve")
    ranked = ranked_applicants(context, state)
    flops = _announced_flops(context)
    to_beat = flops_to_beat(run, roster, flops)
    faster = [p for p in [*reserve, *ranked] if is_owner(run, p) or is_challenger(roster, p, flops.get(p, 0), to_beat)]
    return faster[: len(reserve) + reserve_places(run.averaging.seats)]


def ranked_applicants(context: RoundContext, state: GlobalState) -> list[str]:
    """The peers that this one would admit, best first. Without a roster, these are the trainers of another fragment."""
    run = context.run
    fragment = state.fragment
    roster = state.control.roster
    others = _other_rosters(context, fragment)
    if roster is None:
        return next((other.with_role("trainer") for other in others.values()), [])
    listed = set(roster.peers)
    statuses = context.directory.alive()
    networks = {peer_id: network_of(context.endpoint.observed_maddr(peer_id) or "") for peer_id in statuses}
    taken = Counter(networks[peer_id] for peer_id in listed if peer_id in networks)
    followed = {index for index, other in others.items() if index < fragment and roster.follows(other)}
    ranks: dict[str, tuple[bool, bool, int, float]] = {}
    for peer_id in sorted(statuses.keys() - listed, key=roster.ticket):
        status = statuses[peer_id]
        network = networks[peer_id]
        if status.tip(fragment) is None or status.duty == "waiting" or status.leaving:
            continue
        first = min(status.held())
        is_listed_earlier = first < fragment and first in others and peer_id in others[first].peers
        if (first in followed and not is_listed_earlier) or context.reputation.is_caught(peer_id):
            continue
        # a network gets its second place only after all others have got their first
        place = taken[network], lot(state.digest, str(network))
        ranks[peer_id] = not is_owner(run, peer_id), not is_listed_earlier, *place
        taken[network] += 1
    return sorted(ranks, key=ranks.__getitem__)


def invitees(
    context: RoundContext, state: GlobalState, holders: Sequence[str], statuses: Mapping[str, Status]
) -> set[str]:
    """Those of `holders` that are invited to the round that follows a state with a roster: its peers, and some guests.
    The first round of a roster has room for all, because those who got no seat have trained until then."""
    roster = state.control.roster
    fragment = state.fragment
    assert roster is not None
    current = [
        peer_id
        for peer_id in holders
        if not statuses[peer_id].stands_by
        or ((tip := statuses[peer_id].tip(fragment)) and tip.version >= state.version - MAX_VERSIONS_BEHIND)
    ]
    listed = set(roster.peers)
    invited = {peer_id for peer_id in current if peer_id in listed}
    guests = [p for p in current if p not in listed and statuses[p].pending[fragment : fragment + 1] > [0]]
    if roster.rounds:
        seated = {peer_id for other in _other_rosters(context, fragment).values() for peer_id in other.peers}
        waiting = {peer_id: statuses[peer_id].pending[fragment] for peer_id in seated.intersection(guests)}
        guests.sort(key=lambda peer_id: (-waiting.get(peer_id, 0), lot(state.digest, peer_id)))
        del guests[max(0, min(guest_places(context.run.averaging.seats), policy.MAX_MEMBERS - 1 - len(invited))) :]
    return invited.union(guests)


def has_too_many_guests(context: RoundContext, state: GlobalState, proposal: RoundProposal) -> bool:
    """Whether the opener has filled the round with peers that are not on the roster. A round that is opened from
    outside the committee is one of survivors, which all may join."""
    roster = state.control.roster
    if roster is None or not roster.rounds or proposal.opener not in roster.committee:
        return False
    guests = set(proposal.members) - set(roster.peers)
    return proposal.crowded or len(guests) > guest_places(context.run.averaging.seats)


def opener_order(state: GlobalState, peers: Sequence[str]) -> list[str]:
    """The order in which these peers may open the round that follows `state`."""
    if state.control.roster is None:
        return policy.rendezvous_order(peers, fragment=state.fragment, version=state.version + 1)
    return state.control.roster.opener_order(peers, version=state.version + 1)


def awake(peers: Collection[str], statuses: Mapping[str, Status]) -> list[str]:
    """Those of `peers` that are alive and follow the rounds."""
    return [peer_id for peer_id in peers if peer_id in statuses and not statuses[peer_id].is_dormant]


def _other_rosters(context: RoundContext, fragment: int) -> dict[int, Roster]:
    return {index: one for index, one in sorted(context.rosters.items()) if one is not None and index != fragment}
