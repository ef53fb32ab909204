"""How the rounds of a fragment follow the upload rates that its members announce (commits/upload_meter.py).

Parts go to the members that can send their results soonest, and deadlines allow for the bytes. A member of a *slow*
minority would still lengthen every round by its own contribution. So it passes in most rounds: it votes and receives
the results, and its work stays in the drift. It contributes to one fragment at a time, while the other fragments go on.
"""

import asyncio
import statistics
from collections.abc import Collection, Sequence

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import RoundProposal
from swarm.averaging.decisions import shares, staleness
from swarm.averaging.state import policy
from swarm.averaging.state.slow_uploads import MAX_PASSES

NOTICEABLE_S = 0.5
"""If every member uploads its contribution sooner, a round depends on latency and processors, and rates are ignored"""
SLOW_RATIO = 3.0
"""A member is slow if the median rate is more than this multiple of its own"""
MAX_UNTRUSTED_RATIO = 10.0
"""Anybody can claim a low rate in an open run, so it lengthens a deadline by at most this factor"""


class RoundUplinks:
    def __init__(self, applier: CommitApplier) -> None:
        self._applier = applier
        self._context = applier.context
        self._me = applier.context.keypair.peer_id
        run = applier.context.run
        self.contribution_bytes = applier.layout.usual_bytes(run)
        # Small fragments fill a line together, although each of them takes little time.
        self._noticeable_s = (
            NOTICEABLE_S / max(1, run.fragments / 2) if run.averaging.method.staggers_rounds else NOTICEABLE_S
        )
        self.is_last_chance = False
        """Whether this peer has stopped training the fragment, and so has no later round for its work"""
        self.passed_version = 0
        self._offered_version = 0

    def rates(self, members: Collection[str]) -> dict[str, float]:
        """Bytes per second of those members that have measured them. Empty if the uplinks do not matter."""
        context = self._context
        if len(members) < 2 or context.run.averaging.method.is_lockstep:
            return {}
        announced = {peer_id: status.upload_rate for peer_id, status in context.directory.alive().items()}
        announced[self._me] = context.upload_meter.bytes_per_s
        rates = {peer_id: float(announced[peer_id]) for peer_id in members if announced.get(peer_id)}
        if not self._is_noticeable(rates.values()):
            return {}
        known = [rate for peer_id, rate in rates.items() if peer_id == self._me or peer_id in self._applier.known]
        if not known:
            return {}
        lowest = statistics.median_high(known) / MAX_UNTRUSTED_RATIO
        for peer_id in rates:
            if not context.run.trusts(peer_id):
                rates[peer_id] = max(rates[peer_id], lowest)
        return rates if self._is_noticeable(rates.values()) else {}

    def slow(self, members: Collection[str]) -> set[str]:
        rates = self.rates(members)
        usual = statistics.median_low(rates.values() or [0.0])
        return {peer_id for peer_id, rate in rates.items() if SLOW_RATIO * rate < usual}

    def assign(self, reducers: Sequence[str], members: Collection[str]) -> list[str]:
        """The reducer of each part, given those for equal shares. A member without a rate may be slow."""
        rates = self.rates(members)
        if 2 * len(rates) <= len(members) or len(members) == 2:  # two members upload the same with any shares
            return list(reducers)
        rates = dict.fromkeys(members, min(rates.values()) / SLOW_RATIO) | rates
        num_blocks = self._applier.layout.num_blocks
        most_blocks = shares.MAX_SHARE * num_blocks / min(len(members), policy.max_reducers(num_blocks))
        part_blocks = -(-num_blocks // len(reducers))
        return shares.balanced(reducers, rates, num_members=len(members), most=int(most_blocks // part_blocks))

    def deadline_s(self, reducers: Sequence[str], members: Collection[str]) -> float:
        """Twice the time that the bytes of a round take if all members contribute; 0 if the uplinks do not matter."""
        return 2 * self.contribution_bytes * shares.seconds_per_byte(reducers, self.rates(members), members)

    def usual_s(self, proposal: RoundProposal) -> float:
        """The time that the bytes of a round take without the slow members. Their results use a part of the rest."""
        others = set(proposal.members) - self.slow(proposal.members)
        rates = {peer_id: rate for peer_id, rate in self.rates(proposal.members).items() if peer_id in others}
        return self.contribution_bytes * shares.seconds_per_byte(proposal.reducers, rates, others)

    def arrived(self, members: Collection[str]) -> set[str]:
        """Those of `members` that were absent from one of the last two rounds, and have not contributed since. The
        first invitation may come before a friend's first step."""
        version = self._applier.ledger.state.version
        last = self._applier.history.commit(version)
        if last is None or last.proposal.crowded or last.proposal.has_roster:
            return set()
        before = self._applier.history.commit(version - 1) or last
        present = set(last.proposal.members) & set(before.proposal.members)
        return set(members) - present - last.contributions.keys()

    def passing(self, members: Collection[str]) -> set[str]:
        """The members that may pass in the next round. None may if a pass would make work stale or miss the end of
        the run, or if the round needs every member's own text."""
        slow = self.slow(members) - self.arrived(members)
        if not slow:
            return slow
        run = self._applier.run
        state = self._applier.ledger.state
        delayed_tokens = (MAX_PASSES + 1) * state.tokens / max(1, state.version)
        room = min(staleness.max_fresh_tokens(run), run.train.total_tokens - state.tokens)
        return slow if run.has_common_text and delayed_tokens < room else set()

    def passes(self, proposal: RoundProposal) -> bool:
        """Decide whether this peer keeps its drift for a later round."""
        if self.is_last_chance or proposal.crowded or proposal.amendment or proposal.version == self._offered_version:
            return False
        if self._me not in self.passing(proposal.members):
            return False
        now = asyncio.get_running_loop().time()
        upload_s = self.contribution_bytes / self._context.upload_meter.bytes_per_s
        if self._context.slow_uploads.claim_round(proposal.fragment, upload_s=upload_s, now=now):
            self._offered_version = proposal.version
            return False
        self.passed_version = proposal.version
        return True

    def _is_noticeable(self, rates: Collection[float]) -> bool:
        return any(self.contribution_bytes >= self._noticeable_s * rate for rate in rates)
