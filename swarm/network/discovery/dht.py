"""The DHT, where newcomers learn which runs there are and which peers are in them. It gives hints, not certainty.

This is hivemind's Kademlia node, in this process and on its event loop, with signed records of limited size. The keys:

    swarm/runs          subkey = peer id -> run id            which runs are on this DHT
    RUN_ID/config       subkey = peer id -> run config        canonical JSON; checked against the hash in the run id
    RUN_ID/peers        subkey = peer id -> Status            peers of the run; with more than 64: record_tree.py
    RUN_ID/holders/F    subkey = peer id -> Contact           holders of fragment F in large swarms: peer_directory.py

In a large swarm only one neighborhood reads and writes the first two keys (join.py).

Only dictionary entries under the writer's own peer id are valid, so nobody can replace another peer's record.

The DHT answers and stores only for admitted peers. hivemind's calls do not go through the links of endpoint.py, so each
of them carries what a hello does. In a private run, each record also has its signer's ticket.
"""

import asyncio
import contextlib
import functools
import logging
import random
import threading
from collections.abc import Callable, Sequence
from typing import Any

import hivemind.dht.protocol
import msgpack
from hivemind.dht.node import DHTNode
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.dht.storage import DHTLocalStorage, DictionaryDHTValue
from hivemind.dht.validation import DHTRecord, RecordValidatorBase
from hivemind.p2p import PeerID
from hivemind.utils.auth import AuthRole
from hivemind.utils.serializer import MSGPackSerializer

from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.network.access.membership import NOT_ADMITTED, Membership
from swarm.network.discovery.peer_count import PeerCount, count_records
from swarm.network.discovery.record_tree import RecordTree
from swarm.network.transport.daemon import Daemon
from swarm.network.wire import frames, records
from swarm.network.wire.keys import Keypair

MAX_KEYS_STORED = 500
"""A run of up to 64 peers needs three. With more peers there are more keys, of which each peer stores a few dozen"""
MAX_BYTES_OF_KEY = 400_000
"""Under one key, from all its writers. 64 statuses are usual, and this is enough for the 600 that may come at the same
moment. An answer over 4 MB would fail as a whole"""
MAX_NESTING = 4
START_S = 30.0
CALL_S = 20.0
"""The time limit for one look-up or one store, with all its hops"""

log = logging.getLogger(__name__)

_validate_dictionary = DHTProtocol._validate_dictionary


class CheckedCalls:
    """Replaces hivemind's `AuthRPCWrapper`, which hides the authenticated id of the caller. Without that id, whoever
    receives a call could repeat it elsewhere. `authorizer`: this peer's membership and id."""

    def __init__(self, stub: Any, role: AuthRole, authorizer: tuple[Membership, str], **_: object) -> None:
        self._stub = stub
        self._role = role
        self._membership, self._me = authorizer

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._stub, name)

        @functools.wraps(method)
        async def checked(request: Any, *context: Any, **options: Any) -> Any:
            token = request.auth.client_access_token
            if self._role == AuthRole.CLIENT:
                token.username = self._membership.credential(self._me)
            elif reason := self._membership.admit_caller(context[0].remote_id.to_base58(), token.username):
                raise PeerRefused(f"{NOT_ADMITTED}: {reason}")
            return await method(request, *context, **options)

        return checked


def leave_out_lapsed_records() -> None:
    """Make hivemind leave out the records that have lapsed. hivemind refuses all records under a key if one is invalid.
    An honest peer sends such a record if it has not heard of a removal yet, or if its clock is behind the
    receiver's."""

    def validate(protocol: Any, key: bytes, dictionary: Any) -> bool:
        with dictionary.freeze():
            for subkey, (value, expires) in list(dictionary.items()):
                if protocol.record_validator.has_lapsed(subkey, value, expires):
                    del dictionary[subkey]
        return bool(_validate_dictionary(protocol, key, dictionary))

    DHTProtocol._validate_dictionary = validate


class BoundedStorage(DHTLocalStorage):  # type: ignore[misc] # hivemind is not typed
    """Limits what this peer stores for others, which hivemind does not. A full storage refuses new records and still
    renews old ones, so a flood cannot push out the records that were there before."""

    def store_subkey(self, key: Any, subkey: Any, value: bytes, expiration_time: float) -> bool:
        here = self.get(key)
        if here is None:
            if len(self) >= MAX_KEYS_STORED:
                return False
        elif isinstance(here.value, DictionaryDHTValue):
            entry = here.value.get(subkey)
            if entry is not None and entry.expiration_time >= expiration_time:
                return False  # a replayed old record would make hivemind drop the new one when the old one expires
            others = sum(len(item.value) for name, item in here.value.items() if name != subkey)
            if others + len(value) > MAX_BYTES_OF_KEY:
                return False
        return bool(super().store_subkey(key, subkey, value, expiration_time))


class SignedRecords(RecordValidatorBase):  # type: ignore[misc]
    """Admits a record only as an entry of a dictionary, under its signer's peer id, with size and expiry in bounds, and
    only if its signer takes part in the run."""

    def __init__(self, clock: Callable[[], float], membership: Membership) -> None:
        self._clock = clock
        self._membership = membership

    def validate(self, record: DHTRecord) -> bool:
        if record.subkey in (DHTProtocol.IS_REGULAR_VALUE, DHTProtocol.IS_DICTIONARY):
            return False
        peer_id = _plain(record.subkey, str)
        value = _plain(record.value, bytes)
        if peer_id is None or value is None:
            return False
        return (
            records.unseal(
                peer_id,
                record.key,
                value,
                expires=record.expiration_time,
                now=self._clock(),
                admit=self._membership.admit,
            )
            is not None
        )

    def has_lapsed(self, peer_id: object, data: bytes, expires: object) -> bool:
        """Whether a record has expired, or its signer takes no part in the run. False for a malformed record, which
        `validate` rejects."""
        if isinstance(expires, float) and expires <= self._clock():
            return True
        value = _plain(data, bytes)
        try:
            ticket = frames.parse_json(value or b"").get("ticket", "")
        except BadMessage:
            return False
        return isinstance(peer_id, str) and bool(self._membership.admit(peer_id, ticket))


def _plain(data: bytes, kind: type) -> Any:
    """A msgpack string or byte string; None if it is anything else. Nested and long values are not even decoded."""
    try:
        value = msgpack.unpackb(
            data, max_str_len=200, max_bin_len=records.MAX_RECORD_BYTES, max_array_len=0, max_map_len=0, max_ext_len=0
        )
    except ValueError, TypeError, msgpack.UnpackException:
        return None
    return value if isinstance(value, kind) else None


class Dht:
    """This peer's node in the Kademlia DHT.

    `initial_peers`: ids of the peers through which this one has joined."""

    def __init__(
        self,
        node: DHTNode,
        keypair: Keypair,
        clock: Callable[[], float],
        *,
        initial_peers: Sequence[str],
        membership: Membership,
    ) -> None:
        self._node = node
        self._keypair = keypair
        self._clock = clock
        self.initial_peers = initial_peers
        self._membership = membership
        self.depth_hint: Callable[[], int] = lambda: 0
        """The depth of the run's peer records, as reported by other peers"""
        self._record_trees: dict[str, RecordTree] = {}

    @classmethod
    async def start(
        cls,
        daemon: Daemon,
        keypair: Keypair,
        *,
        initial_peers: list[str],
        observe: bool,
        clock: Callable[[], float],
        membership: Membership,
    ) -> Dht:
        """Join through `initial_peers`, which are connected already; without any, begin alone. `observe`: only read,
        and store nothing for others.

        Raises NetworkError if the daemon does not answer.
        """
        _bound_hivemind()
        leave_out_lapsed_records()
        hivemind.dht.protocol.AuthRPCWrapper = CheckedCalls
        try:
            node = await asyncio.wait_for(
                DHTNode.create(
                    p2p=daemon.p2p,
                    initial_peers=initial_peers,
                    client_mode=observe,
                    record_validator=SignedRecords(clock, membership),
                    authorizer=(membership, keypair.peer_id),
                    ensure_bootstrap_success=False,
                    strict=False,
                    cache_locally=False,
                    cache_nearest=0,
                    cache_on_store=False,
                ),
                START_S,
            )
        except Exception as error:  # a daemon that died leaves hivemind waiting, or raising any kind
            why = str(error) or type(error).__name__
            raise NetworkError("cannot start the DHT", why=why, do="try again; -v shows details") from error
        answered = [maddr.rsplit("/", 1)[-1] for maddr in initial_peers]
        return cls(node, keypair, clock, initial_peers=answered, membership=membership)

    def knows(self, peer_id: str) -> bool:
        """Whether that peer is in the routing table, and is not skipped for having failed."""
        peer = PeerID.from_base58(peer_id)
        return peer in self._node.protocol.routing_table and peer not in self._node.blacklist

    async def add_to_routing_table(self, peer_id: str) -> None:
        """Add a linked peer to this routing table, and this peer to its. A failure changes nothing."""
        try:
            peer = PeerID.from_base58(peer_id)
            if await asyncio.wait_for(self._node.protocol.call_ping(peer, validate=False, strict=False), CALL_S):
                self._node.blacklist.register_success(peer)  # a ban doubles with each failure, and outlasts an outage
        except Exception as error:
            log.debug("the DHT cannot reach %s: %s", peer_id, error)

    async def rejoin(self) -> None:
        """Add the initial peers to the routing table once more. If the first contact fails on a busy machine, this peer
        would otherwise stay alone in an empty DHT."""
        await asyncio.gather(*(self.add_to_routing_table(peer_id) for peer_id in self.initial_peers))

    async def publish(self, key: str, payload: str, *, ttl_s: float) -> bool:
        """Store this peer's entry under `key` for `ttl_s` seconds. False if no peer stored it. Raises ValueError
        if it is too long."""
        expires = self._clock() + min(ttl_s, records.MAX_TTL_S)
        value = records.seal(
            self._keypair,
            DHTID.generate(source=key).to_bytes(),
            payload,
            expires=expires,
            ticket=self._membership.ticket,
        )
        try:
            store = self._node.store(key, value, expires, subkey=self._keypair.peer_id)
            return bool(await asyncio.wait_for(store, CALL_S))
        except Exception as error:  # the DHT is only a hint, and the next attempt comes soon
            log.debug("the DHT did not store %s: %s", key, error)
            return False

    async def entries(self, key: str) -> dict[str, str]:
        """All valid entries under `key`: peer id -> payload. Empty if nothing is found, or after a failure."""
        return await self._entries_or_none(key) or {}

    async def _entries_or_none(self, key: str) -> dict[str, str] | None:
        had_neighbors = self._has_neighbors()  # one that calls during the look-up has not been asked
        try:
            found = await asyncio.wait_for(self._node.get(key, latest=True), CALL_S)
        except Exception as error:
            log.debug("the DHT did not find %s: %s", key, error)
            return None
        if found is None or not isinstance(found.value, dict):
            # hivemind returns the same if nobody has answered
            return {} if had_neighbors and self._has_neighbors() else None
        key_bytes = DHTID.generate(source=key).to_bytes()
        entries = {}
        for peer_id, entry in found.value.items():
            if isinstance(peer_id, str) and isinstance(entry.value, bytes):
                payload = records.unseal(
                    peer_id,
                    key_bytes,
                    entry.value,
                    expires=entry.expiration_time,
                    now=self._clock(),
                    admit=self._membership.admit,
                )
                if payload is not None:
                    entries[peer_id] = payload
        return entries

    def _has_neighbors(self) -> bool:
        """Whether a node of the routing table has answered its last call."""
        return any(peer not in self._node.blacklist for peer in self._node.protocol.routing_table.peer_id_to_uid)

    def record_tree(self, key: str, *, depth_hint: Callable[[], int]) -> RecordTree:
        """This peer's view of the tree of records under `key`; the same object each time."""
        if key not in self._record_trees:
            self._record_trees[key] = RecordTree(
                key, me=self._keypair.peer_id, entries=self.entries, publish=self.publish, depth_hint=depth_hint
            )
        return self._record_trees[key]

    def peer_records(self, run_id: str) -> RecordTree:
        return self.record_tree(_peers_key(run_id), depth_hint=self.depth_hint)

    async def statuses(self, run_id: str) -> dict[str, records.Status]:
        """The statuses of a run's peers: of all in a small swarm, of this peer's neighbors in a large one."""
        return _statuses_in(await self.peer_records(run_id).read_neighbors(), run_id)

    async def count_peers(self, run_id: str) -> PeerCount | None:
        """The number of a run's peers that have a record and are not leaving. None if the DHT does not answer."""

        async def read(key: str) -> list[str] | None:
            entries = await self._entries_or_none(key)
            statuses = _statuses_in(entries or {}, run_id)
            present = [one for one, status in statuses.items() if status.role != "observer" and not status.leaving]
            return None if entries is None else present

        return await count_records(_peers_key(run_id), read, rng=random.Random())

    async def stop(self) -> None:
        """Stop the DHT node. The handlers end with the daemon. hivemind's own shutdown would wait forever for a daemon
        that is dead."""
        self._node.is_alive = False


def _peers_key(run_id: str) -> str:
    return f"{run_id}/peers"


def _statuses_in(entries: dict[str, str], run_id: str) -> dict[str, records.Status]:
    statuses = {}
    for peer_id, payload in entries.items():
        with contextlib.suppress(BadMessage):
            statuses[peer_id] = records.parse(records.Status, frames.parse_json(payload.encode()))
    return {peer_id: status for peer_id, status in statuses.items() if status.run_id == run_id}


_depth = threading.local()
_decode_ext = MSGPackSerializer._decode_ext_types


_EXT_TUPLE, _EXT_DICTIONARY = 0x40, 0x50


def _bound_hivemind() -> None:
    """Limit the depth of hivemind's msgpack decoder and the size of its storage. The decoder recurses through nested
    tuples without limit: 200 levels, a value of 1.2 kB from any sender, overflow the C stack and end the process."""

    def decode(type_code: int, data: bytes) -> Any:
        level = getattr(_depth, "level", 0)
        if level >= MAX_NESTING or type_code not in (_EXT_TUPLE, _EXT_DICTIONARY):
            raise ValueError("a DHT value is nested too deeply or of an unknown type")
        _depth.level = level + 1
        try:
            return _decode_ext(type_code, data)
        finally:
            _depth.level = level

    MSGPackSerializer._decode_ext_types = staticmethod(decode)
    hivemind.dht.protocol.DHTLocalStorage = BoundedStorage
