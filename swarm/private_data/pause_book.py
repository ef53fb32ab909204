"""The pauses that a run's peers have announced.

A paused peer is offline. So every peer stores the announcements and repeats them in its status, and they also reach
those who start later.
"""

import math
import threading
import time
from collections.abc import Mapping

from swarm.home.run_store import RunStore
from swarm.network.wire.records import MAX_PAUSE_END, MAX_PAUSE_NUMBER, MAX_PAUSES, Pause, TextPresence
from swarm.private_data.listing import TextPeer


class PauseBook:
    """The pauses that peers have announced. Thread-safe."""

    def __init__(self, store: RunStore) -> None:
        self._file = store.pauses
        self._lock = threading.RLock()
        self.pauses = (self._file.read(TextPresence.model_validate_json) or TextPresence()).pauses
        """The pauses by peer id. The dict is replaced, never changed"""

    def announce(self, peer: TextPeer, until: float) -> None:
        """Record the end of this peer's own pause in seconds since 1970: infinite if it is unknown, and 0 if the peer
        is not paused."""
        end = None if until == math.inf else min(until, MAX_PAUSE_END)
        with self._lock:
            old = self.pauses.get(peer.peer_id) or Pause(number=0, name="", text="", until=0.0)
            if end != old.until:
                number = min(MAX_PAUSE_NUMBER, max(old.number + 1, int(time.time())))
                self.merge({peer.peer_id: Pause(number=number, name=peer.name, text=peer.key or old.text, until=end)})

    def merge(self, heard: Mapping[str, Pause]) -> None:
        with self._lock:
            known = self.pauses
            newer = {peer: one for peer, one in heard.items() if peer not in known or one.number > known[peer].number}
            if not newer:
                return
            self.pauses = dict(
                sorted((known | newer).items(), key=lambda item: (item[1].number, item[0]))[-MAX_PAUSES:]
            )
            if self.pauses != known:
                self._file.write_soon(TextPresence(pauses=self.pauses).model_dump_json(include={"pauses"}))
