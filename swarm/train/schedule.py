"""The learning rate and the phase of a peer's next step, which both follow the progress of the whole swarm."""

from swarm.averaging.averager import Averager
from swarm.averaging.state import outer_step
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.control import RATE_CUT
from swarm.config import RunConfig


class TrainingSchedule:
    """Applies the run's schedule to the progress that `averager` reports. Any thread may call any method."""

    def __init__(self, averager: Averager) -> None:
        self._averager = averager
        self._run = averager.context.run
        self._recovery_factor = 1.0
        self._own_rate_cuts = 0
        """This counts like `Changes.rate_cuts`, but includes a cut that this peer has made while the owner was away."""
        self._phase_tokens = 0

    @property
    def is_recovering(self) -> bool:
        """Whether the learning rate is lowered because training has diverged."""
        return self._recovery_factor != 1

    def begin_recovery(self, factor: float) -> None:
        """Multiply this peer's learning rate by a factor until `end_recovery` is called."""
        self._recovery_factor = factor

    def end_recovery(self) -> None:
        self._recovery_factor = 1.0

    def cut_own_rate(self) -> None:
        """Anticipate the owner's next cut of the default rate. When the owner makes it, it does not count twice."""
        self._own_rate_cuts = self._averager.changes().rate_cuts + 1

    def learning_rate(self) -> float:
        """Return the learning rate of this peer's next inner step."""
        run, history = self._run_in_force()
        rate = outer_step.inner_rate(run, self._averager.estimated_tokens(), history)
        return self._recovery_factor * RATE_CUT ** self._anticipated_cuts() * rate

    def phase_tokens(self) -> int:
        """Return the progress that selects the phase in the run config.

        Unlike an estimate it never falls, which would reopen old sources. In a shortened run, it is scaled to the
        planned length."""
        run = self._run
        if len(run.phases) < 2 or run.averaging.method.is_exact:
            return self._averager.swarm_tokens()
        tokens = max(self._phase_tokens, self._averager.estimated_tokens())
        self._phase_tokens = tokens
        return max(tokens, tokens * run.train.total_tokens // self._averager.total_tokens())

    def _run_in_force(self) -> tuple[RunConfig, ContributorHistory]:
        """Return the run with the owner's changes, and the recent contributors to the first held fragment."""
        run = self._run
        history: ContributorHistory = ()
        if appliers := self._averager.appliers():
            run = appliers[0].run
            history = appliers[0].ledger.state.contributor_history
        if self._averager.total_tokens() < run.train.total_tokens:  # a short decay could be over before a commit has it
            run = self._averager.changes().applied_to(self._run)
        return run, history

    def _anticipated_cuts(self) -> int:
        changes = self._averager.changes()
        if not changes.has_default_rate(self._run):
            return 0
        return max(0, self._own_rate_cuts - changes.rate_cuts)
