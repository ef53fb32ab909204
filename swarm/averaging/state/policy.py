"""The rules of a round as pure functions: who opens it, who reduces which part, the weight of each contribution, the
bits of a value, and how long to wait."""

import hashlib
import math
import statistics
from collections.abc import Collection, Mapping, Sequence

from swarm.config import AveragingConfig, RunConfig

PARTS_PER_REDUCER = 4
"""A reducer has several parts, so that the result of its first part is sent while its last part still arrives"""
MIN_PART_BLOCKS = 1024
"""128 kB at 4 bits; the messages of smaller parts would cost more than they gain"""
MAX_PART_BLOCKS = 65_536
"""8 MB at 4 bits, 67 MB in `sync` runs: a reducer keeps a contribution of each member in memory while they arrive"""
MAX_PARTS = 64
"""The most parts of one round. Each adds a hash and a signature to the commit"""
FEW_REDUCERS, MIN_BLOCKS_PER_REDUCER = 8, 64
"""More than 8 members reduce parts only if each gets at least 64 blocks (8 kB at 4 bits), because every member
exchanges messages with every reducer. With 64 peers that all reduced a tiny fragment, a round had 8,000 messages and
took 10 s on one machine that simulates them all; with 1,000 messages it takes 2 s"""
MAX_MEMBERS = 64
"""The most members of one round. Every member sends to every reducer, and the commit names all of them"""
FEW_MEMBERS, MAX_CROWD_FACTOR = 16, 4.0
"""The constants of `crowd_factor`"""
MIN_TIMED_ROUNDS = 3
"""Deadlines follow from the times of earlier rounds once there are this many"""
MAX_WAIT_S = 600.0
"""The longest wait for any step of a round"""
LONE_BITS = 8
WEIGHT_CAP = 2.0
"""A contribution weighs at most this many times the median, so that no peer dominates a round by claiming tokens"""


def rendezvous_order(peers: Sequence[str], *, fragment: int, version: int) -> list[str]:
    """Peers in the order in which they may open the round to `version`. By rendezvous hashing (Thaler, Ravishankar
    1998) every peer computes the same order, and each round has a different first peer."""
    return sorted(peers, key=lambda peer_id: _weight(peer_id, fragment, version))


def _weight(peer_id: str, fragment: int, version: int) -> bytes:
    return hashlib.sha256(f"{fragment}/{version}/{peer_id}".encode()).digest()


def reachable_by_all(reaches: Mapping[str, str], *, others_outbound: bool = False) -> list[str]:
    """Peers that may open rounds and reduce parts, since all others can connect to them; all peers if there is none.

    `reaches`: peer id -> its reachability (network/nat/reachability.py). Two peers behind routers connect by hole
    punching, but not if one of them can only make outgoing connections ("outbound"). `others_outbound`: there is such a
    peer besides those in `reaches`.
    """
    outbound = others_outbound or "outbound" in reaches.values()
    allowed = ("public", "") if outbound else ("public", "punched", "")
    return [peer_id for peer_id, reach in reaches.items() if reach in allowed] or list(reaches)


def select_members(
    peers: Sequence[str], *, first: Collection[str] = (), fragment: int, version: int, most: int
) -> list[str]:
    """The peers that are members of the round to `version`: all of them if they are at most `most`. Otherwise those in
    `first` come first, then the order changes with each version, so that peers rotate. A peer without a place
    applies the result like all others, and its drift waits for a later round."""
    if len(peers) <= most:
        return list(peers)
    order = rendezvous_order(peers, fragment=fragment, version=version)
    return sorted(order, key=lambda peer_id: peer_id not in first)[:most]  # stable: by rank among each


def known_places() -> int:
    """Places in a round for peers that have contributed lately, where there are too few for all. So a crowd of others
    cannot keep them out, nor they all newcomers."""
    return MAX_MEMBERS * 3 // 4


def target_tokens(run: RunConfig, *, fragment: int, version: int, tokens: int, staggered: bool) -> int:
    """Tokens of the whole swarm after which the next round of a fragment is due, counted from its last commit. The
    fragment has trained `tokens` in `version` rounds.

    The first round of each fragment has a different length, so that the rounds of the fragments are staggered from then
    on. This uses the uplink evenly. Growing rounds keep that order, since all grow by the same rule. The last round has
    half to one and a half times the usual tokens, so that all fragments end with the run; it is a plain average
    (diloco.py).
    """
    if not staggered:
        return run.averaging.tokens_per_round
    length = round_tokens(run.averaging, tokens)
    if version == 0:
        length = max(1, length * (fragment + 1) // run.fragments)
    left = run.train.total_tokens - tokens
    return left if 0 < 2 * left < 3 * length else length


def round_tokens(averaging: AveragingConfig, tokens: int) -> int:
    """Tokens of a usual round after `tokens` are trained: they grow linearly from `first_round_tokens`. An untrained
    model needs short rounds: from random weights, rounds of 20 inner steps cost no loss, rounds of 65 cost 12 %, or 9 %
    if they grow to that length. Once the model is trained, 65 cost nothing."""
    first = averaging.first_round_tokens
    full = averaging.tokens_per_round
    if not first or tokens >= averaging.ramp_tokens:
        return full
    return first + (full - first) * tokens // averaging.ramp_tokens


def round_bits(run: RunConfig, tokens: int, *, alone: bool = False) -> int:
    """Bits of a value in the round that follows a state with `tokens`.

    The last round of a run, and any after it, have at least `last_bits`, since no later round can correct their
    quantization error through error feedback. In a run of 35 rounds with 1 bit, 4 cost a seventeenth of the bytes and
    improve the loss by 0.2 % (eight peers, one seed). A peer that is `alone` in a round of an adaptive run sends
    nothing, so it keeps 8. A training script keeps all 32, and so does a run whose codec is a plug-in.
    """
    if alone and run.averaging.pace.follows_peers:
        return 32 if run.loop or not run.averaging.has_default_codec else max(run.averaging.bits, LONE_BITS)
    return max(run.averaging.bits, run.averaging.last_bits) if is_last_round(run, tokens) else run.averaging.bits


def is_last_round(run: RunConfig, tokens: int) -> bool:
    """Whether the round that follows a state with `tokens` is meant to end the run, or comes after its end."""
    return 2 * (run.train.total_tokens - tokens) < 3 * run.averaging.tokens_per_round


def max_bits(run: RunConfig) -> int:
    """The most bits that a value of any round takes in memory. What a plug-in has encoded is kept in fp32."""
    if not run.averaging.has_default_codec:
        return 32
    return max(run.averaging.bits, run.averaging.last_bits, round_bits(run, 0, alone=True))


def max_reducers(num_blocks: int) -> int:
    """The number of members that get parts of a fragment with `num_blocks` blocks, if enough are available."""
    return min(num_blocks, MAX_PARTS, max(FEW_REDUCERS, num_blocks // MIN_BLOCKS_PER_REDUCER))


def split_into_parts(num_blocks: int, reducers: Sequence[str], *, fragment: int = 0) -> list[tuple[int, int, str]]:
    """Parts of a fragment as (first block, end block, reducer). Each reducer gets the same number of consecutive
    blocks, in `PARTS_PER_REDUCER` parts if they are long enough, or in more if those would be very long.

    If there are too many reducers for the blocks, some get none. Which ones differs between fragments, but not between
    rounds, because a reducer's error feedback belongs to the parts that it had before.
    """
    reducers = sorted(rendezvous_order(reducers, fragment=fragment, version=0)[: max_reducers(num_blocks)])
    blocks_each = num_blocks // len(reducers)
    parts_each = (
        min(
            max(PARTS_PER_REDUCER, -(-blocks_each // MAX_PART_BLOCKS)),
            MAX_PARTS // len(reducers),
            blocks_each // MIN_PART_BLOCKS,
        )
        or 1
    )
    count = parts_each * len(reducers)
    edges = [num_blocks * i // count for i in range(count + 1)]
    return [(edges[i], edges[i + 1], reducers[i // parts_each]) for i in range(count)]


def waves(reducers: Sequence[int]) -> list[list[int]]:
    """The order in which a member sends its parts: the first part of every reducer, then the second ones, and so on.
    `reducers`: the reducer of each part."""
    order: dict[int, list[int]] = {}
    seen: dict[int, int] = {}
    for part, reducer in enumerate(reducers):
        seen[reducer] = seen.get(reducer, -1) + 1
        order.setdefault(seen[reducer], []).append(part)
    return list(order.values())


def contribution_shares(
    tokens: Mapping[str, int], warmth: Mapping[str, float] | None = None, trusted: Collection[str] = ()
) -> dict[str, float]:
    """Peer id -> share of its contribution in the average, by the tokens that count (`counted`). Shares add up to 1."""
    counts = counted(tokens, warmth, trusted)
    total = math.fsum(counts.values())
    return {peer_id: count / total for peer_id, count in counts.items()}


def counted(
    tokens: Mapping[str, int], warmth: Mapping[str, float] | None = None, trusted: Collection[str] = ()
) -> dict[str, float]:
    """Peer id -> tokens of its contribution that count: at most `WEIGHT_CAP` times the median unless it is `trusted`,
    times the peer's `warmth` (contributor_history.py), which is over 0 and at most 1. Peers that `warmth` does not name
    count in full."""
    cap = WEIGHT_CAP * statistics.median(tokens.values())
    warm = warmth or {}
    return {
        peer_id: min(float(count), math.inf if peer_id in trusted else cap) * warm.get(peer_id, 1.0)
        for peer_id, count in sorted(tokens.items())
    }


def crowd_factor(num_peers: int) -> float:
    """The factor on the shortest timeouts of a round among this many peers. An invitation names all members and goes to
    each of them, so in a full round the opener sends about a megabyte before the last one can answer."""
    return min(max(1.0, num_peers / FEW_MEMBERS), MAX_CROWD_FACTOR)


def deadline_s(recent_s: Sequence[float], *, bytes_each: int, floor_s: float = 3.0) -> float:
    """How long to wait for a step of a round: twice (median + 6 median absolute deviations) of its recent times, and at
    most twice the longest of them, since a few times say little of their spread. Before `MIN_TIMED_ROUNDS` of them are
    known, 10 s and the time for the bytes at 128 kB/s (a 1 Mbit/s uplink). Fixed timeouts fit some networks only
    (hivemind issue 676)."""
    if len(recent_s) < MIN_TIMED_ROUNDS:
        guess = 10.0 + bytes_each / 128e3
    else:
        middle = statistics.median(recent_s)
        spread = statistics.median(abs(value - middle) for value in recent_s)
        guess = 2 * min(middle + 6 * spread, max(recent_s))
    return min(max(guess, floor_s), MAX_WAIT_S)
