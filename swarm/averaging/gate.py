"""The gate decides whether a peer trains.

A component that stops the training holds the gate for a reason, and releases it when that has passed. Training asks
`may_read` before each step, and the terminal, `swarm status`, the page and the log show `explanation`.

Every reason keeps the peer from reading its text. Some also keep it from serving the microbatches of other peers, so
that these are sent to another holder of its layers. Rounds go on in either case.
"""

import enum
import threading


class Reason(enum.Enum):
    """Why a peer does not train. Of several reasons, the user is shown the one that is listed first."""

    NO_SEAT = "the run has no seat for this peer, or ends sooner without it"
    HUNG_PASS = "a pass stands still"
    LOST_LAYERS = "the trained weights of other layers are missing"
    RETURNING = "absent peers may have a newer model"
    UNTRUSTED_PEERS = "only strangers have the newest weights"
    BEHIND = "this peer is fetching the newest weights"
    DIVERGED = "the loss has exploded"
    FULL_DISK = "checkpoints keep failing, and no other peer could keep the work"
    OTHER_TEXTS = "the texts of other members have to catch up"
    OVERDUE_ROUND = "this peer's uncommitted work has reached its limit"
    STALLED_STAGE = "the uncommitted work of another stage has reached its limit"
    COMPLETE = "a lone peer has completed the run"


UNFIT_WEIGHTS = (Reason.HUNG_PASS, Reason.LOST_LAYERS, Reason.RETURNING, Reason.UNTRUSTED_PEERS, Reason.BEHIND)
"""For these reasons, any work on this peer's weights would be lost or do harm."""
STOPS_SERVING = (Reason.NO_SEAT, *UNFIT_WEIGHTS)
"""For these reasons, the peer serves no microbatches either."""
STALLS = (Reason.OVERDUE_ROUND, Reason.FULL_DISK)
"""For these reasons, the peer tells the others that it is `stalled`, so that the earlier stages pause too."""


class Gate:
    """Keeps the reasons for which a peer does not train. Any thread may call any method.

    Each reason has one holder, so that nobody can release the gate for another."""

    def __init__(self) -> None:
        self._texts: dict[Reason, str] = {}
        """The text of each held reason. The dictionary is replaced and never changed, so readers need no lock."""
        self._lock = threading.Lock()

    def hold(self, reason: Reason, text: str = "") -> None:
        """Stop the training until `release` is called for the same reason. Another call only replaces the text.

        Args:
            reason: Why the peer must not train.
            text: What the user is shown after the word "waiting", such as "for an overdue round". A wait that is too
                short to be worth a message has no text.
        """
        with self._lock:
            self._texts = {**self._texts, reason: text}

    def release(self, reason: Reason) -> None:
        """Take a reason back, if it is held. Training goes on when none is left."""
        with self._lock:
            if reason in self._texts:
                self._texts = {other: text for other, text in self._texts.items() if other is not reason}

    def hold_if(self, condition: bool, reason: Reason, text: str = "") -> None:
        """Hold the gate for a reason if the condition is true, and otherwise release it."""
        if condition:
            self.hold(reason, text)
        else:
            self.release(reason)

    def may_read(self) -> bool:
        """Return whether the peer may take a step on its own text."""
        return not self._texts

    def may_serve(self) -> bool:
        """Return whether the peer offers its layers for the microbatches of other peers."""
        return not self.is_held_for(*STOPS_SERVING)

    def is_held_for(self, *reasons: Reason) -> bool:
        """Return whether any of these reasons is held."""
        return any(reason in reasons for reason in self._texts)

    def explanation(self) -> str:
        """Return the text of the first held reason that has one, or an empty string."""
        texts = self._texts
        return next((texts[reason] for reason in Reason if texts.get(reason)), "")
