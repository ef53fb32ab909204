"""How a message describes a stored model: how far it is, and the names of its files."""

from typing import Annotated

from pydantic import AfterValidator, Field

from swarm.host.remote_paths import is_file_name
from swarm.network.wire.records import Strict, TokenCount
from swarm.store.models import StoredModel

SNAPSHOT_FILE_NAME = r"^[a-z]{1,20}/[a-z0-9][a-z0-9.-]{0,99}$"


def _check_components(name: str) -> str:
    if not all(map(is_file_name, name.split("/"))):
        raise ValueError("a reserved file name")
    return name


SnapshotFileName = Annotated[str, Field(pattern=SNAPSHOT_FILE_NAME), AfterValidator(_check_components)]
"""A group and a file name, which cannot lead out of a folder"""


class StateProgress(Strict):
    """How far a state is."""

    rollback: Annotated[int, Field(ge=0, le=2**40)] = 0
    """The number of the newest rollback that it includes"""
    tokens: TokenCount = 0
    """The mean of its fragments' tokens"""

    @classmethod
    def of(cls, model: StoredModel) -> StateProgress:
        rollback, tokens = model.rank
        return cls(rollback=rollback, tokens=tokens)

    @property
    def rank(self) -> tuple[int, int]:
        return self.rollback, self.tokens

    def is_ahead_of(self, other: StateProgress | None) -> bool:
        """Whether this state is further than another. A history without the owner's last rollback has training that was
        discarded, however long it is."""
        return other is None or self.rank > other.rank
