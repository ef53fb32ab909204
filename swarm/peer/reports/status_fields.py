"""The fields of a peer's `Status` that describe its weights and its rounds."""

from typing import Any

from swarm.averaging.averager import Averager
from swarm.averaging.gate import STALLS, Reason
from swarm.averaging.run_view import RunView


def state_fields(view: RunView) -> dict[str, Any]:
    """The status fields of every peer that has weights."""
    context = view.context
    return {
        "tips": view.tips(),
        "pending": view.pending(),
        "abstains": view.abstains(),
        "is_returning": context.is_returning,
        "upload_rate": context.upload_meter.bytes_per_s,
        "caught": context.reputation.caught(),
        "flops": context.flops,
    }


def round_fields(averager: Averager) -> dict[str, Any]:
    """The status fields of a peer that takes part in rounds."""
    spares = averager.spares if averager.is_serving else None
    return {
        "spares": spares.announced() if spares else [],
        "spare_room_bytes": spares.room_bytes if spares else 0,
        "is_stuck": averager.gate.is_held_for(Reason.HUNG_PASS),
        "vacancies": averager.last_holders.vacancies,
        "rebuilds": averager.last_holders.rebuilds,
        "stalled": averager.gate.is_held_for(*STALLS),
        "duty": averager.standby.duty,
        "notices": averager.standby.notices,
    }
