"""What the user of a returning peer (averaging/company.py) can do: wait, train alone, or let a script end."""

import math
import os
import select
import sys

from swarm.config import PeerConfig
from swarm.config.peer import TEXT_TIMEOUT_S
from swarm.errors import SwarmError
from swarm.events import Warning
from swarm.peer.join.joining import waits_for_peers
lazy from swarm.peer.model_participant import Participant

RETURN_TOPIC = "returning"
QUIET_S = 2.0
"""Shorter waits are not reported, since peers that start together need a moment to meet"""


class ReturnWait:
    """Tells the user for whom a returning peer waits, and offers to train alone. Use it on the main thread. Its
    question does not block, so the peer trains as soon as a friend comes online."""

    def __init__(self, participant: Participant, config: PeerConfig) -> None:
        self._participant = participant
        self._config = config
        self._shown = ""

    def poll(self, *, may_ask: bool) -> SwarmError | None:
        """Update the warning and the question. Returns the error for a script that has waited long enough."""
        participant = self._participant
        keeper = participant.company
        if keeper is None:
            return None
        self._show(self._warning(keeper.absent_names(for_s=QUIET_S), keeper.advice(), may_ask=may_ask))
        if self._shown and may_ask and _typed_line().strip().lower() in ("y", "yes"):
            participant.network.call_soon(keeper.go_alone)
        if self._config.finish_without_absent and participant.is_owner:
            if keeper.absent_names(for_s=self._config.text_timeout_s or TEXT_TIMEOUT_S):
                participant.network.call_soon(keeper.go_alone)
            return None
        if any(callback.awaits_member() for callback in participant.callbacks):
            return None  # Nobody could train without that member either, and that wait has its own timeout.
        config = self._config
        takes_turns = participant.config.hours is not None and config.join_timeout_s == PeerConfig.join_timeout_s
        is_patient = waits_for_peers(config) or config.wait_for_owner == "yes" or takes_turns
        return keeper.overdue(math.inf if is_patient else self._config.join_timeout_s)

    def _warning(self, names: str, advice: str, *, may_ask: bool) -> str:
        if not names:
            return ""
        mailbox = " or for the mailbox" if self._participant.entry.store.mailbox_found.exists() else ""
        offer = "Train alone anyway? Type y and press Enter" if may_ask else "To train without them, add --alone"
        return (
            f"this peer waits for {names}{mailbox}. They may have trained on without it, so what it trained alone would"
            f" be discarded when they meet. {advice.capitalize()}. {offer}"
        )

    def _show(self, text: str) -> None:
        if text != self._shown:
            self._shown = text
            self._participant.bus.emit(Warning(text or "that wait is over", RETURN_TOPIC, is_over=not text))


def _typed_line() -> str:
    """What the user has typed on the terminal since the last call, without waiting for it."""
    if sys.platform == "win32":
        import msvcrt

        return msvcrt.getwch() if msvcrt.kbhit() else ""
    is_ready, _, _ = select.select([sys.stdin], [], [], 0)
    try:
        return os.read(sys.stdin.fileno(), 1024).decode(errors="replace") if is_ready else ""
    except OSError:  # the terminal was closed
        return ""
