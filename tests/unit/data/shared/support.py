"""A shared text whose rows can be recognized, and simulated peers that read it."""

import dataclasses
import re
from collections import Counter, deque

from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.shared_data.shared_stream import SharedStream, TextRows
from tests.unit.data.task_sets import run_over, write_jsonl

TOKENIZER = byte_tokenizer()
LENGTH = 16


def numbered(count, mark="#"):
    """With the end-of-text token, each fills one row."""
    return [{"text": f"{mark}{number:06}".ljust(LENGTH - 1, ".")} for number in range(count)]


def share(run, folder):
    run = dataclasses.replace(run, share_text=True)
    run = dataclasses.replace(run, text_digest=write_shared_text(run, folder))
    return run, ChunkStore.open(folder, run.text_digest)


def share_numbered(folder, count, **options):
    file = write_jsonl(folder / "rows.jsonl", numbered(count))
    return share(run_over({"rows": {"files": [str(file)]}}, length=LENGTH, **options), folder / "text")


def rows_of(run, store):
    return TextRows(run, store, TOKENIZER, vocabulary=320)


def numbers_in(batch, mark="#"):
    text = "".join(chr(token) for token in batch.tokens.flatten().tolist())
    return [int(number) for number in re.findall(mark + r"(\d{6})", text)]


class Readers:
    """Peers on a simulated clock, whose reports reach the others after `delay_s`."""

    def __init__(self, run, store, *, delay_s):
        self.rows, self.delay_s, self.now = rows_of(run, store), delay_s, 0.0
        self.streams, self.speeds, self.due = {}, {}, {}
        self.heard, self.under_way, self.counts = {}, deque(), Counter()

    def join(self, name, rows_per_s, state=None):
        self.streams[name] = SharedStream(
            self.rows,
            reader=name,
            clock=lambda: self.now,
            others=lambda: {other: reports for other, reports in self.heard.items() if other != name},
        )
        if state is not None:
            self.streams[name].load_state(state)
        self.speeds[name], self.due[name], self.heard[name] = rows_per_s, self.now, {}

    def leave(self, name):
        self._send(name, self.streams[name].reports())
        self.under_way.append((self.now + self.delay_s + 0.5, name, None))
        del self.due[name]
        return self.streams.pop(name).state()

    def read_until(self, rows, *, batch=1):
        while self.counts.total() < rows:
            name = min(self.due, key=self.due.get)
            self.now = self.due[name]
            while self.under_way and self.under_way[0][0] <= self.now:
                _, sender, reports = self.under_way.popleft()
                if reports is None:
                    del self.heard[sender]
                else:
                    self.heard[sender] = reports
            self.counts.update(numbers_in(self.streams[name].next_batch(batch)))
            self.due[name] += batch / self.speeds[name]
            self._send(name, self.streams[name].reports())

    def share_read(self, times, *, of):
        """The share of the `of` rows that were read exactly so often."""
        return sum(count == times for count in self.counts.values()) / of

    def _send(self, name, reports):
        self.under_way.append((self.now + self.delay_s, name, reports))
