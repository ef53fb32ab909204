"""Attaches the hours to a peer: it rests outside them, takes over when they begin, and hands on before it exits."""

import math
import time
from collections.abc import Sequence
from typing import Any

from swarm.config import RunConfig
from swarm.config.hours import hours_in_utc
from swarm.errors import NotAdmitted, StateError, SwarmError
from swarm.events import Activity, Bus, Check, Warning
from swarm.home.home import Home
from swarm.host import operations
from swarm.peer.callbacks import PeerCallback
from swarm.peer.options.meant_run import meant_run
from swarm.peer.steering import Steering
from swarm.peer.supervision.peer_signals import Stop
from swarm.units import printable
lazy from swarm.peer.hours.arrival import Arrival
lazy from swarm.peer.hours.outlook import HandoverLine
lazy from swarm.peer.hours.resting import RestingPeer
lazy from swarm.peer.model_participant import Participant
lazy from swarm.peer.participant import BaseParticipant

POLL_S = 0.25
RETRY_S = 60.0
UNASKED_S = 30.0
"""A peer that exits waits this long for its successor to ask for the model."""
OFFLINE_TOPIC = "resting"
STAGE_WARNING = (
    "this peer holds only a part of the model, so it cannot take turns with friends: choose hours in which peers with "
    "the other layers train too"
)
HANDING_OVER = "once {} has the model; Ctrl+C again quits now, and the others then wait for this peer"


class HoursCallback(PeerCallback):
    """The part of a peer's life that depends on its hours and on those of its friends."""

    def __init__(self, home: Home, bus: Bus, steering: Steering, stop: Stop, callbacks: Sequence[PeerCallback]) -> None:
        self.should_join_again = False
        """Whether a join has failed only because the hours of this peer or of its donor have ended."""
        self._home = home
        self._bus = bus
        self._steering = steering
        self._stop = stop
        self._callbacks = callbacks
        self._resting: RestingPeer | None = None
        self._failed_at = -math.inf
        self._is_exiting = False
        self._arrival: Arrival | None = None
        self._line: HandoverLine | None = None
        self._run_to_hand_on: RunConfig | None = None

    # -- Outside the hours --------------------------------------------------------------------------------------------

    def rest_if_due(self) -> None:
        """Go online or offline, as the pause demands. Call it often while the peer is paused. Raises NotAdmitted."""
        config = self._steering.config
        try:
            if not self._steering.is_resting() or config.role != "trainer":
                self.end_rest()
            elif self._resting is not None:
                self._resting.poll(config)
            elif time.monotonic() - self._failed_at > RETRY_S:
                self._begin_rest()
        except NotAdmitted:
            raise
        except SwarmError as error:
            self.end_rest()
            self._failed_at = time.monotonic()
            if not self._stop.follows():  # A signal to the whole job also ends libp2p's daemon.
                self._bus.emit(Warning(f"friends cannot get this peer's model: {error.summary}", OFFLINE_TOPIC))

    def end_rest(self) -> None:
        if self._resting is not None:
            self._resting.close()
            self._resting = None

    def _begin_rest(self) -> None:
        """A peer that has never joined has nothing to serve."""
        has_failed = self._failed_at > -math.inf
        if (run := meant_run(self._steering.config, self._home)) is None:
            self._failed_at = time.monotonic()
            return
        self._connect(run)
        if has_failed:
            self._bus.emit(Warning("friends can get this peer's model again", OFFLINE_TOPIC, is_over=True))

    def _connect(self, run: RunConfig) -> RestingPeer:
        resting = RestingPeer(self._steering.config, self._home, run, self._bus, self._starts_at)
        try:
            resting.connect(self._share)
        except BaseException:
            resting.close()
            raise
        self._resting = resting
        return resting

    def _share(self, resting: RestingPeer) -> None:
        for callback in self._callbacks:
            callback.on_rest(resting)

    def _starts_at(self) -> float | None:
        until = self._steering.paused_until()
        return None if self._is_exiting or until == math.inf else until

    # -- Within the hours ---------------------------------------------------------------------------------------------

    def on_meet(self, participant: BaseParticipant) -> None:
        if participant.config.role == "trainer":
            self._arrival = Arrival(participant, has_hours=self._steering.config.hours is not None)
            self.should_join_again = not self._arrival.fetch_model(self._steering.pause_reason)
            if self.should_join_again:
                raise StateError("a pause has begun while this peer took over from a friend")

    def before_restore(self, participant: Participant) -> None:
        if participant.is_stage and self._steering.config.hours is not None:
            self._bus.warn(STAGE_WARNING)
        if self._arrival is not None and not participant.is_stage:
            self._arrival.relieve()

    def status_fields(self, participant: Participant) -> dict[str, Any]:
        will_rest = self._steering.is_resting() and not (self._stop.asked or participant.is_complete())
        return {"hours": hours_in_utc(self._steering.config.hours), "will_rest": will_rest}

    def on_tick(self, participant: Participant) -> None:
        network = participant.network
        self._line = self._line or HandoverLine(self._bus)
        self._line.update(network.peer_id, participant.alive_statuses | network.directory.resting())

    def pause_reason(self, participant: Participant) -> str:
        """A peer takes a model over only while it joins."""
        is_waiting = participant.company is not None and participant.company.company.is_returning
        if self._arrival is None or not is_waiting or participant.is_stage:
            return ""
        names = self._arrival.new_givers()
        return f"to take over from {names}" if names else ""

    def close(self, participant: Participant) -> None:
        if self._arrival is not None:
            self.should_join_again |= self._arrival.has_lost_donor()
            has_successor = participant.network.directory.resting() and not participant.others_train()
            self._run_to_hand_on = participant.run if has_successor and participant.run.is_private else None
            self._arrival = None

    # -- Before the peer exits ----------------------------------------------------------------------------------------

    def hand_on(self) -> None:
        """In a private run, stay until the friend who trains next has the model. Close the participant first."""
        self._is_exiting = True
        try:
            resting = self._resting
            if resting is None and self._run_to_hand_on is not None:
                resting = self._connect(self._run_to_hand_on)
            if resting is not None and resting.run.is_private:
                self._await_successor(resting)
        except SwarmError as error:
            self._bus.warn(f"the model was not handed on: {error.summary}")
        finally:
            self.end_rest()

    def _await_successor(self, resting: RestingPeer) -> None:
        began = time.monotonic()
        name = ""
        with operations.track("handing the model on"):
            while (successor := resting.successor()) is not None:
                if printable(successor.name) != name:
                    name = printable(successor.name)
                    self._bus.emit(Activity("leaving", HANDING_OVER.format(name)))
                if time.monotonic() > max(began + UNASKED_S, resting.model_asked_at + operations.STALL_S):
                    self._bus.emit(Check("hand-over", f"{name} has not taken the model, and waits for this peer", 0.0))
                    return
                operations.advance()  # This wait has limits of its own.
                time.sleep(POLL_S)
                resting.poll(self._steering.config)
