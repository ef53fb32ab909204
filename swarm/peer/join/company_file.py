"""Keeps a peer's company (averaging/company.py) and the last holders of fragments in a run's folder.

A stored company that lacks a peer would let the next start train alone. So if the disk has no room for the record, each
peer that it lacks gets an empty file. If even that fails, the record is emptied, which needs no room at all.
"""

import contextlib
import re
from collections.abc import Mapping
from typing import Annotated

from pydantic import Field

from swarm.averaging.company import UNKNOWN_FRIENDS, CompanyRecord, Names
from swarm.errors import HomeError
from swarm.home.run_store import RunStore
from swarm.host.files import explain_os_error, open_private, remove_file
from swarm.network.wire.records import MAX_COMPANY, PeerIdText, PeerName, Strict
from swarm.units import format_names
lazy from swarm.averaging.spares.last_holders import Holder

NAME_BYTES = 24
"""The most bytes of a peer's name in that of its empty file. Windows limits the length of a path"""
_NEWCOMER = re.compile(r"([1-9A-HJ-NP-Za-km-z]{20,80})\.((?:[0-9a-f]{2}){0,40})")


class _StoredCompany(Strict):
    peers: Annotated[dict[PeerIdText, PeerName], Field(max_length=MAX_COMPANY)] | None = None
    missed: dict[PeerIdText, PeerName] = {}
    holders: dict[int, tuple[Annotated[str, Field(max_length=80)], PeerName]] = {}
    left_with: dict[int, int] = {}


def _read(store: RunStore) -> _StoredCompany | None:
    return store.company.read(_StoredCompany.model_validate_json)


def load_company(store: RunStore) -> CompanyRecord:
    stored = _read(store)
    is_lost = stored is None and store.company.exists()
    stored = stored or _StoredCompany(peers=UNKNOWN_FRIENDS if store.company.read(len) == 0 else None)
    if newcomers := _newcomers(store):
        peers = dict(list((newcomers | (stored.peers or {})).items())[:MAX_COMPANY])
        return CompanyRecord(peers, stored.missed, is_lost)
    return CompanyRecord(stored.peers, stored.missed, is_lost)


def load_holders(store: RunStore) -> dict[int, Holder]:
    stored = _read(store) or _StoredCompany()
    return {index: Holder(*holder, stored.left_with.get(index, 0)) for index, holder in stored.holders.items()}


def save_company(store: RunStore, record: CompanyRecord, holders: Mapping[int, Holder]) -> bool:
    """Store a peer's company and the last holders of the fragments. Returns False if that is left for later. Raises
    HomeError if nothing can be stored that makes the next start wait for that company."""
    pairs = {index: (holder.peer_id, holder.name) for index, holder in holders.items()}
    left_with = {index: holder.left_with for index, holder in holders.items()}
    current = _StoredCompany(peers=record.peers, missed=record.missed, holders=pairs, left_with=left_with)
    store.company.write_soon(current.model_dump_json())
    stored = _read(store) or _StoredCompany()
    lacking = {peer_id: name for peer_id, name in (record.peers or {}).items() if peer_id not in (stored.peers or {})}
    try:
        _keep_newcomers(store, lacking)
    except OSError:
        if lacking:
            _empty_record(store)
    return stored == current


def replace_company(store: RunStore, peers: Names) -> None:
    """Store the company of a peer that is not training. Raises HomeError, and then changes nothing."""
    stored = _read(store) or _StoredCompany()
    missed = stored.missed if peers else {}  # A peer that is last has missed nobody's work.
    store.company.write(stored.model_copy(update={"peers": peers, "missed": missed}).model_dump_json())
    with contextlib.suppress(OSError):
        _keep_newcomers(store, {})


def add_to_company(store: RunStore, peers: Names) -> None:
    """Make the next start wait for these peers, and for no others unless the disk is full. Raises HomeError."""
    try:
        replace_company(store, peers)
    except HomeError as full:
        try:
            _keep_newcomers(store, _newcomers(store) | peers)
        except OSError:
            raise full from None


def _newcomers(store: RunStore) -> Names:
    found = filter(None, (_NEWCOMER.fullmatch(file.name) for file in sorted(store.newcomers.glob("*"))))
    return {one[1]: bytes.fromhex(one[2]).decode(errors="ignore") for one in found}


def _keep_newcomers(store: RunStore, peers: Names) -> None:
    """The folder is made even for nobody, since that needs room. Raises OSError."""
    store.newcomers.mkdir(mode=0o700, exist_ok=True)
    wanted = {store.newcomers / f"{peer_id}.{name.encode()[:NAME_BYTES].hex()}" for peer_id, name in peers.items()}
    for file in wanted:
        file.touch(mode=0o600)
    for file in set(store.newcomers.glob("*")) - wanted:
        with contextlib.suppress(OSError):  # the next start then only waits for more peers
            remove_file(file)


def _empty_record(store: RunStore) -> None:
    try:
        with open(store.company.path, "wb", opener=open_private):
            pass
    except OSError as error:
        raise explain_os_error(error, f"cannot record in {store.folder} who trains with this peer") from None


def missed_end_note(store: RunStore, *, is_running: bool = False) -> str:
    """Says who may have completed the run without this peer. Empty if nobody may have, or if it has the result."""
    record = load_company(store)
    names = record.missed if is_running else record.missed | (record.peers or {})
    if not names or store.result_signature():
        return ""
    return (
        f"this model is not the result of the run: {format_names(names.values())} may have completed it while this"
        " peer was away. To get their model, start your peer while theirs is running"
    )
