"""How a peer ends a complete run: `next_action` decides, and `EndingDriver` performs one action after the other.

Trainers, collectors, training scripts and the fault simulator share both, and differ only in their `EndingEffects`.
"""

from abc import ABC, abstractmethod
from collections.abc import Set
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.peer.result.agreement import ResultAgreement

RETURN_S = 5.0
"""A complete peer that is started again stays at least this long, so that peers behind routers can dial it"""


class Action(Enum):
    SAVE = auto()
    """Write the last checkpoint"""
    DEPOSIT = auto()
    """Upload it to the mailbox"""
    PROPOSE = auto()
    """Stop averaging, and offer this peer's result"""
    FETCH_BASE = auto()
    EXCHANGE = auto()
    """Exchange statuses and results with the live peers"""
    FETCH = auto()
    """Download and adopt the first of `ResultAgreement.candidates` that is available"""
    SIGN = auto()
    WAIT = auto()
    """Pause before the next exchange"""
    SCORE = auto()
    DEPOSIT_RESULT = auto()
    """Upload again, now with the scorecard and the fragments of other stages"""
    SUMMARIZE = auto()
    SERVE = auto()
    """Begin to serve the result without a time limit"""
    RESCORE = auto()
    """Score and summarize again if the result has changed meanwhile"""
    CONCLUDE = auto()
    """Tell the user what has become of the result"""
    UNLOAD = auto()
    """Start a new process, which waits for the owner without a model in memory"""
    REJOIN = auto()
    """Start again, because the owner has changed the run"""
    EXIT = auto()


LAST_ACTIONS = frozenset({Action.UNLOAD, Action.REJOIN, Action.EXIT})
REPEATED_ACTIONS = frozenset({Action.EXCHANGE, Action.FETCH, Action.SIGN})


@dataclass(frozen=True)
class EndingView:
    agreement: ResultAgreement | None
    """The state of the agreement. It is None until this peer has proposed a result, which a peer without a seat never
    does"""
    has_returned: bool = False
    """It has started with a stored result that others may need"""
    is_patient: bool = False
    """It may wait for an absent owner"""
    stays: bool = False
    """It serves the result until it is told to stop"""
    can_unload: bool = False
    """It holds a model, without which a new process would serve the result"""
    is_deposited: bool = False
    is_interrupted: bool = False

    @property
    def waits_for_owner(self) -> bool:
        if self.agreement is None or self.is_deposited or self.is_interrupted:
            return False
        return self.is_patient and self.agreement.owner_lacks_result


def next_action(view: EndingView, done: Set[Action]) -> Action:
    """Choose what to do after the actions in `done`, which has `REPEATED_ACTIONS` only of the current exchange."""
    for action in (Action.SAVE, Action.DEPOSIT, Action.PROPOSE):
        if action not in done:
            return action
    agreement = view.agreement
    if agreement is None:
        return Action.EXIT if Action.SUMMARIZE in done else Action.SUMMARIZE
    if Action.SUMMARIZE not in done:
        return _agree(view, agreement, done)
    if Action.CONCLUDE not in done:
        return _serve(view, agreement, done)
    return Action.REJOIN if agreement.is_obsolete else Action.EXIT


def _agree(view: EndingView, agreement: ResultAgreement, done: Set[Action]) -> Action:
    if Action.FETCH_BASE not in done:
        return Action.FETCH_BASE
    if Action.SCORE not in done:
        lingers = view.has_returned and agreement.elapsed_s < RETURN_S
        return _exchange(view, agreement, done, stays=lingers) or Action.SCORE
    if Action.DEPOSIT_RESULT not in done and agreement.owner_lacks_result and not agreement.missing_fragments:
        return Action.DEPOSIT_RESULT
    if agreement.is_obsolete:
        return Action.REJOIN
    if view.waits_for_owner and view.can_unload and not view.stays:
        return Action.UNLOAD
    return Action.SUMMARIZE


def _serve(view: EndingView, agreement: ResultAgreement, done: Set[Action]) -> Action:
    stays = view.stays or view.waits_for_owner or bool(agreement.surplus_peers())
    if Action.SERVE not in done:
        return Action.SERVE if stays else Action.CONCLUDE
    if Action.RESCORE not in done:
        return _exchange(view, agreement, done, stays=stays) or Action.RESCORE
    return Action.CONCLUDE


def _exchange(view: EndingView, agreement: ResultAgreement, done: Set[Action], *, stays: bool) -> Action | None:
    """The next step of exchanging results, or None once there is no reason to go on."""
    if view.is_interrupted:
        return None
    if Action.EXCHANGE not in done:
        return Action.EXCHANGE
    if Action.FETCH not in done and agreement.candidates():
        return Action.FETCH
    if Action.SIGN not in done and agreement.may_sign():
        return Action.SIGN
    if not agreement.is_obsolete and (stays or agreement.awaited_peers()):
        return Action.WAIT
    return None


class EndingEffects(ABC):
    """What an ending needs of its surroundings."""

    @abstractmethod
    def view(self) -> EndingView: ...

    @abstractmethod
    def perform(self, action: Action, view: EndingView) -> None:
        """Perform an action that was chosen for `view`. One that does not apply to this kind of peer does nothing."""


class EndingDriver:
    def __init__(self, effects: EndingEffects) -> None:
        self._effects = effects
        self._done: set[Action] = set()

    def step(self) -> Action:
        """Perform the next action, and return it."""
        view = self._effects.view()
        action = next_action(view, self._done)
        self._effects.perform(action, view)
        if action not in REPEATED_ACTIONS:
            self._done -= REPEATED_ACTIONS
        self._done.add(action)
        return action

    def run(self) -> Action:
        """Perform all actions. Returns the last one, which the caller carries out."""
        while True:
            action = self.step()
            if action in LAST_ACTIONS:
                return action
