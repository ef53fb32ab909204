"""Takes a peer out of the rounds while the run ends sooner without it (seats/trainer_count.py).

All members judge by the same commits: the contributions give their speeds, and the largest one gives the duration of
the previous round. The owner and the fastest peers continue. A surplus peer receives no results, since those would
load the lines just as much. It catches up when a trainer leaves, and otherwise downloads the finished model.

A stage beside whole peers stands by in the same way, by the rule of `reason_to_stand_by`.
"""

import statistics
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import Commit
from swarm.averaging.context import RoundContext
from swarm.averaging.seats import trainer_count
from swarm.averaging.seats.trainer_count import run_duration, upload_share
from swarm.averaging.state.roster import is_owner
from swarm.config import RunConfig
from swarm.events import Warning
from swarm.network.wire.records import Duty, Status

FEWEST_MEASURED_ROUNDS = 2
MEASURED_ROUNDS = 16
"""Their median counts, so that a line that is busy for a while sends nobody away"""
TOO_MANY_TRAINERS = "on these connections, one more trainer would slow this short run"
SERVING_COST = 1.2
"""The assumed cost of another peer's token relative to an own one, for the codec, small pieces and the LM head"""
TOO_FEW_LAYERS = (
    "the other peers would spend more time on the remaining layers than it saves them. More memory may help, or a"
    " friend whose machine holds those layers"
)
SLOW_UPLINK = "its uplink would lengthen the rounds by more than it saves the other peers"


class Dependence(NamedTuple):
    """How the stages rely on whole peers. A stage that stands by decides again when this changes."""

    whole_peers: frozenset[str]
    covered: int
    """The number of leading fragments that stages hold"""
    total_tokens: int


def dependence_of(
    run: RunConfig, held: Collection[int], statuses: Mapping[str, Status], *, total_tokens: int
) -> Dependence | None:
    """How this stage relies on whole peers. None unless the holder of these fragments needs whole peers, and these
    could complete the run without it."""
    if not (held and run.averaging.pace.follows_peers and run.has_common_text):
        return None
    whole_peers = set()
    uncovered = set(range(run.fragments)).difference(held)
    for peer_id, status in statuses.items():
        if status.leaving:
            continue
        if len(status.held()) < run.fragments:
            uncovered.difference_update(status.held())
        elif status.duty == "training":
            whole_peers.add(peer_id)
    # A stranger could claim to hold the whole model, and train nothing.
    if not uncovered or not any(map(run.trusts, whole_peers)):
        return None
    return Dependence(frozenset(whole_peers), min(uncovered), total_tokens)


def reason_to_stand_by(
    run: RunConfig, whole_peers: Sequence[Status], *, covered: int, model_bytes: float, upload_s: float
) -> str:
    """Why the run would end later with a first stage whose later layers whole peers compute, or an empty string.

    `model_bytes` is the size of a contribution to all fragments, and `upload_s` the stage's time for its own ones.

    The stage adds a contribution to its own fragments, but the whole peers train less of their own text. Where a
    further contribution counts little (state/scaling.py), these fragments would advance more slowly than without the
    stage.

    Later stages have no work without a first one, so all stages decide by this rule until they cover the model
    together."""
    usual = max(status.tokens_per_s for status in whole_peers)
    if not usual:
        return ""
    speeds = [status.tokens_per_s or usual for status in whole_peers]  # a newcomer has not been timed yet
    # A whole peer serves between its own steps, so the stage takes at most about as many steps as the fastest one.
    slowdown = 1 + SERVING_COST * (1 - covered / run.fragments) * max(speeds) / sum(speeds)
    with_stage = [speed / slowdown for speed in (*speeds, max(speeds))]
    uploads_s = [model_bytes / status.upload_rate for status in whole_peers if status.upload_rate]
    round_s = upload_share(len(speeds)) * max(uploads_s, default=0.0)
    without_s = run_duration(run, speeds, round_s)
    if run_duration(run, with_stage, round_s) > without_s:
        return TOO_FEW_LAYERS
    if run_duration(run, with_stage, max(round_s, upload_s)) > without_s:
        return SLOW_UPLINK
    return ""


class _Choice(NamedTuple):
    trainers: int
    total_tokens: int
    """The length of the run for which that number is enough"""


class SurplusWatch:
    """One for each peer, on the network's event loop. `appliers` are those of the held fragments."""

    def __init__(self, context: RoundContext) -> None:
        self._context = context
        self._me = context.keypair.peer_id
        self._last_tokens: Counter[str] = Counter()
        self._upload_tokens: deque[float] = deque(maxlen=MEASURED_ROUNDS)
        """What the fastest peer trained while each member uploaded the fragments once"""
        self._choice: _Choice | Dependence | None = None
        self.reason = ""
        """Why this peer last stood by"""
        self._reached_tokens = 0
        """How far the trainers have got while this peer stood by"""
        self.is_returning = False

    @property
    def stands_by(self) -> bool:
        return self._choice is not None or self.is_returning

    def measure_round(self, appliers: Sequence[CommitApplier], commit: Commit) -> None:
        run = self._context.run
        # The last fragment has to share the line with all others from its first round on.
        if commit.proposal.fragment != run.fragments - 1 or len(appliers) < run.fragments:
            return
        if self.stands_by or not trainer_count.limits_trainers(run) or self._context.has_personal_texts():
            return
        before = self._last_tokens
        tokens = Counter(commit.contributions)
        self._last_tokens = tokens
        if len(before) < 2 or self._me not in before.keys() & tokens.keys():
            return
        self._upload_tokens.append(max(tokens.values()) / trainer_count.upload_share(len(before)))
        if len(self._upload_tokens) >= FEWEST_MEASURED_ROUNDS:
            self._choose(appliers, {peer_id: count + before[peer_id] for peer_id, count in tokens.items()})

    def duty(self, appliers: Sequence[CommitApplier], statuses: Mapping[str, Status], *, total_tokens: int) -> Duty:
        if self.stands_by:
            self._reached_tokens = max(self._reached_tokens, self.swarm_tokens(statuses))
        held = [applier.fragment for applier in appliers]
        dependence = dependence_of(self._context.run, held, statuses, total_tokens=total_tokens)
        if dependence is not None and dependence != self._choice and not self.is_returning:
            self._judge_stage(dependence, appliers, statuses)
        if self._choice is not None and self._is_needed(dependence, statuses, total_tokens):
            self._choice = None
            self.is_returning = True
            self._last_tokens = Counter()
            self._upload_tokens.clear()
            for applier in appliers:
                applier.voters.on_history_switched()
        if self._choice is not None:
            has_work = any(applier.ledger.pending_tokens for applier in appliers)
            return "following" if has_work or is_owner(self._context.run, self._me) else "surplus"
        if self.is_returning and not any(_is_behind(applier, statuses) for applier in appliers):
            self.is_returning = False
            self._warn_if_left_behind(appliers, statuses)
        return "following" if self.is_returning else "training"

    def swarm_tokens(self, statuses: Mapping[str, Status]) -> int:
        """The tokens of the furthest peer that holds the whole model."""
        whole = filter(self._is_whole, statuses.values())
        return max((min(tip.tokens for tip in status.held().values()) for status in whole), default=0)

    def _warn_if_left_behind(self, appliers: Sequence[CommitApplier], statuses: Mapping[str, Status]) -> None:
        tokens = min((applier.ledger.state.tokens for applier in appliers), default=0)
        if max(tokens, self.swarm_tokens(statuses)) < self._reached_tokens:
            self._context.emit(
                Warning(
                    f"the trainers left at {self._reached_tokens:,} tokens before this peer had their weights, so it"
                    f" continues from {tokens:,} tokens. To keep their work, start one of them again soon"
                )
            )
        self._reached_tokens = 0

    def _choose(self, appliers: Sequence[CommitApplier], tokens: Mapping[str, int]) -> None:
        run = appliers[-1].run
        if _round_bytes(appliers) < trainer_count.FEWEST_ROUND_BYTES:
            return
        upload_tokens = statistics.median_low(self._upload_tokens)
        candidates = tokens.keys() & {self._me, *self._peers_with(self._context.directory.alive(), "training")}
        order = sorted(candidates, key=lambda peer_id: (not is_owner(run, peer_id), -tokens[peer_id], peer_id))
        speeds = [tokens[peer_id] / max(tokens.values()) for peer_id in order]
        trainers = trainer_count.useful_trainers(run, speeds, upload_tokens)
        if self._me not in order[:trainers]:
            self._choice = _Choice(trainers, run.train.total_tokens)
            self.reason = TOO_MANY_TRAINERS

    def _judge_stage(
        self, dependence: Dependence, appliers: Sequence[CommitApplier], statuses: Mapping[str, Status]
    ) -> None:
        run = self._context.amendments.newest_changes([]).applied_to(self._context.run)
        own_bytes = _round_bytes(appliers)
        upload_rate = self._context.upload_meter.bytes_per_s
        is_line_known = upload_rate > 0 and own_bytes >= trainer_count.FEWEST_ROUND_BYTES
        reason = reason_to_stand_by(
            run,
            [statuses[peer_id] for peer_id in dependence.whole_peers],
            covered=dependence.covered,
            model_bytes=own_bytes * run.fragments / len(appliers),
            upload_s=own_bytes / upload_rate if is_line_known else 0.0,
        )
        if reason and not self._context.has_personal_texts():
            self._choice = dependence
            self.reason = f"this peer holds a part of the model, and {reason}"

    def _is_needed(self, dependence: Dependence | None, statuses: Mapping[str, Status], total_tokens: int) -> bool:
        """Free places go to the surplus peers in the order of their ids."""
        if self.swarm_tokens(statuses) >= total_tokens or self._context.amendments.newest_changes([]).is_stopped:
            return False
        choice = self._choice
        if not isinstance(choice, _Choice):
            return dependence != choice or self._context.has_personal_texts()
        earlier = [peer_id for peer_id in self._peers_with(statuses, "surplus") if peer_id < self._me]
        active = self._peers_with(statuses, "training", "following")
        has_changed = total_tokens > choice.total_tokens or self._context.has_personal_texts()
        return has_changed or len(active) + len(earlier) < choice.trainers

    def _peers_with(self, statuses: Mapping[str, Status], *duties: Duty) -> list[str]:
        staying = {peer_id: status for peer_id, status in statuses.items() if not status.leaving}
        return [peer_id for peer_id, status in staying.items() if status.duty in duties and self._is_whole(status)]

    def _is_whole(self, status: Status) -> bool:
        return len(status.held()) == self._context.run.fragments


def _round_bytes(appliers: Sequence[CommitApplier]) -> int:
    return sum(applier.layout.numel * applier.run.averaging.bits for applier in appliers) // 8


def _is_behind(applier: CommitApplier, statuses: Mapping[str, Status]) -> bool:
    """Whether this peer is behind by more than the one commit that may be on its way."""
    tips = [status.tip(applier.fragment) for status in statuses.values() if not status.is_dormant]
    return any(tip is not None and tip.version > applier.ledger.state.version + 1 for tip in tips)
