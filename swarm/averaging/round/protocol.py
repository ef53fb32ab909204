"""The round protocol of one fragment: how its holders make version v + 1 out of version v.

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

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.commits.messages import Commit, PartResult, RoundProposal
from swarm.averaging.context import RoundContext
from swarm.averaging.round.member import Member
from swarm.averaging.round.opener import Opener
from swarm.averaging.round.part_checks import PartChecker
from swarm.averaging.round.reducer import ContributorTokens
from swarm.averaging.state import policy
from swarm.averaging.state.contributor_history import PRESENT_VERSIONS

SLOW_ROUND_S = 1.5
SLOW_ROUND_FACTOR = 2.0
"""The lines to a round's members are measured once it has taken that long, and this many times as long as usual"""


class FragmentRounds:
    """The rounds of one fragment at one peer: it is a member of all, opens some, and reduces parts in most."""

    def __init__(self, context: RoundContext, applier: CommitApplier, holdings: Holdings) -> None:
        self.member = Member(
            context,
            applier,
            holdings,
            on_joined=lambda proposal_id: self.opener.yield_to(proposal_id),
            on_result=self._on_result,
            usual_push_s=lambda: self.opener.deadlines.push_s(),
        )
        self.opener = Opener(context, applier, self.member)
        self.checker = PartChecker(context, applier, self.member.reducer.trust)
        self._context = context
        self._me, self._min_round_s = context.keypair.peer_id, context.run.averaging.min_round_s
        self._known = applier.known
        self._measured_id = ""
        self.is_opening = False
        """Whether the scheduler has begun a round that this peer opens, and that has not ended yet."""
        self.last_round_s = 0.0
        """How long this peer was in the round of the newest commit"""

    def is_in_round(self) -> bool:
        """Return whether this peer is the opener or a member of a round."""
        return self.is_opening or self.member.in_round()

    def poll(self) -> None:
        """Look for a busy line if the current round is slow. Every member does, since any may open the next one."""
        self.opener.replace_slow_reducers()
        proposal = self.member.proposal
        if proposal is None:
            return
        if not self._context.queue.is_line_limited:  # the first round measures the uplinks
            self.member.count_opener(proposal)
        if proposal.id == self._measured_id:
            return
        limit_s = max(SLOW_ROUND_S, SLOW_ROUND_FACTOR * self.member.stragglers.usual_round_s())
        if (self.member.seconds_in(proposal.id) or 0.0) > limit_s * policy.crowd_factor(len(proposal.members)):
            self._measured_id = proposal.id
            self._context.delays.measure(proposal.members)

    def rest_s(self) -> float:
        """The least time from a commit to the next proposal, if the fragment has a roster. It is as long as a round
        takes on the members' lines, which leaves half of these to downloads and to their users."""
        round_s = self.member.stragglers.usual_round_s()
        return max(round_s, self._min_round_s - round_s)

    def _on_result(
        self, proposal: RoundProposal, part: int, contributors: ContributorTokens, result: PartResult
    ) -> None:
        self.opener.result_collector.on_result(proposal, part, contributors, result)
        if proposal.version <= PRESENT_VERSIONS and proposal.reducer_of(proposal.parts[part]) == self._me:
            # this peer has seen their work, and may miss the commit that would make them its first colleagues
            kept = result.kept or [100] * len(contributors)
            used = {proposal.members[m]: tokens for (m, tokens), share in zip(contributors, kept, strict=True) if share}
            self._context.colleagues.add_contributors(self._context.run, used)

    def measure_absent(self, commit: Commit) -> None:
        """Find out whether members have missed this commit because of their lines, or this peer because of its own."""
        members = commit.proposal.members
        if self._me in commit.signers:
            members = [peer_id for peer_id in members if peer_id not in commit.signers]
        self._context.delays.measure(peer_id for peer_id in members if peer_id in self._known)
