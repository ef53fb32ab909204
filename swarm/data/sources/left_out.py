"""Skips and counts the bad rows of a source, such as truncated lines, and the files that cannot be read.

One bad row among millions must not stop training. Which rows are bad depends only on the files, so positions in them
(file_sections.py) stay exact. A source that is not streamed is read completely at the start, when the user can correct
it, so there many bad rows are an error. So is the loss of most of the data, in any source."""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from swarm.data.base.sample import Sample
from swarm.data.text.cell_values import Finding, Note
from swarm.data.text.row_formats import OtherFormat
from swarm.errors import ConfigError

MAX_BAD_FRACTION = 0.1
"""The largest allowed share of bad rows in a source that is not streamed."""
ROWS_TRIED = 100
"""A file that starts with this many bad rows is rejected."""
MAX_SHOWN = 3
"""Limit on the file names, and on the distinct reasons, in a warning."""
MAX_REMARKS = 10
"""Limit on the distinct remarks about the rows of one source."""
NEGLIGIBLE_BYTES = 2**14
"""Unreadable files that are smaller together are never called most of the data."""
BYTES_PER_CHAR = 4
"""The most that a character of a row usually takes in its file, with keys and ignored columns."""


class Weight(NamedTuple):
    """What a file counts in the bulk of its source."""

    if_read: int
    if_left_out: int


class Tally(NamedTuple):
    """The rows of one file. A text file has one for each document."""

    good: int
    bad: int
    error: ConfigError | None
    """The error of the first bad row, or of the file."""
    is_cut: bool = False
    """Whether reading failed before the end of the file."""
    chars: int = 0
    """The size of the good rows."""

    @property
    def is_left_out(self) -> bool:
        return self.error is not None and not self.good

    @property
    def num_problems(self) -> int:
        return 1 if self.is_left_out else self.bad + self.is_cut


class LeftOut:
    """Skips and counts the bad rows and files of one source. Thread-safe.

    `names`: of all files. `warn` is called once after all are read; for a streamed source, at the first problem and
    rarely afterwards. `max_tried`: give up if this many files are bad and none is good. `weights`: of all files, to
    refuse a source that has lost most of its data, or with `may_lose_most`, all of it."""

    def __init__(
        self,
        names: Sequence[str],
        *,
        is_streamed: bool,
        warn: Callable[[str], None],
        max_tried: int | None = None,
        weights: Sequence[Weight],
        may_lose_most: bool = False,
    ) -> None:
        self._names = names
        self._is_streamed = is_streamed
        self._warn = warn
        self._max_tried = len(names) if max_tried is None else min(max_tried, len(names))
        self._lock = threading.Lock()
        self._tallies: dict[int, Tally] = {}
        self._ended: set[int] = set()
        self._failed: set[int] = set()
        """The files that were skipped when they were last read."""
        self._good: set[int] = set()
        self._weights = weights
        self._may_lose_most = may_lose_most
        self._num_problems = 0
        self._is_sound = False
        """Whether all files have been read, and the last check has passed."""
        self._warn_at = 1
        self._remarks: dict[int, dict[str, int]] = {}
        self._reported: set[str] = set()

    def keep_good(
        self, file: int, read: Callable[[Note], Iterable[Sample | ConfigError]], *, passed: int = 0
    ) -> Iterator[Sample]:
        """Yield the good samples of the file with this index in `names`. `read(note)` yields or raises a ConfigError
        for bad ones. `passed`: number of good samples before the position at which it starts.

        Raises ConfigError if no file is good, or if too many rows of a source that is not streamed are bad."""
        good = passed
        bad = 0
        chars = 0
        error: ConfigError | None = None
        is_cut, count_at = False, 1
        before = self._tallies.get(file)
        remarks: dict[str, int] = {}

        def note(remark: str) -> None:
            if isinstance(remark, Finding):
                return
            if remark in remarks:
                remarks[remark] += 1
            elif len(remarks) < MAX_REMARKS:
                remarks[remark] = 1
                if self._is_streamed:
                    self._report({remark: remark})

        try:
            for sample in read(note):
                if isinstance(sample, Sample):
                    good += 1
                    chars += len(sample.prompt) + len(sample.text)
                    self._good.add(file)
                    yield sample
                    continue
                bad += 1
                error = error or sample
                if good and bad >= count_at:
                    count_at = 10 * bad
                    self._count(file, Tally(good, bad, error))
                    self._warn_if_new()
                elif not good and bad == ROWS_TRIED:
                    break
        except ConfigError as problem:
            error = error or problem
            is_cut = True
        tally = Tally(good, bad, error, is_cut, chars)
        self._count(file, tally, has_ended=True)
        # A check looks at all files, so a further pass must not repeat it after each one.
        if not (self._is_sound and before and before._replace(error=error) == tally):
            self._is_sound = False
            self._check(file)
            self._is_sound = self._has_read_all()
        self._warn_if_new()
        self._count_remarks(file, remarks)

    def _count_remarks(self, file: int, remarks: dict[str, int]) -> None:
        """Reports the remarks on all files, with their counts, when the last one has been read."""
        with self._lock:
            is_new = file not in self._remarks
            self._remarks[file] = remarks
            if not is_new or len(self._remarks) < len(self._names):
                return
            total: Counter[str] = Counter()
            for counted in self._remarks.values():
                total.update(counted)
            _, rows = self._count_rows()
        self._report({
            remark: remark if count == rows
            else f"{remark} ({'once' if count == 1 else f'{count:,} times'} in {rows:,} rows)"
            for remark, count in total.items()
        })  # fmt: skip

    def _report(self, texts: dict[str, str]) -> None:
        """`texts` maps remarks to warnings. Each is reported once."""
        with self._lock:
            new = [remark for remark in texts if remark not in self._reported][: MAX_REMARKS - len(self._reported)]
            self._reported.update(new)
        for remark in new:
            self._warn(texts[remark])

    def _count(self, file: int, tally: Tally, *, has_ended: bool = False) -> None:
        with self._lock:
            before = self._tallies.get(file)
            self._tallies[file] = tally
            self._num_problems += tally.num_problems - (before.num_problems if before else 0)
            if has_ended:
                self._ended.add(file)
                (self._failed.add if tally.is_left_out else self._failed.discard)(file)

    def _check(self, file: int) -> None:
        with self._lock:
            is_hopeless = len(self._failed) >= self._max_tried and not self._good
            if self._failed and (is_hopeless or len(self._failed) == len(self._names)):
                error = self._errors()[0]
                if len(self._names) == 1 or isinstance(error, OtherFormat):
                    raise error
                what = f"none of {len(self._failed)} files can be read"
                raise ConfigError(what, why=f"the first: {error.summary}", do=error.do)
            if self._has_read_all() or (self._is_streamed and file in self._failed):
                self._check_has_data()
            if self._is_streamed or not self._has_read_all():
                return
            bad, rows = self._count_rows()
            if bad > MAX_BAD_FRACTION * rows:
                error = next(tally.error for tally in self._tallies.values() if tally.error and tally.good)
                raise ConfigError(f"{bad:,} of {rows:,} rows are bad", why=f"the first: {error.summary}", do=error.do)

    def _warn_if_new(self) -> None:
        with self._lock:
            if self._num_problems < self._warn_at or not (self._is_streamed or self._has_read_all()):
                return
            self._warn_at = 10 * self._num_problems
            text = self._summary()
        self._warn(text)

    # -- with the lock held -----------------------------------------------------------------------------------------

    def _check_has_data(self) -> None:
        """Raises ConfigError if most of the data is lost, or only files such as a README remain."""
        lost = self._lost_bytes()
        remaining = sum(weight.if_read for file, weight in enumerate(self._weights) if file not in self._failed)
        remaining -= sum(size for file, size in lost.items() if file not in self._failed)
        is_most = not self._may_lose_most and sum(lost.values()) > max(remaining, NEGLIGIBLE_BYTES)
        if lost and (is_most or not remaining) and (error := self._tallies[max(lost, key=lost.__getitem__)].error):
            raise ConfigError(
                f"{'most of ' if remaining else ''}the data cannot be read: "
                f"{len(lost):,} of {len(self._names):,} files have failed",
                why=error.summary,
                do=f"{error.do or 'check that file'}. To train on the other files, name only those",
            )

    def _lost_bytes(self) -> dict[int, int]:
        """Return the lost bytes of each file. For a damaged file that is an estimate, which is too low if the file is
        compressed."""
        lost = {file: self._weights[file].if_left_out for file in self._failed}
        if not (self._is_streamed or self._may_lose_most):  # a stream may have read only a section
            cut = {file: tally for file, tally in self._tallies.items() if tally.is_cut and tally.good}
            lost |= {file: self._weights[file].if_left_out - BYTES_PER_CHAR * one.chars for file, one in cut.items()}
        return {file: size for file, size in lost.items() if size > 0}

    def _has_read_all(self) -> bool:
        return len(self._ended) == len(self._names)

    def _count_rows(self) -> tuple[int, int]:
        """(bad, all) rows of the files that are not left out."""
        read = [tally for tally in self._tallies.values() if tally.good]
        return sum(tally.bad for tally in read), sum(tally.bad + tally.good for tally in read)

    def _errors(self) -> list[ConfigError]:
        return [tally.error for tally in self._tallies.values() if tally.error is not None]

    def _summary(self) -> str:
        """Such as "left out 3 of 33 files (a.png, b.png, c.pdf): a.png is not text; c.pdf is not plain text"."""
        parts = []
        left = [self._names[file] for file, tally in self._tallies.items() if tally.is_left_out]
        if left:
            shown = ", ".join(left[:MAX_SHOWN]) + (", ..." if len(left) > MAX_SHOWN else "")
            parts.append(f"{len(left):,} of {len(self._names):,} files ({shown})")
        num_cut = sum(1 for tally in self._tallies.values() if tally.is_cut and tally.good)
        if num_cut:
            parts.append(f"the rest of {num_cut:,} damaged file{'' if num_cut == 1 else 's'}")
        bad, rows = self._count_rows()
        if bad:
            parts.append(f"{bad:,} of {rows:,} rows")
        by_advice: dict[str, str] = {}
        for error in self._errors():
            by_advice.setdefault(error.do, f"{error.summary}: {error.do}" if error.do else error.summary)
        return f"left out {' and '.join(parts)}: {'; '.join(list(by_advice.values())[:MAX_SHOWN])}"
