"""A text that arrives when the run is complete continues it, as a late text lengthens a run that is still training.

The newcomer declares it in its status as usual. The owner's peer lists it while it hands over the result, and since
that amendment makes the result obsolete, every peer that has ended joins again (peer/result/ending.py).
"""

import contextlib
import time
from collections.abc import Mapping

from swarm.averaging.run_view import RunView
from swarm.averaging.state.control import MAX_TEXTS, RunText
from swarm.events import Activity, Bus, Check, Warning
from swarm.home.home import Home
from swarm.host.program import start_words
from swarm.network.wire.records import Status
from swarm.peer.invitations.expected_texts import missing_friends
from swarm.peer.participant_views import ResultHolder
from swarm.peer.supervision.peer_signals import Stop
from swarm.private_data.listing import TextPeer, text_of
from swarm.private_data.text_lister import TextLister
from swarm.ui.ending import home_option
from swarm.units import printable

OFFER_S = 60.0
"""How long a newcomer waits for the answer of an owner who is online, and may be scoring the result"""
OFFER_POLL_S = 0.5


class LateTexts:
    """Continues a complete run for the texts of latecomers. Use it on the main thread of a peer whose run is
    complete."""

    def __init__(self, participant: ResultHolder, home: Home, bus: Bus, *, stays: bool) -> None:
        self._home = home
        self._bus = bus
        self._stays = stays
        self._participant = participant
        self._run = participant.run
        self._network = participant.network
        self._store = participant.entry.store
        self._owner = self._run.access.owner if self._run.access is not None else None
        self._is_owner = self._owner == self._network.peer_id
        self._reported: set[str] = set()

    @property
    def is_own_late(self) -> bool:
        """Whether this peer has a text that the run has never listed."""
        return self._is_late(self._network.peer_id, self._participant.status())

    def offer(self, stop: Stop) -> None:
        """If the text in this peer's status is new to the run, give the owner's peer time to continue for it."""
        if self.is_own_late and self._owner in self._network.directory.alive():
            self._network.run(self._network.directory.exchange_all_statuses())
            deadline = time.monotonic() + (0 if self._obstacle() else OFFER_S)
            self._bus.emit(Activity("waiting", "for the owner's peer to take your text"))
            while self.is_own_late and time.monotonic() < deadline and not stop.asked:
                time.sleep(OFFER_POLL_S)
                self._network.run(self._view.amendment_exchange.ask_some())

    def take(self) -> None:
        """At the owner, continue the run for the texts of newcomers, or say why it does not."""
        if not self._is_owner:
            return
        obstacle = self._obstacle()
        statuses = self._network.directory.alive()
        if obstacle:  # a newcomer does not wait then, and can come and go between two calls
            statuses |= self._network.directory.silent()
        late = {
            one: status for one, status in statuses.items() if one not in self._reported and self._is_late(one, status)
        }
        if not late:
            return
        names = ", ".join(sorted(printable(status.name) for status in late.values()))
        self._reported.update(late)
        if obstacle:
            self._bus.emit(Warning(f"the text of {names} has come after the end. {obstacle}"))
            return
        self._network.run(self._list(late))
        self._bus.emit(Check("texts", f"the run continues for the text of {names}", 0.0))

    def remember(self) -> None:
        """Let the next start offer the text again, instead of only serving the stored result."""
        if self.is_own_late:
            self._store.late_text.write_soon(b"")
        else:
            with contextlib.suppress(OSError):  # the next start then only loads the model
                self._store.late_text.delete()

    def notes(self) -> list[str]:
        """What the summary says about texts that the model has not learned."""
        command = start_words("peer") + home_option(self._home)
        if self.is_own_late:
            advice = f"It continues for your text if you run `{command}` while the owner's peer runs with --stay."
            return ["Your text was not trained on, because the run had ended.", self._obstacle() or advice]
        if not self._is_owner or self._view.changes().is_stopped:
            return []
        readers = {*self._participant.contributors()[0], *(text.holder for text in self._texts())}
        names = missing_friends(self._store, self._network.membership, readers, [text.name for text in self._texts()])
        if not names:
            return []
        advice = f"To continue the run when they join, keep `{command} --stay` running."
        if self._stays:
            advice = "The run continues if they join while this peer is running."
        return [f"The model has not learned the text of {names}, whom you have invited.", self._obstacle() or advice]

    @property
    def _view(self) -> RunView:
        assert self._participant.run_view is not None
        return self._participant.run_view

    def _texts(self) -> list[RunText]:
        newest = self._view.context.amendments.newest
        return newest.texts if newest is not None else []

    def _is_late(self, peer_id: str, status: Status) -> bool:
        peer = TextPeer.of(peer_id, status)
        is_member = peer_id != self._owner and not self._network.membership.is_removed(peer_id)
        return is_member and bool(peer.key) and text_of(self._texts(), peer) is None

    def _obstacle(self) -> str:
        """Why the run does not continue by itself, and what the owner can do. Empty if it does."""
        if len(self._texts()) >= MAX_TEXTS:
            return f"A run takes at most {MAX_TEXTS} texts."
        if self._run.train.epochs and not self._view.changes().is_stopped:
            return ""
        length = max(2 * self._view.swarm_tokens(), self._view.total_tokens())
        command = f"{start_words('run')} set --total-tokens {length}"
        if self._is_owner:
            return f"To continue the run, type `{command}{home_option(self._home)}`."
        return f"The owner can continue it with `{command}`; then start this peer again."

    async def _list(self, statuses: Mapping[str, Status]) -> None:
        TextLister(self._view, self._store, self._network.membership).update(statuses)
        await self._view.amendment_exchange.ask_some()  # before this peer leaves to start again
