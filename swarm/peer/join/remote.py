"""What the core asks of a *remote*, which is a place outside the swarm that keeps a run while no peer is online.

The mailbox is one. A feature supplies it through `PeerCallback.open_remote`.
"""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Protocol

from swarm.averaging.company import CompanyRecord
from swarm.config import RunConfig
from swarm.network.network import Network
lazy from swarm.averaging.averager import Averager


class Remote:
    """A peer's connection to a remote. This base class stands for a run without one.

    Coroutines run on the network's event loop. They report failures as warnings, unless they name an error."""

    @property
    def run(self) -> RunConfig | None:
        """The run's config, if the remote has shown it."""
        return None

    @property
    def refusal(self) -> str:
        """Why the remote does not admit this peer, or an empty string."""
        return ""

    @property
    def is_working(self) -> bool:
        return False

    # -- Join ---------------------------------------------------------------------------------------------------------

    async def look(self) -> list[str]:
        """Read what the remote has, before any peer is dialed.

        Returns:
            The addresses of the members that it knows to be online.

        Raises:
            NotAdmitted: The remote has a notice that this peer was removed.
        """
        return []

    def can_start_newcomer(self) -> bool:
        """Return whether the remote has all that a peer without a checkpoint needs."""
        return False

    async def collect(self, run: RunConfig, *, needs_state: bool, answered: Collection[str]) -> bool:
        """Store what is newer at the remote in the run's folder, and keep the remote up to date from now on.

        Args:
            run: The run that the peer has entered.
            needs_state: Whether the peer has no checkpoint to begin with.
            answered: The ids of the peers that are online, and can give it the model instead.

        Returns:
            Whether the folder is now as far as the remote.

        Raises:
            NobodyAnswers: The peer can start neither from the remote nor from another peer.
        """
        return False

    async def collect_base(self, paths: Mapping[str, Path], what: str) -> bool:
        """Download the model's files with these names to these paths, and return whether the remote has any.

        `what` describes the files to the user."""
        return False

    # -- Whether a returning peer may train (averaging/company.py) -----------------------------------------------------

    def add_to_company(self, record: CompanyRecord, averager: Averager) -> CompanyRecord:
        """Return the peer's stored company, with those who may have continued from the remote."""
        return record

    def ends_wait(self, averager: Averager, *, knows_company: bool) -> bool:
        """Return whether the remote shows that nobody has a newer model than this peer.

        `knows_company` says whether other peers were training when this one left."""
        return False

    def keeps_work(self, averager: Averager) -> bool:
        """Return whether this peer's work reaches the others through the remote."""
        return False

    # -- Leave --------------------------------------------------------------------------------------------------------

    def deposit(self, run: RunConfig, *, is_complete: bool) -> bool:
        """Upload the last checkpoint of a peer that leaves, and return whether the remote has it. This blocks.

        `is_complete` says whether the run is, so that no other peer will deposit a later checkpoint."""
        return False


NO_REMOTE = Remote()


class OwnerRemote(Protocol):
    """A remote as the commands of a run's owner use it. Its methods block, and `say` prints their outcome."""

    @property
    def network(self) -> Network: ...
    @property
    def online_maddrs(self) -> list[str]: ...
    def collect(self, *, with_files: bool) -> int: ...
    def deposit_changes(self, say: Callable[[str], None]) -> None: ...
    def withdraw(self, say: Callable[[str], None]) -> None: ...
