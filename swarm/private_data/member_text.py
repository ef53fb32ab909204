"""The own text of a member in a run that balances texts: its declared size, and the pace at which it is read."""

from typing import Any

from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextStream
from swarm.events import Bus, Check
from swarm.network.wire.records import DeclaredText
from swarm.peer.data.peer_text import PeerText
from swarm.peer.data.text_source import TextSource
from swarm.peer.join.arrive import SwarmEntry
from swarm.private_data.own_rows import OwnRows, RowHashes
from swarm.private_data.pacer import TextPacer

NO_HANDOVER = "members with different texts must be online together; the mailbox cannot replace that"


class MemberText:
    def __init__(self, entry: SwarmEntry, bus: Bus) -> None:
        self.pacer = TextPacer(entry.run)
        self.rows: OwnRows | None = None
        """It is None if the peer has no text of its own, or has not opened it."""
        self.is_offered = False
        """Whether the peer declares its text without training, because it has joined a complete run."""
        self._entry = entry
        self._bus = bus

    @property
    def declared(self) -> DeclaredText | None:
        return None if self.rows is None else self.rows.declared

    def declare_and_pace(self, text: PeerText, stream: TextStream) -> TextStream:
        """Measure the text that the peer has just opened, and return a stream that follows the pacer."""
        hashes = RowHashes(self._entry.run.run_id)
        tokens = text.source.measure_own(hashes.add)
        if tokens is not None:
            rows = OwnRows(hashes, tokens, self._entry.store)
            rows.save()
            self.rows = rows
            text.identify_as(rows.declared.key)
            if self._entry.remote.is_working:
                self._bus.emit(Check("texts", NO_HANDOVER, 0.0))
        return PacedStream(stream, text.source, self.pacer)

    def offered_fields(self) -> dict[str, Any]:
        """Return the status fields with which a peer that does not train offers its text."""
        if not self.is_offered or self.declared is None:
            return {}
        return {"pace": self.pacer.report().model_copy(update={"own": self.declared})}


class PacedStream:
    """Lets a pacer choose the text of each batch.

    It counts a batch as soon as that is drawn. When the step ends, a pipeline may have chosen another text already."""

    def __init__(self, stream: TextStream, source: TextSource, pacer: TextPacer) -> None:
        self.may_wait = stream.may_wait
        self._stream = stream
        self._source = source
        self._pacer = pacer

    def next_batch(self, num_sequences: int) -> Batch:
        self._pacer.choose_text()
        self._source.choose(reads_own=self._pacer.reads_own())
        batch = self._stream.next_batch(num_sequences)
        self._pacer.count(batch.numel())
        return batch

    def state(self) -> dict[str, Any]:
        return self._stream.state()

    def load_state(self, state: dict[str, Any]) -> None:
        self._stream.load_state(state)

    def close(self) -> None:
        self._stream.close()
