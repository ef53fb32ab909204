"""The books (I2): whatever happens, what a peer learned is in exactly one commit of its history, or still in its drift.

A state machine plays one peer and compares with books kept in float64 beside it; the two are compared through the
public side only: what the peer would offer now.
"""

import itertools
from dataclasses import dataclass, replace

import pytest
import torch
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from swarm.averaging.state.contribution import Contribution, OfferedContribution, SentContribution
from swarm.averaging.state.drift import Drift, GradientAccumulator
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.averaging.state.ledger import Ledger
from swarm.codec import quantise
from swarm.host.hardware.retention import MAX_OWN_CONTRIBUTIONS, MINIMAL_RETENTION
from swarm.model.fragments import FragmentSpec, TensorSpec

LAYOUT = fragment_layout(
    FragmentSpec(
        0,
        (0, 1),
        (
            TensorSpec("bias", (10,), needs_more_bits=True),
            TensorSpec("matrix", (20, 15), needs_more_bits=False),
            TensorSpec("norm", (7,), needs_more_bits=True),
        ),
    )
)
TOLERANCE = 2e-5
"""fp32 weights of about 1 that are moved a hundred times; what is learned in one step is 50 times as much"""


def draw(seed: int, scale: float = 1.0) -> torch.Tensor:
    """Values where tensors lie, zero in the padding."""
    values = torch.randn(LAYOUT.numel, generator=torch.Generator().manual_seed(seed)) * scale
    used = torch.zeros(LAYOUT.numel)
    for _, view in LAYOUT.views(used):
        view.fill_(1.0)
    return values * used


def parameters_of(weights: torch.Tensor) -> dict[str, torch.nn.Parameter]:
    return {name: torch.nn.Parameter(values.clone()) for name, values in LAYOUT.views(weights)}


def learn(parameters: dict[str, torch.nn.Parameter], change: torch.Tensor) -> None:
    with torch.no_grad():
        for name, values in LAYOUT.views(change):
            parameters[name].add_(values)


@dataclass
class Offer:
    key: str
    contribution: Contribution
    base: str
    said: torch.Tensor
    """what the encoded bytes say, float64 [numel]"""
    before: list[str]
    """the history at that moment: the proposals in it"""


class OnePeer(RuleBasedStateMachine):
    """`local` mode with four bits. History is a list of what each commit of it has absorbed of this peer's work."""

    @initialize()
    def begin(self) -> None:
        self.ids, self.seeds = itertools.count(), itertools.count(1)
        state = initial_state(0, draw(0), 1)
        self.parameters = parameters_of(state.weights)
        self.work = self.make_work()
        self.ledger = Ledger(state, self.work)
        self.learned = torch.zeros(LAYOUT.numel, dtype=torch.float64)
        self.trained = 0
        self.offers: dict[str, Offer] = {}
        self.history: list[Offer | None] = []
        self.newest: tuple[Offer | None, GlobalState] | None = None  # of the commit that can be taken back

    def make_work(self) -> Drift | GradientAccumulator:
        return Drift(LAYOUT, self.parameters)

    def next_state(self, base: GlobalState, *, versions: int = 1) -> GlobalState:
        return GlobalState(
            0, base.version + versions, base.tokens + 1000, base.weights + draw(next(self.seeds), 3e-3), base.buffers
        )

    def usable(self, base: GlobalState) -> list[str]:
        """Openings that a commit on `base` can name."""
        return [key for key, offer in self.offers.items() if offer.base == base.digest]

    def owing(self) -> bool:
        return isinstance(self.work, Drift) and bool(self.work._owed)

    @rule()
    def between_two_microbatches(self) -> None:
        self.ledger.write_pending_updates()
        assert not self.owing()

    @rule(tokens=st.integers(1, 500))
    def train_some(self, tokens: int) -> None:
        self.train(tokens)

    def train(self, tokens: int) -> None:
        change = draw(next(self.seeds), 1e-3)
        learn(self.parameters, change)
        self.learned -= change.double()  # as a pseudo-gradient
        self.ledger.trained(tokens)
        self.trained += tokens

    @rule(tokens=st.integers(0, 500))
    def contribute_some(self, tokens: int) -> None:
        self.contribute(tokens)

    def contribute(self, tokens: int) -> None:
        if tokens:
            self.train(tokens)
        key = f"opening-{next(self.ids)}"
        contribution = self.ledger.contribute(key, self.ledger.state.version + 1)
        data = quantise.quantize_values(contribution.values, 1, self.bits)
        said = quantise.dequantize_values(data, 3, 1, self.bits)
        self.ledger.mark_sent(key, lambda: said)
        sent = self.ledger._contributions[key]
        self.offers[key] = Offer(key, sent, self.ledger.state.digest, said.double(), self.keys())

    bits = 4

    @precondition(lambda self: self.usable(self.ledger.state))
    @rule(data=st.data())
    def withdraw(self, data: st.DataObject) -> None:
        key = data.draw(st.sampled_from(self.usable(self.ledger.state)))
        self.ledger.withdraw(key)
        del self.offers[key]

    @precondition(lambda self: self.usable(self.ledger.state))
    @rule(data=st.data())
    def commit_with_it(self, data: st.DataObject) -> None:
        self.commit(data.draw(st.sampled_from(self.usable(self.ledger.state))), included=True)

    @rule(count=st.integers(2, 4), tokens=st.integers(1, 500))
    def some_rounds(self, count: int, tokens: int) -> None:
        for _ in range(count):
            self.contribute(tokens)
            self.commit(next(reversed(self.offers)), included=True)

    @rule(data=st.data())
    def commit_without_it(self, data: st.DataObject) -> None:
        """A proposal that it was in, but too late, or one that it never heard of."""
        self.commit(data.draw(st.sampled_from([*self.usable(self.ledger.state), "unheard of"])), included=False)

    def commit(self, key: str, *, included: bool) -> None:
        before = self.ledger.state
        self.ledger.apply(self.next_state(before), key, included=included)
        absorbed = self.offers[key] if included else None
        self.history.append(absorbed)
        self.newest = absorbed, before

    @precondition(lambda self: self.newest is not None)
    @rule(data=st.data(), included=st.booleans())
    def a_better_commit_replaces_the_newest(self, data: st.DataObject, included: bool) -> None:
        assert self.newest is not None
        _, before = self.newest
        assert self.ledger.previous is before
        self.ledger.undo_commit()
        assert self.ledger.previous is None and self.ledger.state is before
        self.history.pop()
        self.newest = None
        self.the_books_balance()
        keys = self.usable(before) if included else []
        self.commit(data.draw(st.sampled_from(keys)) if keys else "other", included=bool(keys))

    @rule(data=st.data(), with_it=st.booleans())
    def adopt(self, data: st.DataObject, with_it: bool) -> None:
        """A download, some versions ahead on the same history; what it absorbed may be known."""
        keys = self.usable(self.ledger.state) if with_it else []
        absorbed = [data.draw(st.sampled_from(keys))] if keys else []
        self.ledger.adopt(self.next_state(self.ledger.state, versions=3), absorbed=absorbed)
        self.history += [self.offers[key] for key in absorbed]
        self.jumped()

    def left_behind(self) -> list[str]:
        """Openings that were passed over, and may be in a history that has parted from this one when they were made."""
        keys = self.keys()
        passed_over = [self.offers[sent.proposal_id] for sent in self.ledger._passed_over]
        return [offer.key for offer in passed_over if keys[: len(offer.before)] == offer.before]

    def keys(self) -> list[str]:
        return [offer.key if offer is not None else "" for offer in self.history]

    @precondition(lambda self: self.left_behind())
    @rule(data=st.data())
    def come_back_to_a_history_that_was_left(self, data: st.DataObject) -> None:
        """It has a contribution that this one passed over, and nothing of what came here since."""
        offer = self.offers[data.draw(st.sampled_from(self.left_behind()))]
        gone = [other for other in self.history[len(offer.before) :] if other is not None]
        self.ledger.adopt(
            self.next_state(self.ledger.state, versions=5), absorbed=[offer.key], lost=[other.key for other in gone]
        )
        self.history[len(offer.before) :] = [offer]
        self.jumped()

    @precondition(lambda self: self.newest is not None)
    @rule(data=st.data(), with_it=st.booleans())
    def adopt_a_history_without_the_newest(self, data: st.DataObject, with_it: bool) -> None:
        """The tip with more tokens wins; the loser's progress re-enters as an ordinary contribution."""
        assert self.newest is not None
        _, before = self.newest
        keys = self.usable(before) if with_it else []
        absorbed = [data.draw(st.sampled_from(keys))] if keys else []
        newest = self.history.pop()
        lost = [newest.key] if newest else []
        self.ledger.adopt(self.next_state(self.ledger.state, versions=2), absorbed=absorbed, lost=lost)
        self.history += [self.offers[key] for key in absorbed]
        self.jumped()

    @precondition(lambda self: len(self.history) > 0)
    @rule(data=st.data())
    def adopt_a_history_that_parted_long_ago(self, data: st.DataObject) -> None:
        """What older commits had absorbed comes back as what others had heard of it: only the bytes are kept."""
        parted_at = data.draw(st.integers(0, len(self.history) - 1))
        gone = [offer for offer in self.history[parted_at:] if offer is not None]
        self.ledger.adopt(
            self.next_state(self.ledger.state, versions=5), absorbed=[], lost=[offer.key for offer in gone]
        )
        del self.history[parted_at:]
        self.jumped()

    @precondition(lambda self: self.newest is not None and self.newest[0] is not None)
    @rule()
    def adopt_what_names_a_commit_that_was_applied_meanwhile(self) -> None:
        """Between asking what a donor's history absorbed and jumping to it, the same commit may have arrived here."""
        assert self.newest is not None and self.newest[0] is not None
        key = self.newest[0].key
        self.ledger.adopt(self.next_state(self.ledger.state, versions=2), absorbed=[key], lost=["unheard of"])
        self.jumped()

    def jumped(self) -> None:
        self.newest = None
        assert self.ledger.previous is None and not self.ledger._contributions

    @invariant()
    def the_books_balance(self) -> None:
        absorbed = [offer for offer in self.history if offer is not None]
        pending = self.trained - sum(offer.contribution.tokens for offer in absorbed)
        assert self.ledger.pending_tokens == pending >= 0
        recent = [offer.key for offer in absorbed]
        assert sorted(self.ledger.recent()) == sorted(recent[-MAX_OWN_CONTRIBUTIONS:])
        if len(self.offers) < MAX_OWN_CONTRIBUTIONS:
            assert set(self.offers) - set(recent) <= self.ledger.outstanding().keys(), "it may be in another history"
        probe = self.ledger.contribute("probe", 0)
        self.ledger.withdraw("probe")
        assert probe.tokens == pending
        self.values_balance(probe, absorbed)

    def values_balance(self, probe: OfferedContribution, absorbed: list[Offer]) -> None:
        drift = self.learned - sum(offer.contribution.absorbed_values().double() for offer in absorbed)
        assert torch.allclose(probe.values.double(), drift, atol=TOLERANCE), "the drift is what no commit has absorbed"
        if not self.owing():
            working = LAYOUT.flatten(self.parameters).double()
            assert torch.allclose(working, self.ledger.state.weights.double() - drift, atol=TOLERANCE)
        heard = sum(offer.said for offer in absorbed)
        assert torch.allclose(probe.values.double(), self.learned - heard, atol=TOLERANCE), (
            "what was learnt is what others have heard plus what is still to be said"
        )


class OneSyncPeer(OnePeer):
    """`sync` mode: gradients times tokens, in fp32; working weights are always the global ones."""

    bits = 32

    def make_work(self) -> Drift | GradientAccumulator:
        return GradientAccumulator(LAYOUT, self.parameters)

    def train(self, tokens: int) -> None:
        gradient = draw(next(self.seeds), 1e-2)
        self.learned += gradient.double() * tokens
        self.ledger.trained(tokens, dict(LAYOUT.views(gradient)))
        self.trained += tokens

    def values_balance(self, probe: OfferedContribution, absorbed: list[Offer]) -> None:
        left = self.learned - sum(o.contribution.absorbed_values().double() * o.contribution.tokens for o in absorbed)
        assert torch.allclose(probe.values.double() * probe.tokens, left, atol=1e-3, rtol=1e-4)
        assert torch.equal(LAYOUT.flatten(self.parameters), self.ledger.state.weights)


machine = settings(max_examples=30, stateful_step_count=30, derandomize=True, deadline=None)
TestOnePeer = OnePeer.TestCase
TestOnePeer.settings = machine
TestOneSyncPeer = OneSyncPeer.TestCase
TestOneSyncPeer.settings = settings(machine, max_examples=15)


@pytest.mark.nightly
class TestOnePeerForLong(TestOnePeer):
    settings = settings(machine, max_examples=100)


@pytest.mark.nightly
class TestOneSyncPeerForLong(TestOneSyncPeer):
    settings = settings(machine, max_examples=50)


def test_a_gradient_stays_pending_when_one_contribution_replaces_another_with_as_many_tokens():
    peer = OneSyncPeer()
    peer.begin()
    peer.contribute(1)
    peer.contribute(0)
    peer.commit("opening-0", included=True)
    peer.adopt_what_names_a_commit_that_was_applied_meanwhile()
    peer.train(1)
    peer.ledger.adopt(peer.next_state(peer.ledger.state, versions=5), absorbed=["opening-1"], lost=["opening-0"])
    peer.history = [peer.offers["opening-1"]]
    peer.the_books_balance()


@pytest.fixture
def peer(layout: FragmentLayout) -> tuple[Ledger, dict[str, torch.nn.Parameter]]:
    state = initial_state(0, draw(0), 1)
    parameters = parameters_of(state.weights)
    return Ledger(state, Drift(layout, parameters)), parameters


def test_weights_after_a_commit_keep_what_was_learned_meanwhile(
    peer: tuple[Ledger, dict[str, torch.nn.Parameter]],
) -> None:
    """w += (G' - G) + (d if included else 0)."""
    for included in (True, False):
        ledger, parameters = peer
        old = ledger.state
        base = LAYOUT.flatten(parameters)
        learn(parameters, draw(1, 0.1))
        ledger.trained(10)
        contribution = ledger.contribute("a", old.version + 1)
        learn(parameters, draw(2, 0.1))
        ledger.trained(5)
        before = LAYOUT.flatten(parameters)
        new = replace(old, version=old.version + 1, weights=old.weights + draw(3))
        ledger.apply(new, "a", included=included)
        ledger.write_pending_updates()
        expected = before + (new.weights - old.weights) + (contribution.values if included else 0)
        assert torch.allclose(LAYOUT.flatten(parameters), expected, atol=1e-6)
        if included:
            left = base - old.weights + draw(2, 0.1)
            assert torch.allclose(LAYOUT.flatten(parameters), new.weights + left, atol=1e-6)


def test_ledger_changes_at_once_and_weights_at_the_next_boundary(
    peer: tuple[Ledger, dict[str, torch.nn.Parameter]],
) -> None:
    """A microbatch may take longer than several rounds."""
    ledger, parameters = peer
    learn(parameters, draw(1, 0.1))
    ledger.trained(10)
    ledger.contribute("a", 1)
    learned = LAYOUT.flatten(parameters)
    for version, proposal in enumerate(("a", "of others", "of others, too"), 1):
        new = replace(ledger.state, version=version, weights=ledger.state.weights + draw(version + 5))
        ledger.apply(new, proposal, included=proposal == "a")
    assert ledger.state.version == 3 and ledger.pending_tokens == 0
    assert torch.equal(LAYOUT.flatten(parameters), learned), "a microbatch is under way"
    learn(parameters, draw(2, 0.1))  # it ends
    ledger.trained(5)
    contribution = ledger.contribute("b", 4)
    assert contribution.tokens == 5 and contribution.base == ledger.state.digest
    assert torch.allclose(contribution.values, -draw(2, 0.1), atol=1e-6), "what no commit has absorbed"
    ledger.write_pending_updates()
    assert torch.allclose(LAYOUT.flatten(parameters), ledger.state.weights + draw(2, 0.1), atol=1e-6)


def test_contributing_changes_nothing(peer: tuple[Ledger, dict[str, torch.nn.Parameter]]) -> None:
    ledger, parameters = peer
    learn(parameters, draw(1))
    ledger.trained(7)
    before, state = LAYOUT.flatten(parameters), ledger.state
    contribution = ledger.contribute("a", 1)
    assert ledger.outstanding() == {"a": 1}
    assert torch.equal(LAYOUT.flatten(parameters), before) and ledger.state is state and ledger.pending_tokens == 7
    learn(parameters, draw(2))
    assert torch.allclose(contribution.values, -draw(1), atol=1e-6), "a copy, not a view"


def test_failed_proposals_keep_only_the_sent_bytes(
    peer: tuple[Ledger, dict[str, torch.nn.Parameter]],
) -> None:
    ledger, parameters = peer
    before = LAYOUT.flatten(parameters)
    learn(parameters, draw(1))
    ledger.trained(10)
    first = ledger.contribute("first", 1)
    unsent = ledger.contribute("unsent", 1)
    said = first.values * 0.9
    ledger.mark_sent("first", lambda: said)
    assert isinstance(ledger._contributions["first"], SentContribution)
    assert ledger._contributions["unsent"] is unsent
    ledger.apply(replace(ledger.state, version=1), "first", included=True)  # it was committed after all
    ledger.write_pending_updates()
    assert ledger.pending_tokens == 0
    left = before - LAYOUT.flatten(parameters)
    assert torch.allclose(left, -0.1 * draw(1), atol=1e-6), "what was not sent is still drift"
    ledger.undo_commit()
    ledger.write_pending_updates()
    assert ledger.pending_tokens == 10 and torch.allclose(LAYOUT.flatten(parameters), before + draw(1), atol=1e-6)


def test_a_commit_with_a_proposal_this_process_never_saw(peer: tuple[Ledger, dict[str, torch.nn.Parameter]]) -> None:
    """After a restart: the commit names this peer, whose drift went with the old process. Nothing is absorbed."""
    ledger, parameters = peer
    learn(parameters, draw(1))
    ledger.trained(7)
    ledger.apply(replace(ledger.state, version=1, weights=ledger.state.weights + draw(2)), "before", included=True)
    ledger.write_pending_updates()
    assert ledger.pending_tokens == 7
    assert torch.allclose(LAYOUT.flatten(parameters), draw(0) + draw(1) + draw(2), atol=1e-5)


def test_settled_proposals_are_let_go(peer: tuple[Ledger, dict[str, torch.nn.Parameter]]) -> None:
    """Each holds three copies of the fragment: they must not pile up."""
    ledger, _ = peer
    for version in range(1, 6):
        ledger.trained(1)
        for attempt in range(3):
            ledger.contribute(f"{version}/{attempt}", version)
        ledger.apply(replace(ledger.state, version=version, tokens=version), f"{version}/1", included=True)
        assert set(ledger.outstanding()) == {f"{version}/{attempt}" for attempt in range(3)}, "a better one may come"
    assert ledger.pending_tokens == 0


def test_only_one_commit_can_be_taken_back(peer: tuple[Ledger, dict[str, torch.nn.Parameter]]) -> None:
    ledger, _ = peer
    with pytest.raises(AssertionError):
        ledger.undo_commit()
    ledger.apply(replace(ledger.state, version=1), "a", included=False)
    ledger.undo_commit()
    with pytest.raises(AssertionError):
        ledger.undo_commit()


def test_with_little_memory_nothing_of_the_last_version_is_kept(layout: FragmentLayout) -> None:
    state = initial_state(0, draw(0), 1)
    parameters = {name: torch.nn.Parameter(v.clone()) for name, v in layout.views(state.weights)}
    ledger = Ledger(state, Drift(layout, parameters), MINIMAL_RETENTION)
    with torch.no_grad():
        for parameter in parameters.values():
            parameter.add_(0.01)
    ledger.trained(4)
    contribution = ledger.contribute("a", 1)
    used = (draw(0) != 0).float()
    said = contribution.values + 0.001 * used
    ledger.mark_sent("a", lambda: said)
    ledger.apply(replace(state, version=1, weights=draw(0) + 0.005 * used), "a", included=True)
    assert ledger.previous is None and not ledger._contributions
    assert ledger.pending_tokens == 0 and ledger.recent() == {"a": 1}
    drift = ledger.contribute("probe", 2)
    assert (drift.values + 0.001 * used).abs().max() < 1e-5
    ledger.withdraw("probe")
    # the swarm goes on from a history without it: what was sent is back in the drift, and so is what was not said
    ledger.adopt(replace(state, version=2, weights=draw(5)), absorbed=[], lost=["a"])
    again = ledger.contribute("b", 3)
    assert ledger.pending_tokens == 4
    assert (again.values + 0.01 * used).abs().max() < 2e-5
