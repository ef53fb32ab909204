"""Keeps the samples of a small text during a start, which reads them for the settings, the plan and the split."""

from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from sys import getsizeof

from swarm.data.base.sample import Sample
from swarm.data.files.listing import is_listing_once, remember
from swarm.data.sources.file_sections import ReadAll
from swarm.data.text.cell_values import Note
from swarm.errors import ConfigError

KEPT_BYTES = 2**25
ITEM_BYTES = 256
"""What a sample or a remark takes besides its text."""


@dataclass
class _Kept:
    room: int
    files: dict[Hashable, list[Sample | ConfigError | str]] = field(default_factory=dict)
    """The samples of each file, and the remarks between them."""


def read_once(key: Hashable, read: ReadAll, note: Note) -> Iterator[Sample | ConfigError]:
    """Yield what `read(note)` does. Within `listing_once`, a file that was read to its end is not read again for the
    same `key`."""
    kept = remember("samples", lambda: _Kept(KEPT_BYTES if is_listing_once() else 0))
    if key in kept.files:
        for item in kept.files[key]:
            if isinstance(item, str):
                note(item)
            else:
                yield item
        return
    items: list[Sample | ConfigError | str] = []
    size = ITEM_BYTES

    def keep(item: Sample | ConfigError | str) -> None:
        nonlocal size
        size += ITEM_BYTES + (getsizeof(item.prompt) + getsizeof(item.text) if isinstance(item, Sample) else 0)
        if size <= kept.room:
            items.append(item)
        else:
            items.clear()
        if isinstance(item, str):
            note(item)

    for sample in read(keep):
        keep(sample)
        yield sample
    if size <= kept.room:
        kept.files[key] = items
        kept.room -= size
