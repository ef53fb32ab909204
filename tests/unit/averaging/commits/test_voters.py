"""Whose word moves a peer to another version: that of peers that have trained, and are not outvoted by others alive."""

import itertools
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from swarm.averaging.commits.amendments import KnownAmendments
from swarm.averaging.commits.fork_choice import choose
from swarm.averaging.commits.history import CommitHistory, Reconciliation
from swarm.averaging.commits.long_forks import Sides, yields
from swarm.averaging.commits.voters import ABSTAIN_S, ASLEEP_S, REFUSAL_S, CandidateCommit, Voters
from swarm.averaging.decisions.standing import vote_weights
from swarm.averaging.state.contributor_history import HistoryEntry
from swarm.averaging.state.global_state import GlobalState, Manifest
from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.network.wire.records import Status, Tip

ME, ANN, BOB, STRANGER = "me", "ann", "bob", "stranger"
HERE, THERE = "a" * 64, "b" * 64


def state(**tokens: int) -> GlobalState:
    """Version 5, to which these have contributed lately."""
    history = tuple(HistoryEntry(peer_id, 5, count, count) for peer_id, count in sorted(tokens.items()))
    made = GlobalState(0, 5, 1000, torch.zeros(1), (), history)
    made.__dict__["digest"] = HERE
    return made


def status(digest: str = HERE, *, tokens: int = 1000, abstains: Any = ()) -> Status:
    tip = Tip(version=5, digest=digest, tokens=tokens)
    return Status(
        run_id="run-0123456789ab",
        name="x",
        role="trainer",
        tips=[tip],
        abstains=list(abstains),
    )


RUN = RunConfig(name="test", model=ModelConfig(config={"model_type": "gptj"}), data=DataConfig(stdlib=True))


def prefers_history(here: Voters, own: CommitHistory, mine: GlobalState, tip: Tip, found: Reconciliation) -> bool:
    return choose(here.view_of(own, mine, Manifest(tip.version, tip.tokens, tip.digest), found)).switches


def voters(alive: dict[str, Status], *, trusted: Any = (), is_new_run: bool = True, caught: Any = ()) -> Voters:
    context: Any = SimpleNamespace(
        keypair=SimpleNamespace(peer_id=ME),
        directory=SimpleNamespace(alive=lambda: alive),
        trusted=trusted,
        run=RUN,
        colleagues=(),
        is_returning=False,
        reputation=SimpleNamespace(is_caught=caught.__contains__),
        amendments=KnownAmendments(RUN),
    )
    made = Voters(context, 0, is_new_run=is_new_run)
    made.is_newcomer = False
    made.poll(0.0)
    return made


def test_vote_weight_is_capped_at_the_median(make_run) -> None:
    run = make_run(tokens_per_round=400)
    assert vote_weights(run, {ANN: 100, BOB: 300, STRANGER: 10**9}) == {ANN: 100.0, BOB: 300.0, STRANGER: 300.0}
    assert vote_weights(run, {ANN: 100, STRANGER: 10**9}) == {ANN: 100.0, STRANGER: 100.0}
    assert vote_weights(run, {}) == {}


@pytest.mark.parametrize(
    ("signers", "accepted"),
    [
        ([ME, ANN, BOB], True),
        ([ANN, BOB], True),
        ([ME, BOB], True),
        ([ANN], False),
        ([ME], False),
        ([STRANGER], False),
        ([STRANGER, "another", "third", "fourth"], False),
    ],
)
def test_more_than_half_of_those_who_have_trained_must_have_signed(signers: list[str], accepted: bool) -> None:
    here = voters({ANN: status(), BOB: status(), STRANGER: status()})
    assert here.accept(state(me=100, ann=100, bob=100), signers) is accepted


def test_absent_voters_do_not_count_and_woken_peers_abstain() -> None:
    contributors = state(me=100, ann=100, bob=100)
    assert voters({}).accept(contributors, [ME]), "the only survivor goes on"
    assert not voters({ANN: status()}).accept(contributors, [ANN]), "one of two"
    here = voters({ANN: status()})
    here.poll(ASLEEP_S + 0.1)
    assert here.abstains() and here.accept(contributors, [ANN]), "it went on while this peer slept"
    assert not here.accept(contributors, [STRANGER]), "but a stranger did not"
    now = ASLEEP_S
    while now < ABSTAIN_S + 2 * ASLEEP_S:
        now += 1.0
        here.poll(now)
    assert not here.abstains() and not here.accept(contributors, [ANN])


def test_a_peer_that_was_caught_cannot_block_the_others() -> None:
    here = voters({ANN: status()}, caught=[ANN])
    assert here.accept(state(me=100, ann=100), [ME]) and not here.accept(state(me=100, ann=100), [ANN])


def test_two_that_wake_up_together_do_not_outvote_the_one_that_has_trained() -> None:
    awake = voters({ANN: status(THERE), BOB: status(abstains=[0])}, is_new_run=False)
    assert awake.abstains() and awake.accept(state(me=100, ann=100, bob=100), [ANN])


def test_initial_peers_vote_before_anybody_has_trained() -> None:
    crowd = {f"key {number}": status() for number in range(200)}
    start = GlobalState(0, 0, 0, torch.zeros(1), ())
    joined = voters({ANN: status(), **crowd}, trusted=[ANN])
    assert joined.accept(start, [ANN, ME]) and not joined.accept(start, list(crowd))
    founder = voters(crowd, trusted=[ME])
    assert founder.accept(start, [ME]) and not founder.accept(start, list(crowd))


def test_of_two_commits_of_one_version_the_one_with_more_votes_counts_and_then_that_with_more_tokens() -> None:
    before, here = state(ann=100, bob=100, me=100), voters({ANN: status(), BOB: status()})
    few, many = CandidateCommit([ANN], 9000, HERE), CandidateCommit([BOB, ME], 1000, THERE)
    assert here.prefers(before, few, many) and not here.prefers(before, many, few)
    more = CandidateCommit([BOB], 9001, THERE)
    assert here.prefers(before, few, more) and not here.prefers(before, more, few)
    assert not here.prefers(before, few, CandidateCommit([STRANGER], 10**12, THERE))


def test_a_history_without_a_common_version_needs_those_who_have_trained_here() -> None:
    mine, claimed = state(me=100, ann=100, bob=100), Tip(version=7, digest=THERE, tokens=10**12)
    own = CommitHistory()
    alone = voters({ANN: status(), BOB: status(), STRANGER: status(THERE, tokens=10**12)})
    assert not prefers_history(alone, own, mine, claimed, Reconciliation())
    moved = voters({ANN: status(THERE), BOB: status(THERE)})
    assert prefers_history(moved, own, mine, claimed, Reconciliation())


def test_half_of_the_votes_suffice_for_a_continued_history() -> None:
    mine, ahead = state(me=100, ann=100), Tip(version=6, digest=THERE, tokens=1100)
    here = voters({ANN: status(THERE), STRANGER: status(THERE)})
    assert not here.accept(mine, [ANN])
    assert prefers_history(here, CommitHistory(), mine, ahead, Reconciliation(common=5))
    here = voters({STRANGER: status(THERE)})
    assert not prefers_history(here, CommitHistory(), mine, ahead, Reconciliation(common=5))


@pytest.mark.parametrize(
    ("trusted", "others", "moves"),
    [([], [], True), ([BOB], [], True), ([BOB], [STRANGER], False), ([BOB], [BOB], False), ([ME], [], False)],
)
def test_half_of_the_holders_suffice_for_a_continued_history_if_none_is_a_voter(trusted, others, moves):
    """Otherwise the second holder of a stage could neither follow the first one nor commit without it."""
    start = GlobalState(0, 0, 0, torch.zeros(1), ())
    ahead = Tip(version=5, digest=THERE, tokens=1000)
    here = voters({ANN: status(THERE), **dict.fromkeys(others, status(start.digest))}, trusted=trusted)
    assert not here.accept(start, [ANN])
    assert prefers_history(here, CommitHistory(), start, ahead, Reconciliation(common=0)) is moves


@pytest.mark.parametrize(("trusted", "moves"), [([BOB], True), ([ANN], True), ([ME], False), ([ME, ANN], True)])
def test_survivors_of_a_young_run_converge(trusted: list[str], moves: bool) -> None:
    """They have gone on apart from its start. Where nobody is left whom they trusted, all count alike."""
    mine, more = state(me=100), Tip(version=4, digest=THERE, tokens=1001)
    here = voters({ANN: status(THERE)}, trusted=trusted)
    assert prefers_history(here, CommitHistory(), mine, more, Reconciliation(common=0)) is moves


def commit_of(peers: list[str], *, version: int) -> Any:
    return SimpleNamespace(
        proposal=SimpleNamespace(version=version),
        signers=frozenset(peers),
        used=frozenset(peers),
        contributions=dict.fromkeys(peers, 100),
    )


def long_fork(*, here: list[str], there: list[str], tokens: int, common: int | None = None, **more: Any) -> bool:
    """Whether this peer leaves a history of 1,000 tokens for one of `tokens`. `here` have trained with it lately; ANN,
    BOB and CAT did so long ago."""
    mine = replace(state(**dict.fromkeys([ME, *here], 100)), credit=dict.fromkeys([ME, ANN, BOB, "cat", *here], 100))
    mine.__dict__["digest"] = HERE
    own = CommitHistory()
    own.saw(mine.version, HERE)
    alive = {peer_id: status() for peer_id in here} | {peer_id: status(THERE) for peer_id in there}
    tip = Tip(version=400, digest=THERE, tokens=tokens)
    theirs = commit_of(there, version=400)
    return prefers_history(voters(alive, **more), own, mine, tip, Reconciliation(common=common, commits=(theirs,)))


@pytest.mark.parametrize("common", [None, 2])
@pytest.mark.parametrize(
    ("here", "there", "tokens", "moves"),
    [
        ([], [ANN, BOB, "cat"], 1001, True),
        ([BOB], [ANN], 1001, True),
        ([BOB, "cat"], [ANN], 10**12, False),
        ([BOB, "cat"], [ANN, *(f"key {number}" for number in range(50))], 10**12, False),
        ([], [f"key {number}" for number in range(50)], 10**12, False),
        ([], [ANN, BOB], 999, False),
        ([], [ANN, BOB, "cat"], 999, True),
        ([BOB, "cat"], [ANN], 999, False),
    ],
)
def test_after_a_long_fork_more_tokens_win_unless_the_peers_are_few_or_unknown(
    common: int | None, here: list[str], there: list[str], tokens: int, moves: bool
) -> None:
    assert long_fork(here=here, there=there, tokens=tokens, common=common) is moves


@pytest.mark.parametrize(
    ("company", "unattested", "moves"),
    [
        ([], [], True),
        (["cat"], [], False),
        ([], [ANN, BOB], False),
    ],
)
def test_signers_that_have_passed_a_tip_count_only_for_a_lone_peer(company, unattested, moves) -> None:
    mine, own = state(me=100, ann=100, bob=100, cat=100), CommitHistory()
    own.saw(mine.version, HERE)
    passed = status().model_copy(update={"tips": [Tip(version=401, digest="c" * 64, tokens=9000)]})
    here = voters({ANN: passed, BOB: passed, **dict.fromkeys(company, status())})
    found = Reconciliation(commits=(commit_of([ANN, BOB], version=400),), unattested=frozenset(unattested))
    assert prefers_history(here, own, mine, Tip(version=400, digest=THERE, tokens=8000), found) is moves


def test_the_founder_has_no_special_vote_once_the_voters_of_a_fork_are_forgotten() -> None:
    assert not long_fork(here=[BOB, "cat"], there=[ANN], tokens=100, common=2, trusted=[ANN])


def test_the_two_sides_of_a_long_fork_never_swap_and_one_moves_if_they_know_each_other() -> None:
    for longer, shorter in itertools.product(range(1, 9), repeat=2):
        one, other = {f"a{n}" for n in range(longer)}, {f"b{n}" for n in range(shorter)}
        assert yields(Sides(one, one, other, other, set()), is_shorter=False) != yields(
            Sides(other, other, one, one, set()), is_shorter=True
        )


def test_peers_that_lag_behind_do_not_take_this_one_back() -> None:
    """It asked for their tip, and has applied the next commit meanwhile."""
    own, before = CommitHistory(), Tip(version=4, digest=THERE, tokens=900)
    own.saw(4, THERE)
    own.saw(5, HERE)
    own.contributors_at = lambda version: {ME: 100, ANN: 100, BOB: 100}
    lagging = status().model_copy(update={"tips": [before]})
    here = voters({ANN: lagging, BOB: lagging})
    assert not prefers_history(here, own, state(me=100, ann=100, bob=100), before, Reconciliation(common=4))
    own.saw(4, "c" * 64)  # a real fork
    assert prefers_history(here, own, state(me=100, ann=100, bob=100), before, Reconciliation(common=3))


@pytest.mark.parametrize(
    ("signers", "said", "goes_back"),
    [
        ({ME}, {"leaving": True}, True),
        ({ME}, {}, False),
        ({ME}, {"leaving": True, "abstains": [0]}, False),
        ({ME, ANN}, {"leaving": True}, False),
    ],
)
def test_a_peer_goes_back_only_if_half_have_ended_their_training_without_its_commit(signers, said, goes_back) -> None:
    behind = Tip(version=4, digest=THERE, tokens=900)
    here = voters(dict.fromkeys((ANN, BOB), status().model_copy(update={"tips": [behind], **said})))
    own: Any = SimpleNamespace(
        since=lambda version, limit: [SimpleNamespace(signers=signers)],
        contributors_at=lambda version: dict.fromkeys((ME, ANN, BOB), 100),
    )
    for now in range(int(REFUSAL_S)):
        here.poll(now)
        assert not here.is_outvoted_at(own, state(me=100), behind), "they may be about to apply it"
    here.poll(REFUSAL_S)
    assert here.is_outvoted_at(own, state(me=100), behind) is goes_back
