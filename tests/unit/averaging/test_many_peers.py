"""Rounds of several peers without a network: ledgers, codec, reduction and outer step together keep I1 and I2."""

import random
from collections.abc import Callable

import pytest
import torch

from swarm.averaging.methods import method_of
from swarm.averaging.methods.base import RoundResult
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.state import policy
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.events import Bus
from tests.unit.averaging.reduce.support import reduce_part


class Peer:
    def __init__(self, name: str, layout: FragmentLayout, start: torch.Tensor) -> None:
        self.name, self.layout = name, layout
        self.parameters = {key: torch.nn.Parameter(values.clone()) for key, values in layout.views(start)}
        self.ledger = Ledger(initial_state(0, start.clone(), 1), Drift(layout, self.parameters))
        self.random = torch.Generator().manual_seed(hash_of(name))
        self.trained = 0
        self.learned = torch.zeros(layout.numel, dtype=torch.float64)
        self.feedback: dict[tuple[int, int], torch.Tensor] = {}

    def train(self, tokens: int) -> None:
        used = self.layout.flatten({key: torch.ones_like(p) for key, p in self.parameters.items()})
        change = torch.randn(self.layout.numel, generator=self.random) * 1e-3 * used
        with torch.no_grad():
            for key, values in self.layout.views(change):
                self.parameters[key].add_(values)
        self.learned += change.double()
        self.ledger.trained(tokens)
        self.trained += tokens

    @property
    def weights(self) -> torch.Tensor:
        return self.layout.flatten(self.parameters)


def hash_of(name: str) -> int:
    return sum(ord(letter) * 31**i for i, letter in enumerate(name))


def round_of(run: RunConfig, peers: list[Peer], contributors: list[Peer], proposal: str) -> int:
    """One round: everybody applies it, `contributors` are in it. Returns its tokens."""
    bits, layout = run.averaging.bits, peers[0].layout
    state = peers[0].ledger.state
    offered = {p.name: p.ledger.contribute(proposal, state.version + 1) for p in contributors}
    said: dict[str, list[torch.Tensor]] = {p.name: [] for p in contributors}
    bodies, spans = [], []
    for start, end, reducer in policy.split_into_parts(layout.num_blocks, [p.name for p in peers]):
        fine = layout.fine_in(start, end)
        received = {}
        for name, contribution in offered.items():
            data = compress.compress_values(contribution.values[start * BLOCK_VALUES : end * BLOCK_VALUES], fine, bits)
            received[name] = compress.decompress_values(data, end - start, fine, bits)
            said[name].append(received[name])
        keeper = next(p for p in peers if p.name == reducer)
        old = keeper.feedback.get((start, end), torch.zeros((end - start) * BLOCK_VALUES))
        counts = {name: c.tokens for name, c in offered.items()}
        verdict = Trust(run, fragment=0, bus=Bus(print)).judge(received, counts, {})
        data, new, _ = reduce_part(received, counts, old, num_fine=fine, bits=bits, weighting=verdict)
        keeper.feedback = {(start, end): new}
        bodies.append(data)
        spans.append((start, end, fine))
    for peer in contributors:
        sent = torch.cat(said[peer.name])
        peer.ledger.mark_sent(proposal, sent.clone)
    tokens = sum(contribution.tokens for contribution in offered.values())
    for peer in peers:  # everyone on their own, from the same bytes
        average = torch.cat(
            [
                compress.decompress_values(data, end - start, fine, bits)
                for data, (start, end, fine) in zip(bodies, spans, strict=True)
            ]
        )
        before = peer.ledger.state
        result = RoundResult(average, [tokens], before.tokens + tokens)
        weights, buffers = method_of(run).outer_step(before, result, layout)
        new_state = GlobalState(0, before.version + 1, result.tokens_after, weights, buffers)
        peer.ledger.apply(new_state, proposal, included=peer in contributors)
        peer.ledger.write_pending_updates()
    return tokens


@pytest.fixture
def swarm_of(layout: FragmentLayout) -> Callable[[int], list[Peer]]:
    def make(count: int) -> list[Peer]:
        start = layout.flatten(
            {slot.name: torch.randn(slot.shape, generator=torch.Generator().manual_seed(1)) for slot in layout.slots}
        )
        return [Peer(f"peer-{i}", layout, start) for i in range(count)]

    return make


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("count", "bits"), [(1, 8), (2, 32), (5, 4)])
def test_digests_are_equal_and_no_token_is_lost_or_counted_twice(
    make_run: Callable[..., RunConfig], swarm_of: Callable[[int], list[Peer]], bits: int, count: int
) -> None:
    run = make_run({"total_tokens": 10**9}, bits=bits)
    peers, rng, committed = swarm_of(count), random.Random(count * bits), 0
    for version in range(1, 31):
        for peer in peers:
            for _ in range(rng.randint(0, 3)):
                peer.train(rng.randint(1, 100))
        ready = [peer for peer in peers if peer.ledger.pending_tokens > 0]
        contributors = rng.sample(ready, rng.randint(1, len(ready))) if ready else []
        if not contributors:
            peers[0].train(10)
            contributors = [peers[0]]
        committed += round_of(run, peers, contributors, f"opening-{version}")
        digests = {peer.ledger.state.digest for peer in peers}
        assert len(digests) == 1, f"I1 at version {version}"
        assert peers[0].ledger.state.tokens == committed
        assert committed + sum(p.ledger.pending_tokens for p in peers) == sum(p.trained for p in peers), "I2"
    assert peers[0].ledger.state.version == 30


def test_fp32_and_a_plain_average_is_the_weighted_mean_of_the_working_weights(
    make_run: Callable[..., RunConfig], swarm_of: Callable[[int], list[Peer]]
) -> None:
    run = make_run({"total_tokens": 10**9}, bits=32, outer_learning_rate=1.0, outer_momentum=0.0, robust=False)
    peers = swarm_of(3)
    tokens = {"peer-0": 100, "peer-1": 150, "peer-2": 50}  # none is over the cap of twice the median
    for version in range(1, 21):
        for peer in peers:
            peer.train(tokens[peer.name])
        mean = sum(peer.weights.double() * tokens[peer.name] for peer in peers) / 300
        round_of(run, peers, peers, f"opening-{version}")
        assert torch.allclose(peers[0].ledger.state.weights.double(), mean, atol=1e-6)
        for peer in peers:
            assert torch.allclose(peer.weights, peer.ledger.state.weights, atol=1e-6), "all drift was absorbed"
            assert peer.ledger.pending_tokens == 0


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
def test_quantization_in_both_directions_loses_no_update(
    make_run: Callable[..., RunConfig], swarm_of: Callable[[int], list[Peer]], bits: int
) -> None:
    """A plain average of equal peers: start + mean of all learning = global weights + what feedbacks still hold."""
    run = make_run({"total_tokens": 10**9}, bits=bits, outer_learning_rate=1.0, outer_momentum=0.0, robust=False)
    peers = swarm_of(4)
    start = peers[0].ledger.state.weights.double()
    for version in range(1, 41):
        for peer in peers:
            peer.train(64)
        round_of(run, peers, peers, f"opening-{version}")
    reached = peers[0].ledger.state.weights.double()
    wanted = start + sum(peer.learned for peer in peers) / 4
    owed = torch.zeros(peers[0].layout.numel, dtype=torch.float64)
    for peer in peers:
        owed += peer.ledger.contribute("probe", 99).values.double() / 4
        for (first, end), values in peer.feedback.items():
            owed[first * BLOCK_VALUES : end * BLOCK_VALUES] += values.double()
    assert torch.allclose(reached - owed, wanted, atol=1e-5)
    assert float((reached - wanted).abs().max()) < 2e-3, "within about one quantum of one round"


def test_a_peer_that_is_always_too_late_loses_nothing(
    make_run: Callable[..., RunConfig], swarm_of: Callable[[int], list[Peer]]
) -> None:
    """Ten rounds go by without it; then its drift goes into one, whole."""
    run = make_run({"total_tokens": 10**9}, bits=32, outer_learning_rate=1.0, outer_momentum=0.0)
    quick, late = swarm_of(2)
    for version in range(1, 11):
        quick.train(20)
        late.train(7)
        round_of(run, [quick, late], [quick], f"opening-{version}")
    assert late.ledger.pending_tokens == 70
    drift = late.weights.double() - late.ledger.state.weights.double()
    assert torch.allclose(drift, late.learned, atol=1e-5)
    round_of(run, [quick, late], [late], "opening-11")
    assert late.ledger.pending_tokens == 0
    everything = quick.learned + late.learned
    start = quick.ledger.state.weights.double() - everything
    assert torch.allclose(start, swarm_start(quick.layout), atol=1e-5)


def swarm_start(layout: FragmentLayout) -> torch.Tensor:
    return layout.flatten(
        {slot.name: torch.randn(slot.shape, generator=torch.Generator().manual_seed(1)) for slot in layout.slots}
    ).double()
