"""The part of a run config that says who may take part. Standard library only, as in `swarm/config/run.py`."""

import re
from dataclasses import dataclass

from swarm.config.reader import short_repr
from swarm.errors import ConfigError

MAX_TICKET_BYTES = 1_000
"""The DHT's record of a run config has a ticket, too"""


@dataclass(frozen=True)
class AccessConfig:
    """Who may take part."""

    owner: str | None = None
    """Peer id of the person who may remove people, and invite them. Default: the peer that starts the run"""
    join: str = "open"
    """`open`: anyone who has the address of a peer can join. `invite`: only people with an invitation of the owner, or
    of a delegate who may invite others"""

    def __post_init__(self) -> None:
        if self.join not in ("open", "invite"):
            raise ConfigError("access.join must be open or invite", why=f"got {short_repr(self.join)}")
        if self.owner is not None and not re.fullmatch("12D3KooW[1-9A-HJ-NP-Za-km-z]{44}", self.owner):
            raise ConfigError(
                "access.owner must be a peer id",
                why=f"got {short_repr(self.owner)}",
                do="leave it out: it is filled in with that of the peer that starts the run",
            )
