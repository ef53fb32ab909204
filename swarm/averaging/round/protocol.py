"""In a round, the holders of a fragment make its version v + 1 out of version v.

    opener                     members                          reducers of parts
    open ------------------->  copy the drift, encode
         <-- tokens
                               push part by part ------------->  check, keep; once all members have spoken of a
                                                                 part: weigh, add up, quantize once
         <------------------------------------------------------ result bytes and their signed hash, to all members
    commit (signed) -------->  apply the outer step to the result bytes, which are here by now

The columns are `Opener._attempt`, `Member._contribute` and `PartReducer`. The last line is `CommitApplier._apply`,
after which `Averager._end_round` prepares the next round.

Without failures, a round takes four trips over the network. If a member stays silent or has died, the opener asks the
reducers for a result of the others alone (`reduce`). A contribution is in a commit only if every reducer has its parts
of it: so it is in exactly one round, or still in its peer's drift (I2). If a reducer fails, the opener tries again
without it; if the opener fails, the next in rank opens. Every wait has a deadline that follows from recent rounds (I3).
uplinks.py adapts a round to the rates of the lines, and stragglers.py to their delays. Training continues meanwhile,
for a few rounds (averaging/lead.py).
"""

from typing import Any

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.commits.messages import Commit, RoundProposal
from swarm.averaging.context import RoundContext
from swarm.averaging.round.member import Member
from swarm.averaging.round.opener import Opener
from swarm.averaging.round.part_checks import PartChecker
from swarm.averaging.state import policy

SLOW_ROUND_S = 1.5
SLOW_ROUND_FACTOR = 2.0
"""The lines to a round's members are measured once it has taken that long, and this many times as long as usual."""


class FragmentRounds:
    """Has this peer's roles in the rounds of one fragment. It is a member of all, opens some, and reduces in most.

    Args:
        context: What the rounds of all fragments share.
        applier: Has the fragment's state, and applies its commits.
        holdings: The peer's other fragments, whose rounds compete for memory.
    """

    def __init__(self, context: RoundContext, applier: CommitApplier, holdings: Holdings) -> None:
        self.member = Member(context, applier, holdings)
        self.opener = Opener(context, applier, self.member)
        self.checker = PartChecker(context, applier, self.member.reducer.trust)
        self.is_opening = False
        """Whether the scheduler has begun a round that this peer opens, and that has not ended yet."""
        self.last_round_s = 0.0
        """This peer was in the round of the newest commit for this long."""
        self._context = context
        self._applier = applier
        self._measured_id = ""

    def is_in_round(self) -> bool:
        """Return whether this peer is the opener or a member of a round."""
        return self.is_opening or self.member.in_round()

    async def take_part(self, proposal: RoundProposal) -> dict[str, Any]:
        """Contribute to another opener's proposal, and give up this peer's own.

        Args:
            proposal: A proposal for which `Member.refuse_reason` has found no reason.

        Returns:
            The answer to the opener, as soon as the drift is encoded. Its bytes follow in the background.

        Raises:
            PeerRefused: The proposal has ended, or this peer cannot use its disk.
            ValuesNotFinite: The drift is not finite, and has been discarded.
        """
        if self.member.would_join(proposal):
            self.opener.yield_to(proposal.id)
        return await self.member.take_part(proposal)

    def poll(self) -> None:
        """Look for a busy line if the current round is slow. Every member does, since any may open the next one."""
        self.opener.replace_slow_reducers()
        proposal = self.member.proposal
        if proposal is None:
            return
        if not self._context.queue.is_line_limited:  # the first round measures the uplinks
            self.member.count_opener(proposal)
        if proposal.id != self._measured_id and self._is_slow(proposal):
            self._measured_id = proposal.id
            self._context.delays.measure(proposal.members)

    def _is_slow(self, proposal: RoundProposal) -> bool:
        limit_s = max(SLOW_ROUND_S, SLOW_ROUND_FACTOR * self.member.stragglers.usual_round_s())
        seconds = self._applier.attendance.seconds_in(proposal.id) or 0.0
        return seconds > limit_s * policy.crowd_factor(len(proposal.members))

    def rest_s(self) -> float:
        """Return the least time from a commit to the next proposal, if the fragment has a roster.

        It is as long as a round takes on the members' lines, which leaves half of these to downloads and to their
        users."""
        round_s = self.member.stragglers.usual_round_s()
        return max(round_s, self._context.run.averaging.min_round_s - round_s)

    def measure_absent(self, commit: Commit) -> None:
        """Find out whether members have missed this commit because of their lines, or this peer because of its own."""
        members = commit.proposal.members
        if self._context.keypair.peer_id in commit.signers:
            members = [peer_id for peer_id in members if peer_id not in commit.signers]
        self._context.delays.measure(peer_id for peer_id in members if peer_id in self._applier.known)
