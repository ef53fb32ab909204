"""Tells the owner of a run, and the peer concerned, whose work looks faulty: its updates do not agree with the others'
(state/agreement.py), or do not support the tokens that it counts (reduce/trust.py)."""

import statistics
from collections.abc import Collection, Mapping, Sequence

from swarm.averaging.state.agreement import flagged_in_most
from swarm.events import Bus, Warning
from swarm.network.access.peer_names import PeerNames

OVERCOUNTED_ROUNDS = 4
"""The rounds must be consecutive. A single one can follow from a learning rate that changes quickly"""
DISAGREES = "agreement"
OVERCOUNTS = "token count"


class WorkReport:
    """One for each peer, on the network's event loop. Any thread may read `is_flagged`."""

    def __init__(self, me: str, names: PeerNames, bus: Bus) -> None:
        self._me = me
        self._names = names
        self._bus = bus
        self._flagged: dict[int, Collection[str]] = {}
        self._overcounted: dict[int, dict[str, int]] = {}
        """The number of consecutive rounds, by fragment and peer id"""
        self._reported: dict[str, set[str]] = {DISAGREES: set(), OVERCOUNTS: set()}

    @property
    def is_flagged(self) -> bool:
        """Whether this peer's own updates do not agree with the others'."""
        return self._me in self._reported[DISAGREES]

    def report_contributors(
        self,
        fragment: int,
        flagged: Collection[str],
        claimed: Mapping[str, int],
        supported: Mapping[str, int],
        recent: Collection[str] = (),
    ) -> None:
        """Warn of contributors that disagree with the others or overstate their tokens. `claimed`, `supported`: the
        tokens of the commit's contributors. A peer that has missed it is remembered only while it is among the `recent`
        ones, so that the warning about a removed peer ends."""
        before = self._overcounted.get(fragment, {})
        absent = {peer_id: rounds for peer_id, rounds in before.items() if peer_id in recent and peer_id not in claimed}
        usual = statistics.median(supported.values() or [0])
        # The optimizer of a slow peer takes many rounds to reach full steps, and its count hardly matters.
        cut = {p: before.get(p, 0) + 1 for p, count in claimed.items() if count > max(usual, supported[p])}
        self._overcounted[fragment] = absent | cut
        self._flagged[fragment] = flagged
        lasting = [
            [peer_id for peer_id, rounds in table.items() if rounds >= OVERCOUNTED_ROUNDS]
            for table in self._overcounted.values()
        ]
        self._report(DISAGREES, list(self._flagged.values()))
        self._report(OVERCOUNTS, lasting)

    def _report(self, fault: str, by_fragment: Sequence[Collection[str]]) -> None:
        """A fault is over once it shows in no fragment."""
        reported = self._reported[fault]
        for peer_id in flagged_in_most(by_fragment):
            if self._me in (self._names.owner, peer_id) and peer_id not in reported:
                reported.add(peer_id)
                self._bus.emit(Warning(self._text(fault, peer_id), topic=f"{fault} of {peer_id}"))
        for peer_id in sorted(reported.difference(*by_fragment)):
            reported.remove(peer_id)
            text = f"the warning about the {fault} of {self._name(peer_id)} no longer applies"
            self._bus.emit(Warning(text, topic=f"{fault} of {peer_id}", is_over=True))

    def _name(self, peer_id: str) -> str:
        return "this peer" if peer_id == self._me else self._names.of(peer_id)

    def _text(self, fault: str, peer_id: str) -> str:
        name = self._name(peer_id)
        if fault == OVERCOUNTS:
            return (
                f"{name} counts far more tokens than the size of its updates supports, so only the supported ones"
                f" count. Restarting or updating swarm there may help{self._names.remedy(peer_id)}"
            )
        return (
            f"for several rounds the updates of {name} have not agreed with the others', so its tokens are listed as"
            " unconfirmed. This can happen to anybody: the usual causes are a hot or failing GPU and a damaged text."
            f" The peer repeats its self-check{self._names.remedy(peer_id)}"
        )
