"""Announces this peer in its local networks by multicast DNS, and finds the announcements of others.

An announcement has a random name, an address, a port, and the peer's id encrypted under each of its secrets. So a
listener learns that some peer runs there, and recognizes it only if it knows that peer or its run. A peer that is found
is dialed and admitted like any other.
"""

import asyncio
import contextlib
import hashlib
import logging
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
lazy from zeroconf import BadTypeInNameException, IPVersion, ServiceInfo, ServiceStateChange, Zeroconf
lazy from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.interfaces import usable_addresses
from swarm.network.wire.keys import key_of_peer_id, peer_id_of_key
from swarm.network.wire.maddr import host_of, host_scope

SERVICE_TYPE = "_swarm-train._tcp.local."
CHECK_ADDRESSES_S, RESOLVE_MS = 2.0, 3000
MAX_HOSTS, MAX_RESOLVING = 4, 64
_NONCE_BYTES, _FIELDS = 12, (b"a", b"b")

log = logging.getLogger(__name__)


def peer_secret(peer_id: str) -> bytes:
    """The secret by which mDNS recognizes a peer. Shared by all who know this peer's id."""
    return hashlib.sha256(b"swarm mdns peer\0" + peer_id.encode()).digest()


def run_secret(run_id: str, owner: str | None) -> bytes:
    """The secret by which mDNS recognizes a run. Shared by the peers of a run. A run id has only 48 unknown bits, so
    guessing is made expensive."""
    return hashlib.scrypt(run_id.encode(), salt=f"swarm mdns run\0{owner}".encode(), n=2**14, r=8, p=1, dklen=32)


def local_hosts(listen: Iterable[str]) -> list[str]:
    """This machine's IPv4 addresses in local networks, as far as `listen` covers them. Loopback is never one."""
    bound = set(map(host_of, listen))
    hosts = [str(ip) for ip in usable_addresses() if ip.version == 4 and host_scope(str(ip)) == 2]
    return sorted([host for host in hosts if bound & {host, "0.0.0.0"}][:MAX_HOSTS])


def write_properties(peer_id: str, keys: Sequence[bytes], hosts: Iterable[str], port: int) -> dict[bytes, bytes]:
    """The TXT record. It is bound to the addresses, so that a copy cannot lead peers elsewhere."""
    nonce = secrets.token_bytes(_NONCE_BYTES)
    place = _place(hosts, port)
    sealed = [ChaCha20Poly1305(key).encrypt(nonce, key_of_peer_id(peer_id), place) for key in keys]
    return {field: (nonce + one).hex().encode() for field, one in zip(_FIELDS, sealed, strict=False)}


def read_properties(
    properties: Mapping[bytes, bytes | None], sought: Mapping[bytes, str | None], hosts: Iterable[str], port: int
) -> str | None:
    """The announced peer's id; None if no secret fits. `sought`: secret -> the only peer that it may announce, or None
    for the secret of a run. Anybody can learn a peer's id, and must not get dialed by announcing under its secret."""
    place = _place(hosts, port)
    for field in _FIELDS:
        for key, expected in sought.items():
            with contextlib.suppress(ValueError, InvalidTag):
                data = bytes.fromhex((properties.get(field) or b"").decode())
                public = ChaCha20Poly1305(key).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], place)
                if len(public) == 32 and expected in (None, peer_id_of_key(public)):
                    return peer_id_of_key(public)
    return None


def _place(hosts: Iterable[str], port: int) -> bytes:
    return f"{sorted(hosts)} {port}".encode()


class Mdns:
    """Announces this peer and finds others by multicast DNS, on an event loop. Changes of the attributes and of the
    machine's addresses take effect within seconds.

    `on_found(peer_id, maddrs)` is called for announcements under one of the `sought` secrets."""

    def __init__(
        self,
        on_found: Callable[[str, list[str]], None],
        *,
        sought: Mapping[bytes, str | None],
        listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",),
    ) -> None:
        self._on_found = on_found
        self._listen = listen
        self.sought = dict(sought)
        self.announced: tuple[str, int, tuple[bytes, ...]] | None = None
        """This peer's id, its port, and up to two secrets, or None if it only listens"""

    async def run_forever(self) -> None:
        while True:
            state = self._state()
            async with contextlib.AsyncExitStack() as stack:
                try:
                    if hosts := state[0]:
                        await self._start(hosts, stack)
                except Exception as error:  # such as a network without multicast; the peer works without it
                    log.info("mDNS does not work on %s: %s", state[0], error)
                while self._state() == state:
                    await asyncio.sleep(CHECK_ADDRESSES_S)

    def _state(self) -> tuple[list[str], object, object]:
        return local_hosts(self._listen), set(self.sought), self.announced

    async def _start(self, hosts: list[str], stack: contextlib.AsyncExitStack) -> None:
        service = await stack.enter_async_context(AsyncZeroconf(interfaces=hosts, ip_version=IPVersion.V4Only))
        resolving = BackgroundTasks()
        stack.push_async_callback(resolving.stop)

        def on_change(zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
            if state_change.name != "Removed" and len(resolving) < MAX_RESOLVING:
                resolving.spawn(self._resolve(zeroconf, name))

        browser = AsyncServiceBrowser(service.zeroconf, SERVICE_TYPE, handlers=[on_change])
        stack.push_async_callback(browser.async_cancel)
        if self.announced is not None:
            peer_id, port, keys = self.announced
            name = secrets.token_hex(8)
            info = ServiceInfo(
                SERVICE_TYPE,
                f"{name}.{SERVICE_TYPE}",
                port=port,
                parsed_addresses=hosts,
                server=f"{name}.local.",
                properties=write_properties(peer_id, keys, hosts, port),
            )
            # a random name needs no probing for conflicts
            await service.async_register_service(info, cooperating_responders=True)

    async def _resolve(self, zeroconf: Zeroconf, name: str) -> None:
        with contextlib.suppress(BadTypeInNameException):
            info = AsyncServiceInfo(SERVICE_TYPE, name)
            if await info.async_request(zeroconf, RESOLVE_MS) and info.port:
                hosts = info.parsed_addresses()
                peer_id = read_properties(info.properties, self.sought, hosts, info.port)
                local = [host for host in hosts[:MAX_HOSTS] if ":" not in host and host_scope(host) == 2]
                if peer_id is not None and local:
                    self._on_found(peer_id, [f"/ip4/{host}/tcp/{info.port}/p2p/{peer_id}" for host in local])
