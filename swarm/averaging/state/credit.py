"""Credit: the tokens that each peer has contributed to all commits that led to a fragment's state.

Every peer derives this table from the same signed commits, so it is the same everywhere. It is stored with the state
but is not part of its digest. The contributor history, which is, forgets a peer soon after it has left; the table does
not. Each version has a table of its own, so that a commit that is undone takes its credit along.

    {"12D3KooW...": 1200000, "12D3KooX...": 340000, "others": 5000}        adds up to the tokens of the state

`OTHERS` are peers that have trained too little to be listed, or whose work predates all known tables.
"""

import json
import statistics
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Annotated, Any

from pydantic import Field

from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.errors import BadMessage
from swarm.network.wire import frames, records
from swarm.network.wire.records import MAX_TOKENS, Strict

OTHERS = "others"
MAX_LISTED = 400
"""Peers in the first page of a table: with the longest ids it has 40 kB, and fits into a message's header and that of a
state's file"""
MAX_CREDITED = 65_536
"""Peers in a whole table"""
MAX_REST_BYTES = 100 * MAX_CREDITED

Credit = Mapping[str, int]
"""The tokens of each peer id or of `OTHERS`, the most first. It is never changed"""


_Table = dict[
    Annotated[str, Field(pattern=rf"^({OTHERS}|[1-9A-HJ-NP-Za-km-z]{{20,80}})$")],
    Annotated[int, Field(ge=1, le=MAX_TOKENS)],
]


class _CreditMessage(Strict):
    """A table as another peer sends it."""

    credit: Annotated[_Table, Field(max_length=MAX_LISTED + 1)]
    rest: Annotated[_Table, Field(max_length=MAX_CREDITED)] = {}


def with_commit(credit: Credit, contributions: Mapping[str, int], history: ContributorHistory, tokens: int) -> Credit:
    """The table after a commit with these contributions (peer id -> tokens). `history` and `tokens` are those of the
    state that the commit makes."""
    return _complete(Counter(credit) + Counter(contributions), history, tokens)


def agreed_credit(tables: Collection[Credit], history: ContributorHistory, tokens: int) -> Credit:
    """The table of a state, from what several peers or a file say of it. Without a usable one it begins with what the
    contributor history knows."""
    return _complete(median_credit([table for table in tables if sum(table.values()) == tokens]), history, tokens)


def median_credit(tables: Collection[Credit]) -> Credit:
    """The median credit of each peer in these tables, or the lower of two: one table alone cannot add credit."""
    peers = {peer_id for table in tables for peer_id in table}
    return {
        peer_id: tokens
        for peer_id in sorted(peers)
        if (tokens := statistics.median_low(table.get(peer_id, 0) for table in tables))
    }


def mean_credit(tables: Collection[Credit]) -> Credit:
    """Who has trained how many tokens of the whole model, from one table for each fragment."""
    total = sum(map(Counter, tables), Counter[str]())
    return _sorted({peer_id: round(tokens / len(tables)) for peer_id, tokens in total.items()})


def split_credit(credit: Credit, most: int = MAX_LISTED) -> tuple[Credit, bytes]:
    """Split a credit table for the wire. (first page, the rest as JSON). The page is a whole table by itself, in which
    the rest is part of `OTHERS`."""
    listed = [peer_id for peer_id in credit if peer_id != OTHERS]
    if len(listed) <= most:
        return credit, b""
    page, rest = ({p: credit[p] for p in peers} for peers in (listed[:most], listed[most:]))
    others = credit.get(OTHERS, 0) + sum(rest.values())
    return {**page, OTHERS: others}, json.dumps(rest, separators=(",", ":")).encode()


def parse_credit(document: Any, rest: bytes = b"") -> Credit:
    """The table that another peer or a file has, from the parts of `split_credit`. Raises BadMessage where it is
    malformed."""
    if len(rest) > MAX_REST_BYTES:
        raise BadMessage("a credit table that is too long", why=f"the limit is {MAX_REST_BYTES} bytes")
    said = records.parse(_CreditMessage, {"credit": document, "rest": frames.parse_json(rest) if rest else {}})
    if not said.rest:
        return said.credit
    others = said.credit.get(OTHERS, 0) - sum(said.rest.values())
    if others < 0 or said.rest.keys() & said.credit.keys():
        raise BadMessage("a credit table with inconsistent parts")
    listed = {peer_id: tokens for peer_id, tokens in (said.credit | said.rest).items() if peer_id != OTHERS}
    return {**listed, OTHERS: others} if others else listed


def _complete(credit: Credit, history: ContributorHistory, tokens: int) -> Credit:
    """The table with at least what the contributor history says of each peer, cut to its length, and `OTHERS`. A peer
    that is new or was left out counts from its return, and gets onto the table as soon as it has enough."""
    known = {entry.peer_id: entry.trained for entry in history}
    every = {peer_id: max(credit.get(peer_id, 0), known.get(peer_id, 0)) for peer_id in {*credit, *known} - {OTHERS}}
    listed = dict(list(_sorted(every).items())[:MAX_CREDITED])
    rest = tokens - sum(listed.values())
    return {**listed, OTHERS: rest} if rest > 0 else listed


def _sorted(credit: Credit) -> Credit:
    return dict(sorted(credit.items(), key=lambda item: (-item[1], item[0])))
