"""The stored keys of an open run (network/access/address_keys.py), and the stored contributors, who need none."""

import contextlib
import hashlib
import json

from swarm.config import RunConfig, canonical_json
from swarm.home.entries import UNREADABLE
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.network.access.address_keys import AddressKeys, KeyList
from swarm.network.wire.records import Strict
from swarm.store.checkpoints import listed_states
from swarm.store.references import spare_states


class _StoredKeys(Strict):
    keys: KeyList = []
    is_keyless: bool = False
    acquaintances: list[str] = []


def load_keys(home: Home, run: RunConfig, *, no_key: bool = False) -> AddressKeys:
    """Read a run's address keys. Without a readable file, a key is required and none is known. `no_key`: drop that
    requirement from now on."""
    if run.is_private:
        return AddressKeys()
    store = home.run_store(run.run_id, make=False)
    stored = _read(store)
    acquaintances = frozenset(stored.acquaintances)
    if store.joined_through.exists() and not store.address_keys.exists():  # it has taken part without a key
        acquaintances = frozenset(maddr.rpartition("/")[2] for maddr in home.address_book)
    is_keyless = no_key or stored.is_keyless
    owner = [run.access.owner] if run.access is not None and run.access.owner is not None else []
    return AddressKeys(
        run_id=run.run_id,
        known=stored.keys,
        is_required=not is_keyless,
        is_keyless=is_keyless,
        contributors=frozenset([*owner, *_stored_contributors(store)]),
        acquaintances=acquaintances,
        config_key=hashlib.sha256(b"swarm config key\0" + canonical_json(run)).hexdigest() if acquaintances else "",
        has_news=is_keyless != stored.is_keyless,
    )


def save_keys(store: RunStore, keys: AddressKeys) -> None:
    """Store a run's address keys. Raises HomeError."""
    store.address_keys.write(keys_json(keys))


def keys_json(keys: AddressKeys) -> str:
    stored = _StoredKeys(keys=keys.known, is_keyless=keys.is_keyless, acquaintances=sorted(keys.acquaintances))
    return stored.model_dump_json()


def has_key(store: RunStore, key: str) -> bool:
    return key in _read(store).keys


def key_for_invitation(home: Home, run: RunConfig) -> str:
    """The key that this home's peer prints, which is made now if it has none yet. Raises HomeError."""
    keys = load_keys(home, run)
    if keys.ensure_key():
        save_keys(home.run_store(run.run_id), keys)
    return keys.printed


def _read(store: RunStore) -> _StoredKeys:
    return store.address_keys.read(_StoredKeys.model_validate_json) or _StoredKeys()


def _stored_contributors(store: RunStore) -> set[str]:
    """Only headers are read, since this precedes networking and a checkpoint can have many gigabytes."""
    found = {*store.colleagues.read_words(), *(store.names.read_dict() or ())}
    states = [state for _, listed in listed_states(store, store.checkpoints) for state in listed]
    for state in (*states, *spare_states(store)):
        with contextlib.suppress(*UNREADABLE):
            found.update(state.credit, (entry["peer_id"] for entry in json.loads(state.metadata.get("roll", "[]"))))
    return found
