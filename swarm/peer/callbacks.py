"""The interface through which a feature attaches to a peer, like `TrainerCallback` in transformers.

The core calls each hook on all callbacks, in the order of `swarm/features.py`. The hooks stand here in the order of a
peer's life. They run on the main thread unless they name another, and do nothing unless a feature overrides them.

A peer that is paused must not load torch. So the module of a callback imports its feature with `lazy import`.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from swarm.config import PeerConfig, RunConfig
from swarm.errors import SwarmError
from swarm.events import Bus, Event
from swarm.home.home import Home

if TYPE_CHECKING:
    from swarm.checkpoint.scores.scorecard import Scorecard
    from swarm.data.base.text_stream import TextStream
    from swarm.data.files.local_files import LocalFiles
    from swarm.network.network import Network
    from swarm.peer.data.peer_text import PeerText
    from swarm.peer.data.text_source import TextSource
    from swarm.peer.hours.resting import RestingPeer
    from swarm.peer.join.remote import OwnerRemote, Remote
    from swarm.peer.model_participant import Participant
    from swarm.peer.participant import BaseParticipant
    from swarm.peer.result.agreement import ResultAgreement
    from swarm.peer.supervision.peer_signals import Stop


@dataclass(frozen=True)
class Departure:
    """Why a peer has stopped training. Several reasons can hold at once."""

    goal: str = ""
    """The goal that it has reached, which is the end of the run or its `--until-tokens`."""
    pause: str = ""
    """The reason for a pause, after which it joins again."""
    pause_until: float = 0.0
    """When that pause ends, as in `Steering.paused_until`."""
    overdue: SwarmError | None = None
    """The error with which it exits, because it has waited too long for somebody."""
    is_damaged: bool = False
    """Whether its weights were found damaged as it left, so that it has to start again."""
    is_told_to_stop: bool = False

    @property
    def will_return(self) -> bool:
        """Whether it leaves only for a pause."""
        return bool(self.pause) and not (self.goal or self.overdue or self.is_told_to_stop)


class PeerCallback:
    """A feature's part in the life of one peer.

    A hook may raise SwarmError, which ends the peer. If the other peers leave during a join, the hooks from
    `prepare_run` to `on_restore` are called again with a new participant, after `close`. A training script
    (`api/loop/`) has no text and no model of ours, and calls only `open_remote`, `on_run_known` and `on_meet`.
    """

    modules: Sequence[str] = ()
    """The heavy modules that the feature needs in most runs. They are loaded together with torch."""

    # -- Before the peer joins. These hooks must not load torch for every peer. ---------------------------------------

    def on_launch(self, config: PeerConfig) -> None:
        """A command has passed its checks, and is about to start a peer, or with `--check` to preview a run."""

    def on_pause(self, home: Home, run_id: str | None, until: float) -> None:
        """The peer waits for the end of a pause, at the Unix time `until`. This is called several times a second."""

    def on_rest(self, resting: RestingPeer) -> None:
        """The peer is outside its hours, and about to serve a stored run. Share objects here, without loading torch."""

    def configure(self, config: PeerConfig) -> PeerConfig:
        """Return the options with which the peer joins."""
        return config

    # -- Join ---------------------------------------------------------------------------------------------------------

    def prepare_run(self, run: RunConfig, home: Home, files: LocalFiles, emit: Callable[[Event], None]) -> RunConfig:
        """Return the run that this peer starts on these files. This is the last chance to change a new run's id."""
        return run

    def before_connect(self, participant: Participant, run: RunConfig) -> None:
        """The peer starts or resumes this run, and no other peer can reach it yet."""

    def open_remote(self, participant: BaseParticipant, run: RunConfig | None, run_id: str | None) -> Remote | None:
        """Return a place outside the swarm that keeps this run. A newcomer does not know the run's config yet."""
        return None

    def on_run_known(self, participant: BaseParticipant) -> None:
        """The run is stored in the home folder, and the peer is about to meet the others."""

    def on_meet(self, participant: BaseParticipant) -> None:
        """The peer has the statuses of the others, and has read neither its checkpoint nor its contributors."""

    def prepare_text(self, participant: Participant) -> TextSource | None:
        """The peer is about to load its model. Return a source that replaces its own files, if there is one."""
        return None

    def on_text_open(self, participant: BaseParticipant, text: PeerText, stream: TextStream) -> TextStream:
        """Return the stream from which the peer draws its batches.

        A stage opens its text only when it moves to the first fragment, and then on another thread."""
        return stream

    def before_restore(self, participant: Participant) -> None:
        """The peer has built its part of the model, and is about to catch up and to decide whether it may train."""

    def on_restore(self, participant: Participant) -> None:
        """The peer has the swarm's newest state, and `participant.averager` is set."""

    def on_join(self, participant: Participant, stop: Stop) -> None:
        """The peer has joined, possibly a complete run. `stop` says whether its user has told it to stop."""

    def on_join_failed(self) -> None:
        """The peer ends without having joined, after an error or a stop."""

    # -- Train --------------------------------------------------------------------------------------------------------

    def before_train(self, participant: Participant) -> None:
        """The peer takes part in rounds, and is about to start its trainer. Hold the gate here to delay that."""

    def on_train_begin(self, participant: Participant) -> None:
        """The trainer is running, unless this peer trains nothing."""

    def on_step(self, loss: float, tokens: int) -> None:
        """The peer has taken a step on its own text. This runs on the training thread."""

    def on_tick(self, participant: Participant) -> None:
        """A second has passed since the last tick of a peer that trains. This runs on the network's event loop."""

    def status_fields(self, participant: Participant) -> dict[str, Any]:
        """Return further fields of the `Status` that the peer sends to others. This runs on any thread."""
        return {}

    def diagnostics(self, participant: Participant) -> dict[str, Any]:
        """Return further fields of the peer's answer to its user's commands. This runs on any thread."""
        return {}

    def sole_share(self) -> float:
        """Return the share of the run that only this peer can read, which keeps a stage at the first fragment."""
        return 0.0

    def awaits_member(self) -> bool:
        """Return whether the whole run waits for a member. The feature then decides when that wait is overdue."""
        return False

    def overdue(self, participant: Participant) -> SwarmError | None:
        """Return the error with which the peer leaves, once it has waited too long."""
        return None

    def pause_reason(self, participant: Participant) -> str:
        """Return why the peer has to leave and join again, or an empty string."""
        return ""

    # -- Leave --------------------------------------------------------------------------------------------------------

    def before_leave(self, participant: Participant, departure: Departure) -> None:
        """The peer is about to stop training. Its next status is the last one that the others are sure to get."""

    def on_leave(self, participant: Participant) -> None:
        """The peer has put its last work into a round."""

    def after_leave(self, participant: Participant, departure: Departure) -> None:
        """The peer's final weights are saved. This is also called if it has joined a complete run."""

    # -- Finish a complete run ----------------------------------------------------------------------------------------

    def needs_model(self, participant: Participant) -> bool:
        """Return whether the peer must have its model in memory, although the run is complete."""
        return False

    def on_exchange(self, participant: Participant) -> None:
        """The peer has exchanged statuses and results with the live peers once more."""

    def score_result(self, agreement: ResultAgreement) -> Scorecard | None:
        """Return the scores of the result that the peers have agreed on. This may take minutes."""
        return None

    def summary_notes(self) -> list[str]:
        """Return further sentences for the summary of the run."""
        return []

    def on_summary(self, stop: Stop) -> None:
        """The peer has shown the summary of the run, and may exit next."""

    def close(self, participant: Participant) -> None:
        """The participant is about to end its network. This is called in reverse order, and possibly twice."""

    def on_exit(self, config: PeerConfig, stop: Stop, error: BaseException | None) -> None:
        """The peer has closed its views and unlocked its home folder, and ends with this error or without one."""

    # -- Without a participant: a rendezvous peer that has no run, and the commands of a run's owner -------------------

    async def on_rendezvous(self, network: Network, home: Home, config: PeerConfig, bus: Bus) -> None:
        """A rendezvous peer is about to accept links. Register services here, on the network's event loop."""

    def rendezvous_lines(self) -> list[str]:
        """Return further lines of a rendezvous peer's status. This runs on any thread."""
        return []

    def open_owner_remote(self, home: Home, run: RunConfig) -> contextlib.AbstractContextManager[OwnerRemote | None]:
        """Connect a command to a place that keeps the owner's run, while the owner's peer is not in that run."""
        return contextlib.nullcontext()

    def known_members(self, home: Home, run: RunConfig, names: dict[str, str]) -> dict[str, str]:
        """Return the names by peer id of all who may have trained the owner's run. An unknown name is empty."""
        return names
