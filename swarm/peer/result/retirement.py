"""Turns a training peer into one that serves the result of its run."""

import functools
from collections.abc import Callable, Sequence

from swarm.averaging.averager import Averager
from swarm.averaging.context import RoundContext
from swarm.averaging.run_view import RunView
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.model.specs import FragmentSpec
from swarm.network.network import Network
from swarm.peer.reports.report import missing_fragments
from swarm.peer.result.handover import Handover, resumable_result
from swarm.peer.result.own_result import propose_result
from swarm.peer.result.result_exchange import ResultExchange
from swarm.peer.result.result_file import RunResult
from swarm.peer.result.result_server import ResultServer
from swarm.peer.result.stored_weights import StoredWeights
from swarm.store.garbage import spare_budget_bytes


class Retirement:
    """Creates the `Handover` of a peer, whose server then replaces the peer's averager.

    `fragments` is as in `StoredWeights`, and `spare_disk` as in `PeerConfig`."""

    def __init__(
        self,
        run: RunConfig,
        store: RunStore,
        network: Network,
        fragments: Sequence[FragmentSpec],
        spare_disk: int | None,
    ) -> None:
        self._run = run
        self._store = store
        self._network = network
        self._fragments = fragments
        self._spare_disk = spare_disk
        self._is_owner = run.access is not None and run.access.owner == network.peer_id
        self._exchange = ResultExchange(run, network)

    def listen(self) -> None:
        """Accept results from now on, so that one is known even if its peer leaves before this one has finished."""
        self._exchange.serve()

    def resume(self, context: RoundContext, follow: Callable[[ResultServer], None]) -> Handover | None:
        """Serve the stored result of a complete run, unless other peers know that its owner has continued it.
        `follow` installs a server, and asks the other peers for amendments."""
        result = resumable_result(self._run, self._store)
        if result is None:
            return None
        handover = self._serve(result, context)
        follow(handover.server)
        if handover.agreement().is_obsolete or not handover.server.held():
            self._exchange.own = None
            return None
        if not result.is_whole and len(states := self._final_states(handover.server)) == len(result.final):
            handover = self._serve(propose_result(self._run, self._store, states, amendment=result.amendment), context)
            follow(handover.server)
        return handover

    def retire(self, averager: Averager) -> Handover | None:
        """Stop averaging, and propose a result. Returns None at a peer without a seat, since a large swarm cannot send
        its model to everyone."""
        is_dormant = averager.standby.is_dormant()
        is_surplus = averager.standby.duty == "surplus"
        if is_dormant and not (self._is_owner or is_surplus):
            return None
        self._network.run(averager.stop())
        states = [] if is_dormant else self._final_states(averager)
        result = propose_result(self._run, self._store, states, amendment=averager.changes().number)
        # A script loads its weights even if the run is complete, and must not lose the owner's signature by that.
        stored = resumable_result(self._run, self._store)
        if stored is not None and (stored.amendment, stored.weights) == (result.amendment, result.weights):
            result = result.model_copy(update={"signature": stored.signature})
        handover = self._serve(result, averager.context)
        if is_surplus:
            handover.server.duty = "surplus"
        return handover

    @functools.cached_property
    def _weights(self) -> StoredWeights:
        return StoredWeights(self._run, self._store, self._fragments)

    def _final_states(self, view: RunView) -> list[GlobalState]:
        """The held states. The owner adds its spare copies of the fragments whose holders have left."""
        run = self._run
        states = view.states()
        changes = view.changes()
        if len(states) == run.fragments or not self._is_owner:
            return states
        missing = missing_fragments(run.fragments, view.held(), self._network.directory.alive())
        spares = [
            spare
            for spare in self._weights.spares()
            if spare.fragment in missing
            and (spare.tokens or not any(state.tokens for state in states))  # initial weights do not fit trained ones
            and spare.control.changes.rollback_number == changes.rollback_number
            and (changes.is_stopped or spare.tokens >= view.total_tokens())
        ]
        return sorted([*states, *spares], key=lambda state: state.fragment)

    def _serve(self, result: RunResult, context: RoundContext) -> Handover:
        folder = self._store.folder
        wants_all = self._is_owner or self._weights.model_bytes <= spare_budget_bytes(self._spare_disk, folder)
        handover = Handover(
            result, context, self._exchange, self._network, self._store, self._weights, wants_all=wants_all
        )
        handover.start()
        return handover
