"""Encryption of forwarded links: what the peer in the middle can and cannot do."""

import asyncio
import contextlib

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from swarm.errors import PeerGone
from swarm.network.transport.link import Link
from swarm.network.transport.tls import TlsIdentity
from swarm.network.wire.keys import Keypair
from tests.unit.network.link_support import MB, METHODS, PATIENCE_S, run, streams

CLIENT, SERVER, OTHER = (Keypair(bytes([number]) * 32) for number in (1, 2, 3))
SECRET = b"the weights of a private run"


@pytest.fixture
def identity(tmp_path_factory):
    return lambda keypair: TlsIdentity(keypair, tmp_path_factory.mktemp("tls"))


class Middle:
    """Copies bytes between two streams, keeps them, and changes them when told to."""

    def __init__(self):
        self.seen, self.change = bytearray(), lambda data: data

    async def copy(self, reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(16_384):
                self.seen += data
                writer.write(self.change(data))
                await writer.drain()

    async def connect(self, client, server):
        """Returns the result or the error of each side's handshake."""
        (one, left), (right, other) = await streams(), await streams()
        self.tasks = [asyncio.create_task(self.copy(a[0], b[1])) for a, b in ((left, right), (right, left))]

        async def secure(identity, stream, expected, is_server):
            try:
                return await identity.secure(*stream, expected.peer_id, is_server=is_server)
            except PeerGone as error:
                stream[1].close()
                return error

        return await asyncio.gather(secure(client, one, SERVER, False), secure(server, other, CLIENT, True))


def test_a_link_works_and_the_middle_can_neither_read_nor_change_it(identity):
    async def test():
        middle, body = Middle(), SECRET * (MB // len(SECRET))
        client, server = await middle.connect(identity(CLIENT), identity(SERVER))
        links = Link(SERVER.peer_id, client, client, METHODS), Link(CLIENT.peer_id, server, server, METHODS)
        for link in links:
            link.greeted = True
        for link in links:
            assert await link.call("echo", {"a": 1}, body, deadline_s=PATIENCE_S, max_answer=MB) == ({"a": 1}, body)
        assert len(middle.seen) > 4 * len(body) and SECRET not in middle.seen and b"echo" not in middle.seen
        middle.change = lambda data: data[:-1] + bytes([data[-1] ^ 1])
        with pytest.raises(PeerGone, match="ended"):
            await links[0].call("echo", {}, SECRET, deadline_s=PATIENCE_S, max_answer=MB)

    run(test)


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("announces_theirs", [False, True])
def test_neither_end_can_be_impersonated(identity, side, announces_theirs):
    async def test():
        ends, impostor = [identity(CLIENT), identity(SERVER)], identity(OTHER)
        if announces_theirs:  # certificates are public; only the key is missing
            assert impostor._key_file.exists()
            impostor._certificate = ends[side]._certificate
        ends[side] = impostor
        error = (await Middle().connect(*ends))[1 - side]
        assert isinstance(error, PeerGone)
        assert ("CERTIFICATE_VERIFY_FAILED" if announces_theirs else "another identity") in error.why

    run(test)


def test_garbage_ends_the_handshake_and_the_key_file_is_encrypted(identity):
    async def test():
        mine, real = identity(CLIENT), identity(SERVER)._certificate.public_bytes(Encoding.DER)
        for data in (b"", b"\xff\xff", b"\0\0", b"\0\4junk", len(real).to_bytes(2, "big") + real + b"no TLS" * 9):
            ours, (_, writer) = await streams()
            writer.write(data)
            writer.write_eof()
            with pytest.raises(PeerGone):
                await mine.secure(*ours, SERVER.peer_id, is_server=False)
        assert mine._key_file.read_text().startswith("-----BEGIN ENCRYPTED PRIVATE KEY")

    run(test)
