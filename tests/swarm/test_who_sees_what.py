"""The table "Who can see what" of docs/trust-and-limits.md, tried with a marker in each private thing.

Every command runs in a process of its own, with its person's login and hub token, and records all that it receives.
"""

import asyncio
import contextlib
import functools
import json
import os
import re
import shlex
import socket
import sys
import threading
import urllib.request
import zlib
from unittest import mock

import numpy as np
import pytest
import zstandard

from simulators.forked import Forked
from swarm.__main__ import main
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import NotAdmitted
from swarm.network.wire import frames
from tests.cheap_peers import cheap_peers
from tests.unit.inference.support import adapted
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

WAIT_S = 120.0
MARKERS = {
    "shared text": "Zebrawood",
    "unshared text": "Diagnosis",
    "owner's folder": "taxreturns",
    "friend's folder": "loveletters",
    "owner's login": "olgaquist",
    "friend's login": "adaverne",
    "owner's token": "hf_" + "Ow" * 17,
    "friend's token": "hf_" + "Fr" * 17,
}
PEER = ("--ui", "json", "--listen", "/ip4/127.0.0.1/tcp/0", "--threads", "1")
ENDLESS = ("--set", "train.total_tokens=100M", "--set", "averaging.tokens_per_round=1000")
COMPRESSED = re.compile(rb"\x78[\x01\x5e\x9c\xda]|\x1f\x8b\x08|\x28\xb5\x2f\xfd")


def unpacked(data):
    """`data`, and the content of every zlib, gzip and zstd stream that begins anywhere in it."""
    yield data
    for start in COMPRESSED.finditer(data):
        is_zstd = len(start[0]) == 4
        reader = zstandard.ZstdDecompressor().decompressobj() if is_zstd else zlib.decompressobj(32 + zlib.MAX_WBITS)
        with contextlib.suppress(zlib.error, zstandard.ZstdError):
            yield from unpacked(reader.decompress(memoryview(data)[start.start() :]))


@functools.cache
def spellings(marker):
    """As text, and as token ids in binary and in JSON."""
    ids = byte_tokenizer().encode(marker, add_special_tokens=False)
    binary = [np.array(ids, dtype=dtype).tobytes() for dtype in ("<u2", "<i4", "<i8")]
    return [marker.encode(), *binary, *(gap.join(map(str, ids)).encode() for gap in (",", ", "))]


def markers_in(*places, markers=MARKERS):
    """The names of the markers in these bytes, or in the names and contents of the files below these folders."""
    contents = []
    for place in places:
        if isinstance(place, bytes):
            contents.append(place)
            continue
        files = [path for path in place.rglob("*") if path.is_file()]
        assert files, f"{place} is empty"
        contents += [bytes(path.relative_to(place)) + path.read_bytes() for path in files]
    plain = [part for content in contents for part in unpacked(content)]
    return {name for name, marker in markers.items() if any(one in part for part in plain for one in spellings(marker))}


@contextlib.contextmanager
def recording(folder):
    """Streams have the calls of the DHT. Frames are recorded too, since a forwarded link is encrypted again."""
    feed, read = asyncio.StreamReader.feed_data, frames.read

    def note(name, data):
        with (folder / f"{os.getpid()}-{name}").open("ab") as file:
            file.write(data)

    def feed_noted(reader, data):
        note(f"stream-{id(reader)}", data)
        feed(reader, data)

    async def read_noted(reader):
        kind, call, payload = await read(reader)
        is_body = kind in frames.BODY_OF.values()
        note(f"body-{id(reader)}-{kind}-{call}" if is_body else "envelopes", payload)
        return kind, call, payload

    with (
        mock.patch.object(asyncio.StreamReader, "feed_data", feed_noted),
        mock.patch.object(frames, "read", read_noted),
    ):
        yield


def run_command(variables, folder, received, arguments):
    os.environ.update(variables)
    os.chdir(folder)
    sys.argv = ["swarm", *arguments]
    with cheap_peers(), recording(received):
        try:
            main()
        except SystemExit as end:
            return end.code


class Command:
    def __init__(self, process):
        self.process, self.lines, self.errors = process, [], []
        pairs = (self.lines, process.stdout), (self.errors, process.stderr)
        self._readers = [threading.Thread(target=lines.extend, args=(stream,), daemon=True) for lines, stream in pairs]
        for reader in self._readers:
            reader.start()

    def event(self, kind, condition=lambda event: True):
        def found():
            assert self.process.poll() is None, "".join(self.errors)
            return [one for one in map(json.loads, self.lines[:]) if one["event"] == kind and condition(one)]

        wait_until(found, timeout_s=WAIT_S, what=f"the event {kind}")
        return found()[0]

    def end(self, code=0):
        """All that it has printed."""
        self.process.wait(WAIT_S)
        for reader in self._readers:
            reader.join()
        assert self.process.poll() == code, "".join(self.errors)
        return "".join(self.lines + self.errors)


class Person:
    def __init__(self, root, role, cleanup):
        login = MARKERS.get(f"{role}'s login", role)
        self.folder = root / login / MARKERS.get(f"{role}'s folder", "work")
        self.home, self.received = root / login / ".swarm", root / f"{role}-received"
        self.folder.mkdir(parents=True)
        self.received.mkdir()
        token = MARKERS.get(f"{role}'s token", "")
        self._variables = {"HOME": str(root / login), "USER": login, "LOGNAME": login, "HF_TOKEN": token}
        self._cleanup = cleanup

    def types(self, *arguments):
        command = functools.partial(run_command, self._variables, self.folder, self.received)
        process = Forked(command, [str(argument) for argument in arguments])
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return Command(process)

    def writes(self, marker, *more):
        prompts = [*(f"{marker} {number}?" for number in range(300)), *more]
        rows = [json.dumps({"prompt": prompt, "completion": f"{marker} it is."}) + "\n" for prompt in prompts]
        (self.folder / "rows.jsonl").write_text("".join(rows))
        return self.folder / "rows.jsonl"


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def served(port):
    """What another user of the machine gets from a peer's page."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return b"".join(opener.open(f"http://127.0.0.1:{port}/{name}").read() for name in ("", "status.json", "metrics"))


def test_the_search_finds_compressed_token_ids():
    ids = np.array(byte_tokenizer().encode("A Diagnosis."), dtype="<u2").tobytes()
    packed = b"header" + zlib.compress(b"more" + zstandard.compress(ids * 20)) + b"rest"
    assert markers_in(packed) == {"unshared text"} and markers_in(b"header") == set()


@pytest.mark.parametrize("access", [(), ("--open",)], ids=["private", "open"])
def test_each_private_thing_reaches_only_those_who_may_see_it(folder, access):
    with contextlib.ExitStack() as cleanup:
        roles = ("owner", "friend", "operator", "stranger")
        owner, friend, operator, stranger = (Person(folder, role, cleanup) for role in roles)
        rendezvous = operator.types("peer", "--role", "rendezvous", "--mailbox", "50MB", *PEER)
        adapted(owner.folder / "base")
        shared = owner.writes(MARKERS["shared text"], f"My token is {MARKERS['''owner's token''']} ?")
        unshared, ports = friend.writes(MARKERS["unshared text"]), (free_port(), free_port())
        meeting = ("--rendezvous", *rendezvous.event("ready")["maddrs"])
        start = ("start", owner.folder / "base", shared, "--share-text", *ENDLESS, *access, *meeting)
        first = owner.types(*start, *PEER, "--page", ports[0])
        ready = first.event("ready")
        invitation = owner.types("invite", "ada")
        invitation.end()
        words = shlex.split(invitation.lines[0])
        join = ("peer", *words[words.index("--initial-peers") :], "--data", unshared, *PEER)

        assert "--text-through-stages" in friend.types(*join, "--max-fragments", "1").end(2)
        second = friend.types(*join, "--page", ports[1])
        second.event("progress", lambda event: event["tokens"] > 4000)
        second.event("round", lambda event: event["contributors"] == 2)

        addresses = [re.sub(r"/key/\w+", "", address) for address in ready["maddrs"]]
        guess = ("--initial-peers", *addresses, "--run-id", ready["run_id"])
        attempts = [("peer", *PEER), ("monitor", "--once", "--json"), ("export", "model")]
        refusals = "".join(stranger.types(*attempt, *guess).end(NotAdmitted.exit_code) for attempt in attempts)
        pages = served(ports[0]) + served(ports[1])
        (folder / "public").mkdir()
        owner.types("monitor", "--once", "--html", folder / "public" / "index.html").end()
        for peer in second, first, rendezvous:
            peer.process.terminate()
            peer.end()
        for number, person in enumerate((owner, friend)):
            person.types("export", folder / "exports" / f"merged-{number}").end()
            person.types("export", folder / "exports" / f"adapter-{number}", "--adapter").end()

    of_friend = {name for name in MARKERS if name.startswith(("friend", "unshared"))}
    assert markers_in(friend.received) == {"shared text"}
    assert markers_in(friend.home) - of_friend == {"shared text"}
    assert markers_in(owner.received) <= {"shared text"}
    assert markers_in(owner.home) & of_friend == set()
    assert markers_in("".join(invitation.lines).encode()) == set()

    keys = {f"key {key}": key for key in re.findall(r"/key/(\w+)", " ".join(ready["maddrs"]))}
    assert bool(keys) == bool(access)
    assert access or any((operator.home / "mailbox").rglob("*/*"))
    outsiders = {
        "operator": (operator.received, operator.home),
        "stranger": (stranger.received, stranger.home, refusals.encode()),
        "other users": (pages,),
        "public page": (folder / "public",),
        "exports": (folder / "exports",),
    }
    seen = {name: markers_in(*places, markers=MARKERS | keys) for name, places in outsiders.items()}
    assert seen == {name: set() for name in outsiders}
