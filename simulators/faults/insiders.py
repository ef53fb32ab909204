"""Liars that join, train and reduce like any other peer, with the product's own code.

    wrong results   trains honestly, and once it has become a reducer, returns results that are 1e20 times too large
    zeros           claims many tokens and contributes nothing
    crumbs          one of several keys that each train one token a step

The checker does not check their ledgers, but `check_guards` checks what they have achieved at honest peers.
"""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any
from unittest import mock

from simulators.faults.harm import Broken
from simulators.faults.loop import running
from simulators.faults.peer import Disk, Environment, Peer
from simulators.faults.schedule import CRUMBS, LIES, WRONG_RESULTS, ZEROS
from swarm.averaging.reduce.reduce import reduce_part
from swarm.averaging.round import reducer
from swarm.averaging.state.contributor_history import recent_contributors
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.network.wire.keys import Keypair

CLAIM_RATIO = 50
"""the tokens that come with zeros, as a multiple of an honest step"""
WRONG_FACTOR, MAX_WEIGHT = 1e20, 1e6
_WRONG_REDUCERS: set[str] = set()
"""names of the processes that return wrong results now"""


class Insider(Peer):
    is_honest = False

    def __init__(
        self, around: Environment, number: int, lie: str, *, through: Peer, tokens: int, honest_s: float
    ) -> None:
        """`tokens`: of an honest step; `honest_s`: how long it reduces correctly."""
        self.lie = lie
        disk = Disk(known={through.id}, trusted=through.disk.trusted | {through.id})
        super().__init__(
            around,
            insider_key(number),
            disk,
            name=f"x{number}",
            holds=through.holds,
            keep=FULL_RETENTION,
            tokens={ZEROS: CLAIM_RATIO * tokens, CRUMBS: 1}.get(lie, tokens),
            every_s=1.0,
            newcomer=True,
        )
        for learns in self.learns.values():
            learns *= {ZEROS: 0.0, CRUMBS: tokens**-0.5}.get(lie, 1.0)
        if lie == WRONG_RESULTS:
            around.loop.call_later(honest_s, _WRONG_REDUCERS.add, self.process.name)


def insider_key(number: int) -> Keypair:
    return Keypair(b"insider".ljust(31) + bytes([number]))


def reduce_wrongly(*arguments: Any, num_fine: int, bits: int, **options: Any) -> Any:
    """`reduce_part`, with a result that is multiplied after the limit that honest reducers keep to."""
    data, left, weighting = reduce_part(*arguments, num_fine=num_fine, bits=bits, **options)
    left.add_(compress.decompress_values(data, len(left) // BLOCK_VALUES, num_fine, bits)).mul_(WRONG_FACTOR)
    return compress.compress_and_subtract(left, num_fine, bits), left, weighting


@contextlib.contextmanager
def wrong_reducers() -> Iterator[None]:
    """Within it, insiders can change their results."""
    honest = vars(reducer)["reduce_part"]  # a test may have replaced it

    def reduce_as_told(*arguments: Any, **options: Any) -> Any:
        return (reduce_wrongly if running() in _WRONG_REDUCERS else honest)(*arguments, **options)

    try:
        with mock.patch.object(reducer, "reduce_part", reduce_as_told):
            yield
    finally:
        _WRONG_REDUCERS.clear()


def check_guards(peer: Peer, insiders: Iterable[Insider]) -> None:
    """What must hold at an honest peer at any time, with or without liars. Raises Broken."""
    name, liars = peer.process.name, {lie: {one.id for one in insiders if one.lie == lie} for lie in LIES}
    if set(peer.averager.context.reputation.caught()) - liars[WRONG_RESULTS]:
        raise Broken(f"{name} has banned a peer whose work was right")
    if not any(liars.values()):
        return
    for fragment in peer.averager._fragments.values():
        state, applier = fragment.ledger.state, fragment.applier
        if not float(state.weights[:].abs().max()) < MAX_WEIGHT:
            raise Broken(f"{name} has applied a wrong result by version {state.version}")
        if liars[ZEROS] & state.credit.keys():
            raise Broken(f"{name} counts tokens that came with zeros by version {state.version}")
        has_vote = peer.id in recent_contributors(state.contributor_history, state.version)
        if has_vote and not applier.voters.abstains() and liars[CRUMBS]:
            if applier.voters.accept(state, liars[CRUMBS]):
                raise Broken(f"{name} takes keys that train next to nothing for a majority at version {state.version}")
            if applier.known.proven(sorted(liars[CRUMBS])):
                raise Broken(f"{name} lets a key that trains next to nothing reduce at version {state.version}")
