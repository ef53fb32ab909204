"""Mixes the rows of several sources according to their shares of the tokens.

Each row holds text of one source. The next row comes from the source that is furthest behind its share, so the shares
are always exact to a row or two. Padding does not count.

Peers divide each pass over a source (divided_feed.py). A checkpoint stores only each source's position and the tokens
drawn from it.

If a source stalls, training continues with the others. When it recovers, it makes up for the missing tokens, while the
others keep half of their share. Training waits only if all sources stall. Each phase (config/data.py) starts at its
number of swarm tokens and has its own positions.
"""

import threading
import time
from collections.abc import Callable, Container, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config import PhaseConfig, RunConfig
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, invalid_position
from swarm.data.examples.row_packing import PackedRow, draw_batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.division import Division
from swarm.data.stream.divided_feed import DividedFeed
from swarm.data.stream.prefetcher import Feed, Pause, reason
from swarm.data.stream.row_source import RowSource, SampleSource
from swarm.data.text.special_tokens import SpecialTokens
from swarm.errors import ConfigError, SwarmError

PREPARE = 0.9
"""Fraction of a phase after which the sources of the next phase are opened"""
CATCH_UP_ROWS = 16
"""A source that is further behind has stalled. The others keep half of their share while it catches up"""
STALL_CHECK_S = 1.0


@dataclass
class PhaseProgress:
    """What has been drawn from each source in one phase."""

    tokens: dict[str, int]
    rows: int = 0
    """The rows drawn from all sources together"""


@dataclass
class ActivePhase:
    """The current phase, or the next one when it is about to begin."""

    shares: Mapping[str, float]
    progress: PhaseProgress
    prefetchers: dict[str, Feed] = field(default_factory=dict)
    stalled: set[str] = field(default_factory=set)
    """The sources whose stall has been reported"""

    def behind(self, name: str) -> float:
        """Tokens by which this source is behind its share."""
        return self.shares[name] * sum(self.progress.tokens.values()) - self.progress.tokens[name]

    def choose(self, *, row_tokens: int) -> Feed | None:
        """The source of the next row; None if all stall."""
        available = [name for name in self.shares if not self.prefetchers[name].is_stalled()]
        available.sort(key=lambda name: (-self.behind(name), name))
        if len(available) > 1 and self.behind(available[0]) > CATCH_UP_ROWS * row_tokens:
            every = max(2, round(2 / (1 - self.shares[available[0]])))
            if self.progress.rows % every == 0:
                return self.prefetchers[available[1]]
        return self.prefetchers[available[0]] if available else None


class Mixture:
    """A TextStream. Only one thread may draw batches; `close` and `state` may be called from any.

    `sources` has the rows by the number of a phase and the name of a source. `phase_at(swarm tokens)` is that number.
    `open_mixture` makes one for a run."""

    may_wait = True

    def __init__(
        self,
        phases: list[PhaseConfig],
        sources: Mapping[tuple[int, str], RowSource],
        division: Division,
        *,
        sequence_length: int,
        swarm_tokens: Callable[[], int],
        phase_at: Callable[[int], int],
        warn: Callable[[str], None] = lambda text: None,
        clock: Callable[[], float] = time.monotonic,
        pause: Pause = threading.Event.wait,
    ) -> None:
        self._phases = phases
        self._sources = sources
        self._length = sequence_length
        self._swarm_tokens = swarm_tokens
        self._phase_at = phase_at
        self._warn = warn
        self._clock = clock
        self._pause = pause
        self._division = division
        self._changed = threading.Condition()
        self._progress: dict[int, PhaseProgress] = {}
        self._active: dict[int, ActivePhase] = {}
        self._closed = False

    def start(self) -> None:
        """Open the sources of the current phase, and wait until each has rows or has failed.

        Raises ConfigError for a source that does not fit the run config. Other failures count as stalls, which
        `next_batch` reports. A source that only a later phase needs and that cannot be read gives a warning."""
        number = self._phase_at(self._swarm_tokens())
        with self._changed:
            phase = self._activate(number)
            prefetchers = phase.prefetchers.values()
            while not all(prefetcher.has_row() or prefetcher.is_stalled() for prefetcher in prefetchers):
                self._changed.wait(STALL_CHECK_S)
        for prefetcher in prefetchers:
            if isinstance(prefetcher.error, ConfigError):
                self.close()
                raise prefetcher.error
        self._check_later_sources(number)

    def next_batch(self, num_sequences: int) -> Batch:
        tokens = self._swarm_tokens()
        number = self._phase_at(tokens)
        self._division.learn()
        with self._changed:
            phase = self._activate(number)
            self._change_phases(number, tokens)
            return draw_batch(lambda: self._draw(phase), num_sequences, self._length)

    def state(self) -> dict[str, Any]:
        with self._changed:
            phases = {str(number): asdict(progress) for number, progress in self._progress.items()}
            return self._division.state() | {"phases": phases}

    def load_state(self, state: dict[str, Any]) -> None:
        """Continue from a stored position. Can be called before `start` and after it; rows that are ready are then
        dropped."""
        try:
            # a state from a mailbox says only what others have read
            phases = state.get("phases", {})
            found = {int(number): self._progress_from(int(number), saved) for number, saved in phases.items()}
        except (KeyError, TypeError, ValueError, AttributeError, IndexError) as error:
            raise invalid_position(f"{type(error).__name__}: {error}") from None
        with self._changed:
            self._division.load_state(state)
            self._stop_prefetchers()
            self._progress = found

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._stop_prefetchers()
            self._changed.notify_all()

    def _check_later_sources(self, current: int) -> None:
        checked = set(self._phases[current].mixture)
        for number in range(current + 1, len(self._phases)):
            for name in sorted(self._phases[number].mixture.keys() - checked):
                checked.add(name)
                try:
                    self._sources[number, name].check_first_sample()
                except SwarmError as error:
                    self._warn(f"phase {number + 1} needs the source {name!r}, which cannot be read: {reason(error)}")

    # -- with the lock held -----------------------------------------------------------------------------------------

    def _draw(self, phase: ActivePhase) -> PackedRow:
        while True:
            if self._closed:
                raise TextClosed
            self._report(phase)
            prefetcher = phase.choose(row_tokens=self._length)
            if prefetcher is not None and prefetcher.has_row():
                break
            self._changed.wait(STALL_CHECK_S)
        row = prefetcher.next_row()
        progress = phase.progress
        progress.rows += 1
        progress.tokens[prefetcher.name] += sum(size for prefix, size in row.segments if prefix < size)
        return row

    def _report(self, phase: ActivePhase) -> None:
        for name, prefetcher in phase.prefetchers.items():
            if name in phase.stalled and prefetcher.has_row():
                phase.stalled.remove(name)
                self._warn(f"the source {name!r} has recovered, and is catching up on its share of tokens")
            elif name not in phase.stalled and prefetcher.is_stalled():
                phase.stalled.add(name)
                why = reason(prefetcher.error) if prefetcher.error is not None else "it does not answer"
                others = "training continues with the others, and its share is made up later"
                all_stall = len(phase.stalled) == len(phase.prefetchers)
                text = "training waits, since no other source has text" if all_stall else others
                self._warn(f"the source {name!r} has stalled, {text}; retrying: {why}")

    def _activate(self, number: int) -> ActivePhase:
        phase = self._active.get(number)
        if phase is None:
            if self._closed:
                raise TextClosed
            shares = self._phases[number].mixture
            if number not in self._progress:
                self._progress[number] = PhaseProgress(dict.fromkeys(shares, 0))
            phase = self._active[number] = ActivePhase(shares, self._progress[number])
            for name in shares:
                phase.prefetchers[name] = self._make_feed(number, name)
            for prefetcher in phase.prefetchers.values():
                prefetcher.start()
        return phase

    def _make_feed(self, number: int, name: str) -> Feed:
        source = self._sources[number, name]
        return DividedFeed(
            source, self._division, phase=number, clock=self._clock, changed=self._changed, pause=self._pause
        )

    def _change_phases(self, number: int, tokens: int) -> None:
        """Close finished phases, and open the next one ahead of time."""
        for old in [other for other in self._active if other < number]:
            for prefetcher in self._active.pop(old).prefetchers.values():
                prefetcher.stop()
        if number + 1 < len(self._phases):
            end = sum(phase.tokens or 0 for phase in self._phases[: number + 1])
            if end - tokens <= (1 - PREPARE) * (self._phases[number].tokens or 0):
                self._activate(number + 1)

    def _stop_prefetchers(self) -> None:
        for phase in self._active.values():
            for prefetcher in phase.prefetchers.values():
                prefetcher.stop()
        self._active = {}

    def _progress_from(self, number: int, saved: dict[str, Any]) -> PhaseProgress:
        names = self._phases[number].mixture.keys() if number >= 0 else set()
        tokens = {name: _count(count) for name, count in saved["tokens"].items()}
        if names != tokens.keys():
            raise ValueError(f"phase {number} mixes other sources")
        return PhaseProgress(tokens, _count(saved["rows"]))


def _count(value: object) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{value!r} is not a count")
    return value


def _without(phase: PhaseConfig, names: Container[str]) -> PhaseConfig:
    shares = {name: share for name, share in phase.mixture.items() if name not in names}
    if shares == phase.mixture:
        return phase
    return replace(phase, mixture={name: share / sum(shares.values()) for name, share in shares.items()})


def open_mixture(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    reader: str,
    swarm_tokens: Callable[[], int],
    warn: Callable[[str], None] = lambda text: None,
    cache: Path | None = None,
    files: LocalFiles | None = None,
    without: Container[str] = (),
    division: Division | None = None,
    longest_row: int = 0,
) -> Mixture:
    """The mixture of a run for one peer. Call `load_state`, if there is a state, and then `start`.

    `vocabulary`: rows of the model's embedding; `reader`: the peer's id;
    `cache`: folder for downloads from the hub; `files`: those of this machine that may be read (default: all);
    `without`: names of sources that are read elsewhere; `division`: by default, it reads alone;
    `longest_row`: as in `make_example_maker`.
    Raises ConfigError for missing files, wrong columns, or an objective that needs a larger vocabulary.
    """
    phases = [_without(phase, without) for phase in run.all_phases()]
    special = SpecialTokens.of(tokenizer, vocabulary)
    samples = {
        name: SampleSource(name, source, cache=cache, warn=warn, files=files)
        for name, source in run.named_sources().items()
        if name not in without
    }
    for found in samples.values():
        if found.source.hub is None:
            found.check_first_sample()  # also of later phases, so that a mistake shows at the start
    sources = {
        (number, name): RowSource(
            samples[name],
            phase.objective,
            run,
            tokenizer,
            special,
            key=f"{run.seed}/divided/{name}/{number}",
            longest_row=longest_row,
        )
        for number, phase in enumerate(phases)
        for name in phase.mixture
    }
    return Mixture(
        phases,
        sources,
        division or Division(reader),
        sequence_length=run.train.sequence_length,
        swarm_tokens=swarm_tokens,
        phase_at=run.phase_at,
        warn=warn,
    )
