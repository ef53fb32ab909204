"""The transfer keeps its chunks through broken links, restarts and full disks. Time is simulated."""

import asyncio
import errno
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from simulators.faults.loop import play
from swarm.errors import BadMessage, PeerGone, PeerRefused
from swarm.host import operations
from swarm.host.blobs import sha256_of
from swarm.network import progress_exchange
from swarm.store.chunks import CHUNK_BYTES, ChunkList, cut, hash_blake3
from swarm.store.pull import InFile, PeerPull, pull_bytes
from swarm.store.server import ObjectSource, Server
from swarm.store.transfer import SHORT_STALL_S, ChunkTransfer, Patience

CHUNK = 100
CONTENT = random.Random(0).randbytes(20 * CHUNK - 7)


class Download(PeerPull):
    window = 2

    def __init__(self, folder, fault=lambda source, sent: None):
        spans = cut([len(CONTENT)], CHUNK)
        hashes = b"".join(hash_blake3(CONTENT[span.start : span.stop]) for span in spans)
        super().__init__(None, {}, ChunkList(spans, hashes))
        self.path = folder / "key"
        self.file = InFile.at(self.path)
        self.sent = Counter()
        self._fault = fault

    async def ask(self, source, index):
        await asyncio.sleep(1)
        self._fault(source, self.sent)
        self.sent[source] += 1
        return CONTENT[index * CHUNK : (index + 1) * CHUNK]

    async def fetch(self, sources="a", *, is_large=False):
        patience = Patience(is_large=is_large)
        await self.resume(self.file)
        await patience.repeat(lambda: self.attempt(sources, patience.on_progress))


def simulate(work):
    """Returns the error of `work`, if any, and its seconds."""
    outcome = []

    async def story(loop):
        began = loop.time()
        try:
            await work
            outcome.append(None)
        except Exception as error:
            outcome.append(error)
        outcome.append(loop.time() - began)

    assert not play(story, random.Random(0)).problems
    return outcome


def failing(error, *, after, for_s=float("inf"), sources="a"):
    until = []

    def fault(source, sent):
        now = asyncio.get_running_loop().time()
        if source in sources and sent[source] >= after:
            until.append(now + for_s)
            if now < until[0]:
                raise error

    return fault


@pytest.mark.parametrize("error", [PeerGone("the link has closed"), PeerRefused("piece: no such method")])
def test_a_large_transfer_outlasts_the_restart_of_its_source(tmp_path, error):
    download = Download(tmp_path, failing(error, after=7, for_s=400))
    assert simulate(download.fetch(is_large=True))[0] is None
    assert download.path.read_bytes() == CONTENT and download.sent["a"] == 20


@pytest.mark.parametrize(
    ("error", "after", "is_large", "seconds"),
    [
        (PeerGone("gone"), 7, True, operations.STALL_S),
        (PeerGone("gone"), 7, False, SHORT_STALL_S),
        (PeerGone("gone"), 0, True, 0),
        (PeerRefused("that piece has been replaced"), 7, True, 0),
        (BadMessage("wrong"), 7, True, 0),
    ],
)
def test_a_transfer_that_stands_still_is_ended(tmp_path, error, after, is_large, seconds):
    raised, took_s = simulate(Download(tmp_path, failing(error, after=after)).fetch(is_large=is_large))
    assert raised is error and seconds <= took_s < seconds + 15


def test_another_source_takes_over(tmp_path):
    download = Download(tmp_path, failing(BadMessage("wrong"), after=3))
    assert simulate(download.fetch("ab"))[0] is None
    assert download.path.read_bytes() == CONTENT and download.sent == {"a": 3, "b": 17}


@pytest.mark.parametrize(
    ("name", "damage", "lost"),
    [
        ("key", lambda data: data, 0),
        ("key", lambda data: data[:150] + bytes([data[150] ^ 1]) + data[151:], 1),
        ("key", lambda data: data[:250], 6),
        ("key", lambda data: data + bytes(5000), 0),
        ("key", lambda data: b"", 8),
    ],
)
def test_a_later_process_continues_with_the_intact_chunks(tmp_path, name, damage, lost):
    assert simulate(Download(tmp_path, failing(PeerRefused("no"), after=8)).fetch())[0]
    (tmp_path / name).write_bytes(damage((tmp_path / name).read_bytes()))
    download = Download(tmp_path)
    assert simulate(download.fetch("b"))[0] is None
    assert download.path.read_bytes().startswith(CONTENT) and download.sent["b"] == 12 + lost


@pytest.mark.parametrize(("refusals", "is_complete"), [(200, True), (10**9, False)])
def test_a_disk_that_fills_pauses_a_large_download(tmp_path, refusals, is_complete):
    download = Download(tmp_path)
    download.waits_for_space = True
    write = download.file.write
    left = [refusals]

    async def write_unless_full(span, data):
        left[0] -= span.start >= 5 * CHUNK
        if span.start >= 5 * CHUNK and left[0] >= 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        await write(span, data)

    download.file.write = write_unless_full
    raised, _ = simulate(download.fetch())
    assert (raised is None) == is_complete == (download.path.read_bytes() == CONTENT)
    assert download.sent["a"] <= 20


@pytest.mark.parametrize(("advances_until", "ends_at"), [(1000, 1100), (0, 100), (None, 100)])
def test_another_peer_is_awaited_while_its_count_changes(monkeypatch, advances_until, ends_at):
    """None stands for a peer that is still starting."""
    now = [0]
    for module in operations, progress_exchange:
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    handlers = {}

    async def call(peer_id, method, header, deadline_s):
        if advances_until is None:
            raise PeerRefused("no such method")
        return await handlers[method](None, header, b"")

    endpoint = SimpleNamespace(call=call, register_handler=lambda name, handler, rate: handlers.update({name: handler}))
    progress_exchange.serve_progress(endpoint)
    timer = progress_exchange.RemoteStallTimer(endpoint, "ada", "awaited", limit_s=100)
    while not asyncio.run(timer.has_stalled()):
        now[0] += 10
        with operations.track(topic="awaited" if now[0] <= (advances_until or 0) else "other"):
            operations.advance()
    assert ends_at <= now[0] <= ends_at + 10


class Recorded(ChunkTransfer):
    """The source `liar` sends wrong chunks, and the disk is full for the first `failed_writes`."""

    def __init__(self, failed_writes=0):
        super().__init__(20, range(20))
        self.asked = []
        self.failed_writes = failed_writes

    async def request(self, source, index):
        self.asked.append(source)
        await asyncio.sleep(5)
        if source == "liar":
            raise BadMessage("a wrong chunk")
        return b"chunk"

    async def keep(self, index, data):
        self.failed_writes -= 1
        if self.failed_writes >= 0:
            raise OSError(errno.ENOSPC, "full")


def test_a_source_that_has_lied_is_not_asked_again_and_each_chunk_counts_as_progress():
    transfer = Recorded()
    before = operations.count()
    with operations.track():
        play(lambda loop: transfer.attempt(["liar", "friend"], lambda done, total: None), random.Random(0))
    assert not transfer.missing and transfer.asked.count("liar") == 1
    assert operations.count() > before


def test_a_transfer_that_needs_the_disk_waits_for_space():
    transfer = Recorded(failed_writes=3)
    transfer.waits_for_space = True
    play(lambda loop: transfer.attempt(["friend"], lambda done, total: None), random.Random(0))
    assert not transfer.missing and len(transfer.asked) == 20


def test_each_new_chunk_renews_the_patience():
    async def scenario(loop):
        patience = Patience()
        for done in range(1, 400):
            patience.on_progress(done, 400)
            assert await patience.retries(has_donors=False) and await patience.retries(has_donors=False)

    play(scenario, random.Random(0))


@pytest.mark.parametrize("change", [lambda data: data[:-1], lambda data: data + b"x"], ids=["short", "long"])
def test_a_chunk_of_the_wrong_length_is_taken_from_another_source(tmp_path, change):
    class Mixed(Download):
        async def ask(self, source, index):
            data = await super().ask(source, index)
            return change(data) if source == "b" else data

    download = Mixed(tmp_path)
    assert simulate(download.fetch("ab"))[0] is None
    assert download.sent["a"] == 20 and download.path.read_bytes()[: len(CONTENT)] == CONTENT


def test_a_night_of_sleep_does_not_end_a_large_transfer():
    async def wake_up():
        patience = Patience(is_large=True)
        assert await patience.retries()
        await asyncio.sleep(8 * 3600)
        assert await patience.retries()

    assert simulate(wake_up())[0] is None


class OneObject(ObjectSource):
    content = random.Random(1).randbytes(2 * CHUNK_BYTES + 5)

    async def find(self, link, header):
        return self.content


def pull_through(change, *, kind="one", max_bytes=10**6):
    """`change(method, header, body)` returns the answer that arrives."""
    handlers = {}
    Server(SimpleNamespace(register_handler=lambda name, handler, rate: handlers.update({name: handler}))).share(
        "one", OneObject()
    )

    async def call(peer_id, method, header, **_):
        return change(method, *await handlers[method](SimpleNamespace(waiting_bytes=0), header, b""))

    which = {"kind": kind, "digest": sha256_of(OneObject.content)}
    return asyncio.run(pull_bytes(SimpleNamespace(call=call), "a", which, max_bytes))


def test_an_object_in_memory_is_served_and_only_by_the_object_source_of_its_kind():
    assert pull_through(lambda method, *answer: answer) == OneObject.content
    with pytest.raises(PeerRefused):
        pull_through(lambda method, *answer: answer, kind="other")


@pytest.mark.parametrize("size", [10**6 + 1, -1, None, True, 2 * CHUNK_BYTES, 2 * CHUNK_BYTES + 6])
def test_a_wrong_size_is_refused(size):
    with pytest.raises(BadMessage):
        pull_through(lambda method, header, body: ({"size": size}, body))


def test_an_object_over_the_limit_is_refused():
    with pytest.raises(BadMessage, match="too large"):
        pull_through(lambda method, *answer: answer, max_bytes=len(OneObject.content) - 1)
