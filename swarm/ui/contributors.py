"""Formats each contributor's share of the training for the page, the monitor and the model card."""

from collections.abc import Mapping
from typing import Any

from swarm.averaging.state.credit import MAX_LISTED, OTHERS, Credit
from swarm.network.wire.keys import friendly_name


def contributor_rows(credit: Credit, names: Mapping[str, str], *, most: int = MAX_LISTED) -> list[dict[str, Any]]:
    """Rows of peer id, name, tokens and share for the largest contributors, and a last row without a peer id for all
    others. `names` maps peer ids to the names that their users chose."""
    total = sum(credit.values())
    listed = [(peer_id, tokens) for peer_id, tokens in credit.items() if peer_id != OTHERS and tokens][:most]
    rows: list[tuple[str | None, str, int]] = [
        (peer_id, names.get(peer_id) or friendly_name(peer_id), tokens) for peer_id, tokens in listed
    ]
    rest = total - sum(tokens for _, tokens in listed)
    if rest > 0:
        rows.append((None, OTHERS, rest))
    return [
        {"peer_id": peer_id, "name": name, "tokens": tokens, "share": round(tokens / total, 4)}
        for peer_id, name, tokens in rows
    ]
