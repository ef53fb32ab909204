"""Where a peer's batches come from. A feature can replace its own files through `PeerCallback.prepare_text`."""

from collections.abc import Callable
from typing import Any

from swarm.data.base.sample import Sample
from swarm.data.base.text_stream import TextStream
from swarm.data.shared.division import Division
from swarm.data.shared.pass_split import ReadingReports
from swarm.data.sources.text_size import measure_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.peer.data.training_text import open_text, vocabulary_of
from swarm.peer.participant import BaseParticipant


class TextSource:
    """The files of this machine, and the run's data sets on the hub."""

    def __init__(self, participant: BaseParticipant) -> None:
        self._participant = participant

    def join(self) -> None:
        """Get what the peer needs of the text before it loads its model. Raises SwarmError."""

    def open_stream(self, saved: dict[str, Any], *, division: Division | None, longest_row: int) -> TextStream:
        """Open the stream of batches. The arguments are those of `open_text`. Raises ConfigError."""
        participant = self._participant
        return open_text(
            participant.run,
            reader=participant.network.peer_id,
            saved=saved,
            cache=participant.home.path / "cache",
            swarm_tokens=participant.phase_tokens,
            warn=participant.bus.warn,
            files=participant.entry.files,
            longest_row=longest_row,
            base=participant.entry.base_folder,
            division=division,
        )

    def measure_own(self, on_sample: Callable[[Sample], None] = lambda sample: None) -> int | None:
        """Read this peer's own text once, and return its tokens. None means that it has no text of its own."""
        entry = self._participant.entry
        tokenizer = load_tokenizer(entry.run, rows=vocabulary_of(entry.run), base=entry.base_folder)
        return max(1, measure_text(entry.run, tokenizer, entry.files, on_sample=on_sample).tokens)

    def choose(self, *, reads_own: bool | None) -> None:
        """Choose between the peer's own text and a common one for the next batches. None leaves it to the stream."""

    def reports(self) -> ReadingReports:
        """Return which rows of a common text this peer has read."""
        return {}

    @property
    def num_chunks(self) -> int:
        """The number of chunks of a common text that other peers can get from this one."""
        return 0

    def spare_disk(self) -> int | None:
        """Return what the text leaves of the user's disk limit for spare copies."""
        return self._participant.config.spare_disk
