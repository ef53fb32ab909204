"""Keeps a peer's company (averaging/company.py) and the last holders of fragments in a run's folder."""

from collections.abc import Mapping
from typing import Annotated

from pydantic import Field

from swarm.averaging.company import CompanyRecord
from swarm.averaging.spares.last_holders import Holder
from swarm.host.store.run_store import RunStore
from swarm.network.wire.records import MAX_COMPANY, PeerIdText, PeerName, Strict
from swarm.units import format_names


class _StoredCompany(Strict):
    peers: Annotated[dict[PeerIdText, PeerName], Field(max_length=MAX_COMPANY)] | None = None
    missed: dict[PeerIdText, PeerName] = {}
    holders: dict[int, tuple[Annotated[str, Field(max_length=80)], PeerName]] = {}
    left_with: dict[int, int] = {}


def _read(store: RunStore) -> _StoredCompany:
    return store.company.read(_StoredCompany.model_validate_json) or _StoredCompany()


def load_company(store: RunStore) -> CompanyRecord:
    stored = _read(store)
    return CompanyRecord(stored.peers, stored.missed)


def load_holders(store: RunStore) -> dict[int, Holder]:
    stored = _read(store)
    return {index: Holder(*holder, stored.left_with.get(index, 0)) for index, holder in stored.holders.items()}


def save_company(store: RunStore, record: CompanyRecord, holders: Mapping[int, Holder]) -> None:
    """Store a peer's company and the last holders of the fragments. Raises HomeError."""
    pairs = {index: (holder.peer_id, holder.name) for index, holder in holders.items()}
    left_with = {index: holder.left_with for index, holder in holders.items()}
    stored = _StoredCompany(peers=record.peers, missed=record.missed, holders=pairs, left_with=left_with)
    store.company.write(stored.model_dump_json())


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
