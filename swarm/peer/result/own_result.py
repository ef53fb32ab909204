"""Decides whether the result of a run is its newest model or its best one, for peers and for exports."""

from collections.abc import Sequence

from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.scores.member_scores import is_best_for_all, read_member_scores
from swarm.checkpoint.scores.validation_record import ValidationRecord, read_validations
from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.network.wire.records import Tip
from swarm.peer.result.result_file import RunResult, load_result
from swarm.store.checkpoints import listed_states
from swarm.store.models import Wanted, best_model

RECENT_SHARE = 0.85
"""Peers measure the model after each tenth of a run, so the last measurement before the end is at least this far"""


def result_of(run: RunConfig, store: RunStore, newest: Sequence[GlobalState], wanted: Wanted) -> RunResult:
    """The stored result if it is about these states, and otherwise the one that this peer would propose."""
    stored = load_result(store, run)
    if stored is not None and stored.weights[0] == [state.digest for state in newest]:
        return stored
    return propose_result(run, store, newest, amendment=0, wanted=wanted)


def propose_result(
    run: RunConfig, store: RunStore, states: Sequence[GlobalState], *, amendment: int, wanted: Wanted | None = None
) -> RunResult:
    """This peer's proposal for the result. `states`: the final ones that this peer holds. `wanted` says how the best
    checkpoint is read."""
    held = {state.fragment: Tip(version=state.version, digest=state.digest, tokens=state.tokens) for state in states}
    earlier = load_result(store, run, even_obsolete=True)
    if earlier is not None and held and held.items() <= dict(enumerate(earlier.final)).items():
        # after a late stop, a stage must not combine its finished part with older ones of the owner
        held = {index: tip for index, tip in enumerate(earlier.final) if tip is not None}
    rollback = min((state.control.changes.rollback_number for state in states), default=0)
    result = RunResult(amendment=amendment, rollback=rollback, final=[held.get(i) for i in range(run.fragments)])
    record = read_validations(store)
    if record is None or not states:
        return result
    # other peers get only the totals, since they need not have this text
    scores = {"final_score": record.newest.totals()} if record.newest.swarm_tokens == result.tokens else {}
    is_best = _is_best_the_result(store, record, states)
    best = [state.tip for state in best_model(store, wanted or Wanted(run.fragments)).states] if is_best else []
    if len(best) != run.fragments or min(tip.tokens for tip in best) != record.best.swarm_tokens:
        return result.model_copy(update=scores)
    return result.model_copy(update={**scores, "best": best, "best_score": record.best.totals()})


def _is_best_the_result(store: RunStore, record: ValidationRecord, newest: Sequence[GlobalState]) -> bool:
    """Whether the best checkpoint in a run's folder is clearly better than the `newest` states, and may replace them.
    An old measurement, as of a peer that was away, says nothing about them."""
    is_recent = record.newest.swarm_tokens >= RECENT_SHARE * min(state.tokens for state in newest)
    is_better = is_best_for_all(record, read_member_scores(store), newest[0].credit)
    return is_better and is_recent and not is_best_rolled_back(store, newest[0])


def is_best_rolled_back(store: RunStore, current: GlobalState) -> bool:
    """Whether the best checkpoint in a run's folder has training that a rollback before `current` has discarded."""
    return any(
        one.changes.rollback_number > best.schedule.rollback_number and one.changes.rollback_version < best.version
        for best in next((states for _, states in listed_states(store, store.best)), [])[:1]
        for one in current.control.amendments
    )
