"""The status that a peer sends to others, and the local state from which it is derived."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from swarm.averaging.averager import Averager
from swarm.config import SPOKEN_FORMATS
from swarm.events import Activity, Warning
from swarm.network.wire.records import Status
from swarm.participant.arrive import SwarmEntry
from swarm.participant.mover import Mover
from swarm.participant.text.shared_text import SharedText
from swarm.train.holding.planner import HoldingPlan
from swarm.train.loop.trainer import Trainer

MAX_OWN_MADDRS = 8


class PeerPhase(Enum):
    """A peer passes through the phases in this order."""

    ACTIVE = auto()
    """joins or takes part"""
    LEAVING = auto()
    """finishes the microbatches under way; other peers send it no new ones"""
    STOPPED = auto()
    """training has ended; the remaining drift goes into a last round"""


@dataclass
class OwnStatus:
    """Filled in while the peer joins: the parts that a peer does not have (yet) are None."""

    name: str
    role: str
    phase: PeerPhase = PeerPhase.ACTIVE
    plan: HoldingPlan | None = None
    """which fragments it will hold; None for a rendezvous peer"""
    averager: Averager | None = None
    trainer: Trainer | None = None
    mover: Mover | None = None
    """only of a peer with a part of the model"""
    shared_text: SharedText | None = None

    def current(self, entry: SwarmEntry) -> Status:
        """The message for the other peers, as of now."""
        averager, trainer, mover = self.averager, self.trainer, self.mover
        spares = averager.spares if averager is not None and averager.is_serving else None
        planned = list(self.plan.fragment_span) if self.plan is not None else None
        is_training = trainer is not None and self.phase is not PeerPhase.STOPPED
        is_training = is_training and averager is not None and averager.may_train()
        serving = planned if is_training else None
        text = self.shared_text.status() if self.shared_text else None
        if text is not None and averager is not None and not averager.may_train():
            text = text.model_copy(update={"readings": {}})  # others read the rows that it had claimed
        return Status(
            run_id=entry.run.run_id,
            name=self.name,
            role=self.role,
            maddrs=entry.connection.dialable_maddrs()[:MAX_OWN_MADDRS],
            reach=entry.connection.reachability.reach,
            heads=averager.tips() if averager else [],
            pending=averager.pending() if averager else [],
            spares=spares.announced() if spares else [],
            spare_room_bytes=spares.room_bytes if spares else 0,
            tokens=trainer.tokens if trainer else 0,
            tokens_per_s=trainer.tokens_per_s if trainer and is_training else 0.0,
            serving=mover.status_serving() if mover and serving else serving,
            target=mover.status_target() if mover else None if trainer else planned,
            speed=trainer.speed if trainer else 0.0,
            claim=mover.status_claim() if mover else None,
            loss=trainer.loss if trainer else None,
            leaving=self.phase is not PeerPhase.ACTIVE,
            formats=list(SPOKEN_FORMATS),
            abstains=averager.abstains() if averager else [],
            caught=averager.context.reputation.caught() if averager else [],
            text=text,
            duty=averager.standby.duty if averager else "training",
            notices=averager.standby.notices if averager else [],
        )


def standby_activity(averager: Averager) -> Activity | None:
    """The activity that a peer without a seat shows. None if it may train."""
    doing = {
        "following": "it follows the rounds, checks them, and measures the model",
        "applying": "this one was selected, and takes the next free seat",
        "waiting": "this one is idle until it is selected",
    }.get(averager.standby.duty)
    seats = averager.context.run.averaging.seats
    return Activity("waiting", f"for a seat: {seats} peers train at a time; {doing}") if doing else None


def outdated_model_warning(averager: Averager) -> Warning | None:
    """The warning for a peer that leaves without having followed the newest rounds."""
    own, swarm = min((state.tokens for state in averager.states()), default=0), averager.standby.tokens
    if own >= swarm:
        return None
    return Warning(
        f"this peer had no seat, so its model is the one after {own:,} of the swarm's {swarm:,} tokens. For the newest"
        " one, give swarm export the address of a peer that has trained: --initial-peers"
    )
