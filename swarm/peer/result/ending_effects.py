"""Performs the actions of an ending (peer/result/ending.py) that all real peers have in common."""

from swarm.peer.participant_views import ResultHolder
from swarm.peer.result.ending import Action, EndingEffects, EndingView
from swarm.units import printable

EXCHANGE_INTERVAL_S = 0.2
IDLE_EXCHANGE_INTERVAL_S = 1.0


class PeerEffects(EndingEffects):
    """Subclasses add the last checkpoint, scores and messages. Not for the network's thread."""

    def __init__(self, peer: ResultHolder) -> None:
        self._peer = peer
        self._is_deposited = False
        self._is_serving = False

    def view(self) -> EndingView:
        handover = self._peer.handover
        return EndingView(handover.agreement() if handover else None, is_deposited=self._is_deposited)

    def perform(self, action: Action, view: EndingView) -> None:
        handover = self._peer.handover
        match action:
            case Action.DEPOSIT | Action.DEPOSIT_RESULT:
                peer = self._peer
                self._is_deposited = peer.entry.remote.deposit(peer.run, is_complete=peer.is_complete())
            case Action.PROPOSE:
                self._peer.retire()
            case Action.EXCHANGE if handover:
                handover.exchange()
            case Action.FETCH if handover:
                handover.fetch()
            case Action.SIGN if handover:
                handover.sign()
            case Action.SERVE:
                self._is_serving = True
                self._peer.keep_serving()
            case Action.WAIT if handover and view.agreement:
                is_idle = self._is_serving and not view.agreement.awaited_peers()
                handover.wait(IDLE_EXCHANGE_INTERVAL_S if is_idle else EXCHANGE_INTERVAL_S)

    def _name(self, peer_id: str | None) -> str:
        _, names = self._peer.contributors()
        status = self._peer.alive_statuses.get(peer_id or "")
        name = printable(status.name if status else names.get(peer_id or "", ""))
        access = self._peer.run.access
        if access is not None and peer_id == access.owner:
            return f"the owner ({name})" if name else "the owner"
        return name or "another peer"
