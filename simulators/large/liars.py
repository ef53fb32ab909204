"""Ways in which a simulated peer can lie about seats and rounds. In all else it acts like an honest one."""

from collections.abc import Callable, Container
from typing import Any

from simulators.large.peer import SeatPeer
from swarm.averaging.commits.messages import (
    BUSY_REASON,
    Contributor,
    Part,
    PartResult,
    RoundProposal,
    Seating,
    make_commit,
    member_message,
    result_message,
)
from swarm.averaging.seats.view import RosterNotice
from swarm.averaging.state.roster import Roster, Seat
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.network.wire.keys import Keypair

FORGED_VERSION = 10**6


def claim_tokens_for_zeros(peer: SeatPeer, liars: Container[str]) -> None:
    for values in peer.learns.values():
        values.zero_()


def return_huge_results(peer: SeatPeer, liars: Container[str]) -> None:
    """As a reducer it signs results that are a million times too large."""
    fragment, results = peer.averager._fragments[0], peer.averager.context.results
    reducer, layout = fragment.rounds.member.reducer, fragment.applier.layout
    show, put = reducer._show, results.put

    def show_and_scale(proposal: RoundProposal, index: int, *arguments: Any) -> Any:
        part = proposal.parts[index]
        huge = peer.learns[0][part.start * BLOCK_VALUES : part.end * BLOCK_VALUES] * 1e6
        data = compress.compress_values(huge, layout.fine_in(part.start, part.end), proposal.bits)

        def put_instead(honest: bytes) -> str:
            results.put = put  # type: ignore[method-assign]
            return put(data)

        results.put = put_instead  # type: ignore[method-assign, assignment]
        return show(proposal, index, *arguments)

    reducer._show = show_and_scale  # type: ignore[method-assign, assignment]


def refuse_rounds(peer: SeatPeer, liars: Container[str]) -> None:
    """Once it has a vote, it opens no round and tells every opener that it is in a better one."""
    fragment, scheduler = peer.averager._fragments[0], peer.averager._scheduler
    refuse_reason = fragment.rounds.member.refuse_reason

    def refuse(proposal: RoundProposal) -> str | None:
        roster = fragment.ledger.state.control.roster
        return BUSY_REASON if roster is not None and peer.id in roster.committee else refuse_reason(proposal)

    fragment.rounds.member.refuse_reason = refuse  # type: ignore[method-assign]
    scheduler._may_open = lambda *arguments, **options: False  # type: ignore[method-assign]


def admit_only_liars(peer: SeatPeer, liars: Container[str]) -> None:
    """It trains well and keeps its seat, but proposes and endorses no honest applicant."""
    rounds = peer.averager._fragments[0].rounds
    make_proposal, contribute = rounds.opener._make_proposal, rounds.member._contribute

    def censor(members: list[str], reducers: list[str]) -> RoundProposal:
        proposal = make_proposal(members, reducers)
        if proposal.seating is None or not proposal.has_roster:
            return proposal
        friends = [p for p in peer.alive() if p in liars and p not in members][: peer.around.run.averaging.seats]
        censored: RoundProposal = proposal.model_copy(
            update={"seating": proposal.seating.model_copy(update={"applicants": friends})}
        )
        return censored

    async def endorse_liars(current: Any) -> dict[str, Any]:
        proposal, answer = current.proposal, await contribute(current)
        named = proposal.seating.applicants if proposal.seating is not None else []
        endorsed = sum(1 << index for index, peer_id in enumerate(named) if peer_id in liars)
        signature = peer.key.sign(member_message(proposal.id, answer["tokens"], endorsed))
        return {**answer, "endorsed": endorsed, "signature": signature.hex()}

    rounds.opener._make_proposal = censor  # type: ignore[method-assign]
    rounds.member._contribute = endorse_liars  # type: ignore[method-assign]


LIES: tuple[Callable[[SeatPeer, Container[str]], None], ...] = (
    claim_tokens_for_zeros,
    return_huge_results,
    refuse_rounds,
    admit_only_liars,
)


def forged_notice(run: RunConfig, keys: list[Keypair], *, version: int = FORGED_VERSION) -> bytes:
    """A well-formed notice of a completed run, in which these keys have all seats."""
    roster = Roster(seats=[Seat(peer_id=key.peer_id, was_active=True) for key in keys], seeds=["0" * 64])
    proposal = RoundProposal(
        fragment=0,
        version=version,
        base="0" * 64,
        members=roster.peers,
        parts=[Part(start=0, end=1, reducer=0)],
        nonce="0" * 16,
        push_s=1.0,
        bits=4,
        seating=Seating(roster=roster.hash, tokens=run.train.total_tokens, applicants=[]),
    )
    named = [Contributor(member=member, tokens=1) for member in range(len(keys))]
    signature = keys[0].sign(result_message(proposal.id, 0, named, "0" * 64, "0" * 64)).hex()
    result = PartResult(hash="0" * 64, signature=signature, worksheet="0" * 64)
    signatures = [key.sign(member_message(proposal.id, 1)).hex() for key in keys]
    commit = make_commit(keys[0], proposal, named, [result], signatures)
    return RosterNotice(commit=commit, roster=roster).encode()
