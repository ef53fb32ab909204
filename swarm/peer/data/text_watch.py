"""Warns the user when the text has changed, and when the model may be memorizing a small text."""

import json
import shlex
import time
from collections.abc import Iterable, Mapping

from swarm.config import RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.manifest import file_sources
from swarm.data.sources.shards import find_shards
from swarm.errors import SwarmError
from swarm.events import Bus, Check, Warning
from swarm.home.run_store import RunStore
from swarm.host.program import start_words
from swarm.units import format_count, printable

RESCAN_S, RESCAN_TIME_SHARE = 30.0, 0.01
MAX_CHANGED_SHOWN = 3
MANY_PASSES = 5
"""Passes over a text after which the user is warned. The warning is repeated whenever they have doubled"""

TextStamps = Mapping[str, str]
"""For each file's name, what changes with its content"""


class TextWatch:
    """Compares a run's files with those that are trained on.

    `is_shared`: the files are those that the run's shared text was made of."""

    def __init__(self, run: RunConfig, store: RunStore, files: LocalFiles, bus: Bus, *, is_shared: bool) -> None:
        self._run = run
        self._store = store
        self._files = files
        self._bus = bus
        self._is_shared = is_shared
        self._used: TextStamps | None = None
        self._told = ""
        self._due_at = 0.0

    def begin(self, *, is_complete: bool) -> None:
        """Record the state of the files, once the peer has opened its text. `is_complete`: the run is, so nothing will
        be trained."""
        self._due_at = time.monotonic() + RESCAN_S
        now = self._scan()
        before = noted_stamps(self._store)
        self._used = before if self._is_shared or is_complete else now
        if now is None:
            return
        changes = self._changes(before, now) if before is not None else ""
        if self._is_shared or is_complete:
            self._warn(changes, is_complete=is_complete)
            return
        if changes:
            self._bus.emit(
                Check("text", f"has changed since the last start ({changes}); training uses the new text", 0.0)
            )
        self._store.text_files.write_soon(json.dumps(now))

    def claim_poll(self) -> bool:
        """Return whether it is time for `poll`. After True, it returns False until that has been called."""
        is_due = self._used is not None and time.monotonic() >= self._due_at
        if is_due:
            self._due_at = float("inf")
        return is_due

    def poll(self) -> None:
        """Warn if the files have changed, while the peer trains. Lists the files, so it should not run on an event
        loop."""
        began = time.monotonic()
        now = self._scan()
        self._due_at = time.monotonic() + max(RESCAN_S, (time.monotonic() - began) / RESCAN_TIME_SHARE)
        if now is not None and self._used is not None:
            self._warn(self._changes(self._used, now), is_complete=False)

    def _changes(self, used: TextStamps, now: TextStamps) -> str:
        added = added_stamps(self._store) if self._is_shared else set()
        return describe_changes({**used, **{name: stamp for name, stamp in now.items() if stamp in added}}, now)

    def _scan(self) -> TextStamps | None:
        try:
            return text_stamps(self._run, self._files)
        except SwarmError, OSError:  # such as a disk that is not plugged in; training has its own copy or says so
            return None

    def _warn(self, changes: str, *, is_complete: bool) -> None:
        if changes == self._told:
            return
        self._told = changes
        if not changes:
            self._bus.emit(Warning("the text is unchanged", "text changed", is_over=True))
            return
        home = shlex.quote(str(self._store.home))
        anew = (
            "To start again on it, repeat the start command with --new-data. To continue from this model, run "
            f"`{start_words('export')} ./my-model --home {home}` and start a new run with --model ./my-model"
        )
        if self._is_shared:
            advice = (
                "This run still trains on the original text. To start again on the corrected text, "
                "repeat the start command with --new-data. To add what is new to this run, run "
                f"`{start_words('run')} add-text PATH --home {home}`"
            )
        elif is_complete:
            advice = f"The run is complete, and has not trained on the change. {anew}"
        else:
            advice = "To train on it, stop this peer and start it again with the same command"
        self._bus.emit(Warning(f"the text has changed ({changes}). {advice}", "text changed"))


class PassCounter:
    """Warns a peer that has brought so little text that it trains on it many times."""

    def __init__(self, text_tokens: int, bus: Bus) -> None:
        self._text_tokens = max(1, text_tokens)
        self._bus = bus
        self._tokens = 0
        self._warn_at = MANY_PASSES

    def count(self, tokens: int) -> None:
        """Count a step on this peer's own text, and warn of too many passes over it."""
        self._tokens += tokens
        passes = self._tokens // self._text_tokens
        if passes >= self._warn_at:
            self._warn_at = 2 * passes
            self._bus.emit(
                Warning(
                    f"this peer has trained on its text ({format_count(self._text_tokens)} tokens) {passes} times, so "
                    "the model may memorise it. Add more text to your --data folder, or ask the person who started the "
                    "run for theirs (--share-text)",
                    "passes",
                )
            )


def text_stamps(run: RunConfig, files: LocalFiles) -> dict[str, str]:
    """Current stamps of the run's files. Raises ConfigError."""
    sources = file_sources(run)
    return {
        shard.name if len(sources) == 1 else f"{name}/{shard.name}": shard.stamp
        for name, source in sources.items()
        for shard in find_shards(source, files=files)
    }


def note_stamps(store: RunStore, stamps: TextStamps) -> None:
    """Store the stamps of the text's files. Raises HomeError."""
    store.text_files.write(json.dumps(stamps))


def added_stamps_with(store: RunStore, stamps: Iterable[str]) -> bytes:
    """The record of the files that were added to the shared text, with these further ones."""
    return json.dumps(sorted({*added_stamps(store), *stamps})).encode()


def added_stamps(store: RunStore) -> set[str]:
    return store.added_files.read(lambda content: set(map(str, json.loads(content)))) or set()


def describe_changes(before: TextStamps, now: TextStamps) -> str:
    """Describe the changes, as in "added c.md; edited a.md, b.md"; empty if there are none."""
    edited = [name for name in now if before.get(name, now[name]) != now[name]]
    added = sorted(now.keys() - before.keys())
    removed = sorted(before.keys() - now.keys())
    parts = []
    for kind, names in ("added", added), ("edited", edited), ("removed", removed):
        shown = ", ".join(printable(name, max_chars=60) for name in names[:MAX_CHANGED_SHOWN])
        more = f" and {len(names) - MAX_CHANGED_SHOWN:,} more" if len(names) > MAX_CHANGED_SHOWN else ""
        parts += [f"{kind} {shown}{more}"] if names else []
    return "; ".join(parts)


def noted_stamps(store: RunStore) -> TextStamps | None:
    return store.text_files.read_dict()
