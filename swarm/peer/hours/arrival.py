"""Takes over from resting peers while a peer joins.

The model is downloaded before it is loaded. The handover is recorded only afterwards, so a peer that cannot load the
whole model does not make its friends wait for it.
"""

import asyncio
import concurrent.futures
import contextlib
import time
from collections.abc import Callable, Iterator

from swarm.errors import SwarmError
from swarm.events import Activity, Warning
from swarm.host.hardware.stay_awake import stay_awake
from swarm.peer.hours.stored_peer import PeerOnDisk
from swarm.peer.participant import BaseParticipant
from swarm.units import format_names

POLL_S = 0.25


class Arrival:
    """The takeover of one participant. Call `fetch_model` and `relieve` in this order, on the main thread."""

    def __init__(self, participant: BaseParticipant, *, has_hours: bool) -> None:
        self._participant = participant
        self._network = participant.network
        self._directory = participant.network.directory
        self._disk = PeerOnDisk(participant.run, participant.entry.store, participant.network, participant.bus)
        self._takeover = self._disk.takeover()
        self._has_hours = has_hours
        self._awake = self._directory.alive().keys()
        self._has_looked = False
        self._awaited: list[str] = []

    def fetch_model(self, is_paused: Callable[[], object]) -> bool:
        """Get the newest model that resting peers have, after a wait for any whose hours have just ended.

        Returns:
            False if a pause has begun first. A download can take hours, and the next one continues it.
        """
        if self._has_hours or any(status.rest or status.will_rest for status in self._directory.online().values()):
            self._has_looked = True
            with self._warning_on_error(), stay_awake():
                fetching = self._network.submit(self._fetch_when_resting())
                while not concurrent.futures.wait([fetching], POLL_S).done:
                    if is_paused():
                        fetching.cancel()
                        return False
                fetching.result()
        return True

    def relieve(self) -> None:
        """Record the handover. Call it once the whole model is built, and before the company is read."""
        if self._has_looked:
            with self._warning_on_error():
                self._network.run(self._takeover.relieve())

    def new_givers(self) -> str:
        """Return the names of the resting peers that could end this peer's wait if it joined again."""
        return format_names(self._takeover.new_givers(time.monotonic()))

    def has_lost_donor(self) -> bool:
        """Return whether the hours of a peer have ended while this one joined."""
        has_left = any(status.will_rest for status in self._directory.silent().values())
        return has_left and not self._awake.isdisjoint(self._directory.silent())

    async def _fetch_when_resting(self) -> None:
        participant = self._participant
        await self._disk.exchange_amendments(self._directory.resting() if participant.run.access else ())
        await asyncio.to_thread(self._disk.read_model)
        await self._takeover.await_friends(self._show_wait, waits_for_absent=not participant.entry.remote.is_working)
        self._show_wait([])
        self._awake = self._directory.alive().keys()
        await self._takeover.fetch(time.monotonic())

    def _show_wait(self, names: list[str]) -> None:
        if names != self._awaited:
            self._awaited = names
            waiting = Activity("waiting", f"for {format_names(names)} to hand the model on")
            self._participant.bus.emit(waiting if names else Activity("starting"))

    @contextlib.contextmanager
    def _warning_on_error(self) -> Iterator[None]:
        """The peer still joins, and then waits as any that has returned."""
        try:
            yield
        except SwarmError as error:
            self._participant.bus.emit(Warning(f"this peer cannot take over from a resting friend: {error.summary}"))
