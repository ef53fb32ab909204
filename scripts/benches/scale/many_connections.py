"""Three real peers train the demo run on loopback, while the first gets twice its limit of connections. Needs Linux.

    cd scripts; python -m benches.scale.many_connections [--silent]

Each connection has an identity of its own, completes libp2p's handshake, and opens no link. With --silent it sends
nothing, and their number is twice p2pd's limit on sockets. A connection that is closed is opened again after a second.
Afterwards a fourth peer joins. The exit code is 1 if a limit, the rounds or the committed work did not hold.
"""

import argparse
import asyncio
import contextlib
import datetime
import json
import resource
import secrets
import ssl
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from swarm.cli.support.local_swarm import ALL_FILES, START_S, LocalPeer, LocalSwarm, agree
from swarm.network.transport.connection_limits import MAX_CONNECTIONS, OPEN_FILES
from swarm.network.transport.p2pd_limits import MAX_MEMORY_BYTES, MIB
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import host_and_port

LOCAL = ("--mdns=off", "--relay=off", "--page=off")
TRAINERS = 3
QUIET_S = 20.0
RECONNECT_S = 1.0
SAMPLE_S = 0.2
PROPOSE_TLS = b"\x13/multistream/1.0.0\n\x0b/tls/1.0.0\n"
KEY_EXTENSION = x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1")


def new_identity(folder: Path) -> ssl.SSLContext:
    """A client of libp2p's TLS handshake: its certificate carries the identity's signature of the certificate's key."""
    identity = Keypair(secrets.token_bytes(32))
    key = ec.generate_private_key(ec.SECP256R1())
    signature = identity.sign(
        b"libp2p-tls-handshake:" + key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    )
    public = bytes.fromhex("08011220") + identity.private_key.public_key().public_bytes_raw()
    signed_key = b"\x30\x68\x04\x24" + public + b"\x04\x40" + signature  # DER: a sequence of two octet strings
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "bench")])
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime.datetime(2000, 1, 1), datetime.datetime(2200, 1, 1)
    )
    builder = builder.add_extension(x509.UnrecognizedExtension(KEY_EXTENSION, signed_key), critical=False)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    file = folder / "identity.pem"
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["/yamux/1.0.0", "libp2p"])
    context.load_cert_chain(file)
    return context


class Clients:
    """Connections to a port of this machine. An identity of None sends nothing."""

    def __init__(self, port: int, identities: list[ssl.SSLContext | None]) -> None:
        self.answered = 0
        """connections on which the daemon has sent something, after the handshake if there was one"""
        self._port = port
        self._identities = identities

    async def run(self) -> None:
        await asyncio.gather(*map(self._stay_connected, self._identities))

    async def _stay_connected(self, identity: ssl.SSLContext | None) -> None:
        while True:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                await self._connect(identity)
            await asyncio.sleep(RECONNECT_S)

    async def _connect(self, identity: ssl.SSLContext | None) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        with contextlib.closing(writer):
            if identity is not None:
                writer.write(PROPOSE_TLS)
                await reader.readexactly(len(PROPOSE_TLS))
                await writer.start_tls(identity)
            await reader.readexactly(1)
            self.answered += 1
            while await reader.read(4096):
                pass


@dataclass
class Samples:
    daemon_bytes: list[int] = field(default_factory=list)
    peer_bytes: list[int] = field(default_factory=list)
    files: list[int] = field(default_factory=list)


async def observe(swarm: LocalSwarm, rounds: list[dict[str, Any]], seconds: float) -> dict[str, Any]:
    """The first peer's figures over this time. `rounds`: its events, to which `swarm.pump` appends."""
    peer = psutil.Process(swarm.peers[0].process.pid)
    [daemon] = [child for child in peer.children(recursive=True) if child.name() == "p2pd"]
    samples = Samples()
    earlier = len(rounds)
    cpu_s = sum(daemon.cpu_times()[:2])
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        swarm.pump(timeout_s=0)
        samples.daemon_bytes.append(daemon.memory_info().rss)
        samples.peer_bytes.append(peer.memory_info().rss)
        samples.files.append(daemon.num_fds())
        await asyncio.sleep(SAMPLE_S)
    times = [began, *(event["heard_at"] for event in rounds[earlier:]), time.monotonic()]
    return {
        "seconds": round(times[-1] - began, 1),
        "daemon_peak_mib": round(max(samples.daemon_bytes) / MIB),
        "peer_peak_mib": round(max(samples.peer_bytes) / MIB),
        "daemon_files_median": sorted(samples.files)[len(samples.files) // 2],
        "daemon_files_peak": max(samples.files),
        "daemon_cores": round((sum(daemon.cpu_times()[:2]) - cpu_s) / (times[-1] - began), 2),
        "rounds": len(rounds) - earlier,
        "rounds_with_all": sum(event["contributors"] == TRAINERS for event in rounds[earlier:]),
        "longest_gap_s": round(max(after - before for before, after in zip(times, times[1:], strict=False)), 1),
    }


async def observe_under_load(
    swarm: LocalSwarm, rounds: list[dict[str, Any]], clients: Clients, seconds: float
) -> dict[str, Any]:
    load = asyncio.create_task(clients.run())
    figures = await observe(swarm, rounds, seconds)
    if load.done():
        load.result()
    load.cancel()
    return figures | {"connections_answered": clients.answered}


def is_one_history(rounds: list[dict[str, Any]]) -> bool:
    """Whether no version of a fragment was replaced or undone."""
    newest: dict[int, int] = {}
    for event in rounds:
        if event["version"] <= newest.get(event["fragment"], 0):
            return False
        newest[event["fragment"]] = event["version"]
    return True


def measure(folder: Path, *, silent: bool, seconds: float) -> dict[str, Any]:
    rounds: list[dict[str, Any]] = []

    def note_round(peer: LocalPeer, event: dict[str, Any]) -> None:
        if peer.number == 0 and event["event"] == "round":
            rounds.append(event | {"heard_at": time.monotonic()})

    identities: list[ssl.SSLContext | None] = [None] * (2 * OPEN_FILES)
    if not silent:
        identities = [new_identity(folder) for _ in range(2 * MAX_CONNECTIONS)]
    with LocalSwarm(folder, on_event=note_round) as swarm:
        first = swarm.start_peer("--new-swarm", *LOCAL)
        swarm.wait_for(lambda: "ready" in first.newest, timeout_s=START_S, what="the first peer")
        maddr = first.last("ready", "maddrs")[0]
        join = ("--initial-peers", maddr, *ALL_FILES, *LOCAL)
        for _ in range(TRAINERS - 1):
            swarm.start_peer(*join)
        swarm.wait_for(lambda: first.last("round", "contributors") == TRAINERS, timeout_s=START_S, what="a full round")
        before = asyncio.run(observe(swarm, rounds, QUIET_S))
        place = host_and_port(maddr)
        assert place is not None
        during = asyncio.run(observe_under_load(swarm, rounds, Clients(place[1], identities), seconds))
        newcomer = swarm.start_peer(*join)
        swarm.wait_for(lambda: "round" in newcomer.newest, timeout_s=START_S, what="the newcomer's first round")
        swarm.finish()
    return {
        "connections": len(identities),
        "before": before,
        "during": during,
        "warnings": [warning for peer in swarm.peers for warning in peer.warnings],
        "holds": {
            "memory": during["daemon_peak_mib"] * MIB <= MAX_MEMORY_BYTES,
            "files": during["daemon_files_peak"] <= OPEN_FILES,
            "rounds": during["rounds_with_all"] > 0,
            "committed_work": is_one_history(rounds) and agree(swarm.peers),
        },
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--silent", action="store_true", help="connections that never begin their handshake")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of the load (60)")
    options = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 3 * OPEN_FILES:
        sys.exit(f"this benchmark needs {3 * OPEN_FILES} open files: raise `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory(prefix="swarm-") as folder:
        result = measure(Path(folder), silent=options.silent, seconds=options.seconds)
    print(json.dumps(result, indent=1))
    sys.exit(0 if all(result["holds"].values()) else 1)


if __name__ == "__main__":
    main()
