"""TLS 1.3 between two peer identities, over a byte stream that passes through a third peer.

Each side first sends a self-signed certificate for its Ed25519 identity key. The other side checks that this is the key
in the peer id that it expects, and trusts that certificate and no other. The handshake then proves that both sides hold
their private keys, so a forwarder can drop the stream but cannot read it, change it, or pose as either end.

All cryptography is OpenSSL's, through Python's `ssl` module.
"""

import asyncio
import datetime
import functools
import secrets
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from swarm.errors import PeerGone
from swarm.network.wire.keys import Keypair, peer_id_of_key

MAX_CERTIFICATE_BYTES = 1024
TLS_READ_BYTES = 64 * 1024
_VALIDITY = datetime.datetime(2000, 1, 1), datetime.datetime(9999, 12, 31)
"""A certificate is trusted for its key alone, so its dates must never matter"""


class TlsIdentity:
    """This peer's end of encrypted streams.

    `folder`: private and temporary. `ssl` reads keys from files only, so the key is written there, encrypted with a
    password that stays in memory."""

    def __init__(self, keypair: Keypair, folder: Path) -> None:
        self._keypair = keypair
        self._folder = folder
        self._password = secrets.token_hex(32).encode()

    async def secure(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer_id: str, *, is_server: bool
    ) -> TlsStream:
        """Run the handshake with `peer_id`. The caller sets the deadline. After a failure the stream is closed.

        Raises PeerGone if the stream ends or the other end is not that peer."""
        try:
            return await self._handshake(reader, writer, peer_id, is_server)
        except BaseException:
            writer.transport.abort()
            raise

    async def _handshake(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer_id: str, is_server: bool
    ) -> TlsStream:
        try:
            mine = self._certificate.public_bytes(serialization.Encoding.DER)
            writer.write(len(mine).to_bytes(2, "big") + mine)
            theirs = await _read_certificate(reader, peer_id)
            stream = TlsStream(reader, writer, self._context(theirs, is_server=is_server), is_server=is_server)
            if await stream.handshake() != theirs:
                raise ValueError("it used another certificate than it announced")
        except asyncio.IncompleteReadError:
            raise PeerGone("the stream ended during the TLS handshake") from None
        except (OSError, ValueError, x509.InvalidVersion, UnsupportedAlgorithm) as error:
            raise PeerGone(f"the TLS handshake with {peer_id[-6:]} failed", why=str(error)[:200]) from None
        return stream

    def _context(self, trusted: bytes, *, is_server: bool) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        if is_server:
            context.num_tickets = 0  # sessions are never resumed
        context.load_verify_locations(cadata=trusted)
        context.load_cert_chain(self._key_file, password=self._password)
        return context

    @functools.cached_property
    def _certificate(self) -> x509.Certificate:
        key = self._keypair.private_key
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, self._keypair.peer_id)])
        return x509.CertificateBuilder(name, name, key.public_key(), 1, *_VALIDITY).sign(key, None)

    @functools.cached_property
    def _key_file(self) -> Path:
        pem = serialization.Encoding.PEM
        file = self._folder / "tls.pem"
        encryption = serialization.BestAvailableEncryption(self._password)
        key = self._keypair.private_key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption)
        file.write_bytes(key + self._certificate.public_bytes(pem))
        return file


async def _read_certificate(reader: asyncio.StreamReader, peer_id: str) -> bytes:
    """Raises ValueError unless the certificate is for the key in `peer_id`."""
    length = int.from_bytes(await reader.readexactly(2), "big")
    if length > MAX_CERTIFICATE_BYTES:
        raise ValueError(f"its certificate has {length} bytes")
    data = await reader.readexactly(length)
    key = x509.load_der_x509_certificate(data).public_key()
    if not isinstance(key, Ed25519PublicKey) or peer_id_of_key(key.public_bytes_raw()) != peer_id:
        raise ValueError("its certificate is for another identity")
    return data


class TlsStream:
    """Both directions of an encrypted stream, with the methods of asyncio's streams that a `Link` uses.

    It reads only while a caller waits for bytes, so the flow control of the stream below stays in effect."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, context: ssl.SSLContext, *, is_server: bool
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        self._decrypted = bytearray()

    @property
    def transport(self) -> asyncio.WriteTransport:
        return self._writer.transport

    async def handshake(self) -> bytes | None:
        """Perform the handshake, and return the certificate that the other side has used."""
        while True:
            try:
                self._tls.do_handshake()
                return self._tls.getpeercert(binary_form=True)
            except ssl.SSLWantReadError:
                pass
            finally:
                self._flush()
            await self._receive()

    async def readexactly(self, n: int) -> bytes:
        """Read `n` decrypted bytes. Raises asyncio.IncompleteReadError at the end of the stream, and OSError if bytes
        were changed on the way."""
        while len(self._decrypted) < n:
            try:
                data = self._tls.read(TLS_READ_BYTES)
            except ssl.SSLWantReadError:
                await self._receive()
                continue
            if not data:
                raise asyncio.IncompleteReadError(b"", n)
            self._decrypted += data
        data = bytes(self._decrypted[:n])
        del self._decrypted[:n]
        return data

    def write(self, data: bytes) -> None:
        self._tls.write(data)
        self._flush()

    async def drain(self) -> None:
        await self._writer.drain()

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._writer.write(self._outgoing.read())

    async def _receive(self) -> None:
        data = await self._reader.read(TLS_READ_BYTES)
        if not data:
            raise asyncio.IncompleteReadError(b"", None)
        self._incoming.write(data)
