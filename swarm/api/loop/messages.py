"""What a training script prints about its swarm, on stderr."""

import sys

from swarm.averaging.run_view import RunView
from swarm.config.loop import HOW_TO_JOIN_LOOP
from swarm.errors import ConfigError
from swarm.events import Activity, Check, Event, Operations, Ready, Round, Warning
from swarm.host.libraries.installation import as_invitation
from swarm.host.operations import OperationLines
from swarm.host.program import runnable
from swarm.units import printable

_HOW_TO_HAND_OVER = "To hand them over, run this script again while theirs is running"


class Messages:
    """A listener for `Bus.listen`. Without `progress` it prints only warnings."""

    def __init__(self, progress: bool) -> None:
        self._progress = progress
        self._most_contributors = 1
        self._warned: set[str] = set()
        self._operations = OperationLines(self._say)

    def __call__(self, event: Event) -> None:
        if isinstance(event, Warning):
            self._warn(_in_steps(event.text))
        elif isinstance(event, Check) and event.name != "reachable":
            self._say(_in_steps(f"{event.name}: {event.text}".partition("\n")[0]))
        elif isinstance(event, Activity) and event.state == "waiting":
            self._say(f"waiting {event.text}")
        elif isinstance(event, Operations):
            self._operations(event)
        elif isinstance(event, Ready) and event.can_invite:
            title = "create an invitation with" if event.invite else "the invitation is"
            self._say(f"to join, friends {HOW_TO_JOIN_LOOP}. {event.note}".strip())
            self._say(f"{title}: {event.invite or as_invitation(event.join)}")
        elif isinstance(event, Round) and event.contributors > self._most_contributors:
            self._most_contributors = event.contributors
            self._say(f"{event.contributors} peers train together")

    def complete_already(self) -> None:
        self._warn("this run is complete, so the model gets its trained weights. To train again, pass another run_name")

    def resumed(self, run_id: str) -> None:
        self._warn(f"resuming the run {run_id}. For other data or initial weights, pass another run_name")

    def too_few_ranks(self, first_ranks: int, steps: int) -> None:
        self._warn(
            f"this run was begun by {first_ranks} ranks, and counts their batches. Alone, it takes {steps:,} more steps"
            " here, which is more than this script has; run it again until the run is complete"
        )

    def waiting_for_end(self) -> None:
        self._say("the loop has taken all its steps; waiting for the others' final weights. Ctrl+C leaves without them")

    def skipping(self, steps: int) -> None:
        self._warn(
            f"the loop begins its data again, so step() changes nothing until step {steps:,}, where it had stopped."
            " To get there at once, loop over optimizer.batches(loader)"
        )

    def step_after_end(self) -> None:
        self._warn("this peer has left its run, so step() changes nothing. End the loop when is_finished is true")

    def not_saved(self, problem: str) -> None:
        self._warn(f"the last checkpoint was not written: {problem}")

    def left(self, view: RunView) -> None:
        steps = f"{view.swarm_tokens():,} of {view.total_tokens():,} steps"
        self._say(f"left the run with its weights after {steps}; the same script resumes it")

    def complete(self, *, absent: list[str]) -> None:
        self._say("the run is complete, and the model has its final weights")
        if absent:
            self._say(f"they may not have reached {', '.join(absent)}. {_HOW_TO_HAND_OVER}")

    def complete_without(self, owner: str, *, is_deposited: bool) -> None:
        advice = "They are in the mailbox, where the owner gets them" if is_deposited else _HOW_TO_HAND_OVER
        self._warn(
            f"the run is complete, but these weights have not reached {owner}. An owner who completes the run without"
            f" them gets another model, which then becomes the result. {advice}"
        )

    def complete_but_unconfirmed(self) -> None:
        self._warn("the run is complete, but this peer could not confirm that the others have the same weights")

    def _say(self, text: str) -> None:
        if self._progress:
            _print(text)

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            _print(f"warning: {text}")


def complete_error(run_id: str) -> ConfigError:
    why = "an earlier training with the same settings has completed it, and the model has its weights"
    return ConfigError(f"the run {run_id} cannot be trained again", why=why, do="give each experiment its own run_name")


def replaced_error() -> ConfigError:
    return ConfigError(
        "this optimizer has left its run",
        why="a newer swarm.Optimizer uses the same home folder",
        do="wrap only one optimizer, with a torch.nn.ModuleList of all models, or give each its own home",
    )


def _in_steps(text: str) -> str:
    """The run counts each step as a token."""
    return text.replace(" tokens", " steps")


def _print(text: str) -> None:
    print(f"swarm: {runnable(printable(text, max_chars=10_000))}", file=sys.stderr, flush=True)
