"""How many trainers end an adaptive run soonest.

Each of K members uploads 2 (K - 1) / K of a fragment, so where the lines decide the length of a round, every further
member lengthens it. Long rounds limit the speed-up (scaling.py), and the run ends one round after its last step. In a
short run, that can cost more than the member's tokens gain.

Peers know only the time between two rounds. On a fast line that overstates the duration of a round, so a peer that
would gain only a little may be left out.
"""

from collections.abc import Sequence

from swarm.averaging.methods import method_of
from swarm.config import RunConfig

FEWEST_ROUND_BYTES = 500_000
"""The duration of a smaller round depends on latency, and hardly on its members"""


def limits_trainers(run: RunConfig) -> bool:
    """Whether peers of this run stand by if they would slow it. Nobody else could read a peer's own text, and in an
    open run, a stranger could displace the others by claiming tokens."""
    return run.averaging.pace.follows_peers and run.is_private and run.has_common_text


def upload_share(members: int) -> float:
    """What each member of a round uploads, in fragments."""
    return 2 * (members - 1) / members


def run_duration(run: RunConfig, speeds: Sequence[float], round_time: float) -> float:
    """The time that trainers with these speeds need for the whole run, in the unit of time of the arguments."""
    fastest = max(speeds)
    interval = max(round_time, run.averaging.tokens_per_round / fastest)
    speed_up = method_of(run).pace.speed_up([speed * interval for speed in speeds])
    return run.train.total_tokens / (fastest * speed_up) + round_time


def useful_trainers(run: RunConfig, speeds: Sequence[float], upload_time: float) -> int:
    """How many of the peers with these speeds should train, counted from the first. `upload_time` is the duration of a
    round in which each member uploads one fragment."""
    durations = _durations(run, speeds, upload_time)
    return min(durations, key=durations.__getitem__)


def gains_from_another(run: RunConfig, speeds: Sequence[float], round_time: float) -> bool:
    """Whether a peer as fast as the first would end the run sooner. `speeds` are in descending order, and `round_time`
    is that of their rounds, which says nothing about the lines if there is only one trainer."""
    upload_time = round_time / upload_share(len(speeds)) if len(speeds) > 1 else 0.0
    joined = _durations(run, [speeds[0], *speeds], upload_time)
    return min(joined.values()) < min(_durations(run, speeds, upload_time).values())


def _durations(run: RunConfig, speeds: Sequence[float], upload_time: float) -> dict[int, float]:
    """The duration of the run for each number of trainers."""
    counts = range(1, len(speeds) + 1)
    return {count: run_duration(run, speeds[:count], upload_share(count) * upload_time) for count in counts}
