"""What a peer has learned about the duration of a fragment's rounds, and how long it therefore stays in one."""

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import RoundProposal
from swarm.averaging.round.deadlines import RoundDeadlines
from swarm.averaging.round.stragglers import Stragglers
from swarm.averaging.round.uplinks import RoundUplinks


class RoundTiming:
    """Combines the delays of the lines, their rates and the recent rounds. The opener and the member share it."""

    def __init__(self, applier: CommitApplier) -> None:
        self._run = applier.context.run
        self.stragglers = Stragglers(applier)
        self.uplinks = RoundUplinks(applier)
        self.deadlines = RoundDeadlines(self.uplinks.contribution_bytes, applier.slowest_compute_s)

    def patience_s(self, proposal: RoundProposal) -> float:
        """Return how long this peer stays in one opener's rounds of a version, including retries.

        An opener that the run does not trust gets no more time than this peer would give its own members."""
        push_s = proposal.push_s
        if not self._run.trusts(proposal.opener):
            usual_s = max(self.deadlines.push_s(), self.uplinks.deadline_s(proposal.reducers, proposal.members))
            push_s = min(push_s, usual_s + self.stragglers.extra_s(proposal.members))
        return 2 * push_s + 4.0
