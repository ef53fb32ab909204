"""The number of peers over time, as a chart of one line."""

from swarm.units import format_time_left

CHART_COLUMNS = 40
_BLOCKS, _ASCII_BLOCKS = "".join(map(chr, range(0x2581, 0x2589))), "_.-~=*#@"


class CountHistory:
    """Covers all time since the first count in constant memory: when the chart is full, neighboring columns merge.
    A column shows its lowest count, so a short outage stays visible."""

    def __init__(self) -> None:
        self._columns: list[int] = []
        self._counts_per_column, self._num_counts = 1, 0
        self._first_s = self._last_s = 0.0
        self._highest = 0

    def add(self, time_s: float, peers: int) -> None:
        if self._num_counts == CHART_COLUMNS * self._counts_per_column:
            self._columns = list(map(min, self._columns[::2], self._columns[1::2], strict=False))
            self._counts_per_column *= 2
        if self._num_counts % self._counts_per_column == 0:
            self._columns.append(peers)
        self._columns[-1] = min(self._columns[-1], peers)
        self._first_s = self._first_s if self._num_counts else time_s
        self._last_s, self._highest = time_s, max(self._highest, peers)
        self._num_counts += 1

    def lines(self, *, encoding: str) -> list[str]:
        """Draw the chart of the peer counts. Empty before the second count. Bars start at zero. `encoding`: that of the
        output stream."""
        if self._num_counts < 2:
            return []
        blocks = _BLOCKS if _BLOCKS.encode(encoding, "ignore").decode(encoding) == _BLOCKS else _ASCII_BLOCKS
        chart = "".join(blocks[(len(blocks) - 1) * peers // max(self._highest, 1)] for peers in self._columns)
        lowest = min(self._columns)
        span = f"{lowest:,}" if lowest == self._highest else f"{lowest:,} to {self._highest:,}"
        return [f"{chart}  {span} peers in {format_time_left(self._last_s - self._first_s)}"]
