"""What measurements may read of a peer. Its averager, trainer and phase change while they run, so they keep no copy."""

from collections.abc import Mapping
from typing import Protocol

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.run_view import RunView
from swarm.averaging.state.credit import Credit
from swarm.config import PeerConfig, RunConfig
from swarm.data.rewards.reward import RewardSource
from swarm.events import Bus
from swarm.home.home import Home
from swarm.network.network import Network
from swarm.network.wire.records import Status
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.phase import PeerPhase
from swarm.train.boundary import Boundary
from swarm.train.memory.memory_planner import HoldingPlan
from swarm.train.schedule import TrainingSchedule
from swarm.train.trainer import Trainer


class TimedPeer(Protocol):
    """The length and speed of the training, for a time budget."""

    run: RunConfig
    bus: Bus
    trainer: Trainer | None

    @property
    def run_view(self) -> RunView | None: ...


class MeasuredPeer(TimedPeer, Protocol):
    """The model and the text on this machine, without the network."""

    config: PeerConfig
    home: Home
    entry: SwarmEntry
    boundary: Boundary
    averager: Averager | None
    schedule: TrainingSchedule | None

    @property
    def phase(self) -> PeerPhase: ...

    @property
    def plan(self) -> HoldingPlan | None: ...

    @property
    def device(self) -> torch.device:
        """The one that computes. Asking for it initializes a GPU."""

    @property
    def reward(self) -> RewardSource | None: ...

    def tensors(self, fragment: int) -> Mapping[str, torch.Tensor]: ...


class ScoringPeer(MeasuredPeer, Protocol):
    """Adds the other peers, with which scores are shared."""

    name: str
    collects: bool
    network: Network
    alive_statuses: dict[str, Status]

    def swarm_tokens(self) -> int: ...

    def is_complete(self) -> bool: ...

    def contributors(self) -> tuple[Credit, Mapping[str, str]]: ...
