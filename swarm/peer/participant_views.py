"""What a remote, a delivery and the ending may use of a participant, which only the peer itself starts and closes."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:  # these import torch
    from swarm.averaging.averager import Averager
    from swarm.averaging.run_view import RunView
    from swarm.averaging.state.credit import Credit
    from swarm.config import RunConfig
    from swarm.events import Bus
    from swarm.network.network import Network
    from swarm.network.wire.records import Status
    from swarm.peer.join.arrive import SwarmEntry
    from swarm.peer.phase import PeerPhase
    from swarm.peer.result.handover import Handover


class StateHolder(Protocol):
    """A participant that has weights of a run to save and pass on."""

    run: RunConfig
    entry: SwarmEntry
    network: Network
    bus: Bus
    averager: Averager | None

    @property
    def phase(self) -> PeerPhase: ...
    @property
    def is_saved(self) -> bool: ...

    def status(self) -> Status: ...

    def is_complete(self) -> bool: ...

    def write_checkpoint(self) -> None: ...

    def try_checkpoint(self) -> None: ...


class ResultHolder(StateHolder, Protocol):
    """A `StateHolder` that also agrees on the result of a complete run."""

    handover: Handover | None
    alive_statuses: dict[str, Status]

    @property
    def run_view(self) -> RunView | None: ...

    def contributors(self) -> tuple[Credit, Mapping[str, str]]: ...

    def retire(self) -> Handover | None: ...

    def keep_serving(self) -> None: ...
