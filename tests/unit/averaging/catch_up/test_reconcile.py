"""What of a peer's own is in another history: who can tell, what is common, and that silence is no answer."""

import asyncio
import dataclasses
from typing import Any
from unittest import mock

import pytest

from simulators.simulated_swarm import Peer
from swarm.averaging.catch_up.reconcile import ABSENT_RETRY_S, UNANSWERED_RETRY_S, _may_hold, reconcile_with
from swarm.averaging.catch_up.replay import fetch_commits
from swarm.averaging.catch_up.state_sync import SWITCHING_S
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.fragment import FragmentAverager
from swarm.errors import BadMessage, PeerGone, PeerRefused, StateError
from swarm.network.wire.records import Status, Tip
from tests.unit.averaging.four_peers import RunScenario, joined_through, learn, meet, open_round

JOINING = {"run_id": "run-0123456789ab", "name": "quick otter", "role": "trainer"}
TIP = Tip(version=3, digest="a" * 64, tokens=5)


def held(peer: Peer) -> FragmentAverager:
    return peer.averager._fragments[0]


def tip_of(peer: Peer) -> Tip:
    version, digest, tokens = peer.tip
    return Tip(version=version, digest=digest, tokens=tokens)


async def fates(of: Peer, to: Peer, donors: list[Peer]) -> Reconciliation:
    return await reconcile_with(of.averager.context, held(of).applier, tip_of(to), donors=[peer.id for peer in donors])


def only_downloaded(peer: Peer) -> None:
    """It has its state from others, and knows nothing of how it came about."""
    history, state = held(peer).applier.history, held(peer).ledger.state
    history.switch_history(Reconciliation(), state.version, state.digest)


async def part_ways(peers: list[Peer], *, together: int, apart: int) -> tuple[list[Peer], list[Peer]]:
    """Some rounds of all four, then some of each half; the second half has more tokens."""
    few, many = peers[:2], peers[2:]
    for rounds, groups in ((together, [peers]), (apart, [few, many])):
        for _ in range(rounds):
            for group in groups:
                for peer in group:
                    learn(peer, 0.01, 30 if peer in few else 70)
                assert await open_round(group) is not None
            await asyncio.sleep(1)
    meet(peers)
    assert few[0].tip[1] != many[0].tip[1]
    return few, many


async def beat(peers: list[Peer]) -> None:
    while True:
        meet(peers)
        await asyncio.sleep(1)


def refuse(peer: Peer, method: str, error: Exception) -> list[dict[str, Any]]:
    """From now on it answers with this; returns what it was asked."""
    asked: list[dict[str, Any]] = []

    async def answer(link: object, header: dict[str, Any], body: bytes) -> Any:
        asked.append(header)
        raise error

    peer.methods[method] = answer
    return asked


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("together", "apart"), [(0, 1), (1, 2), (3, 5)])
def test_only_commits_after_the_fork_are_lost(run_scenario: RunScenario, together: int, apart: int) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=together, apart=apart)
        found = await fates(few[1], many[0], many)
        recent = held(few[1]).ledger.recent()
        assert set(found.lost) == {key for key, version in recent.items() if version > together}
        assert len(found.lost) == apart and not found.absorbed and found.known == recent.keys()
        assert found.common == together
        assert [commit.proposal.version for commit in found.commits] == list(range(together + 1, together + apart + 1))

    run_scenario(scenario)


@pytest.mark.slow
def test_one_question_is_enough_where_the_other_remembers_only_what_is_new(run_scenario: RunScenario) -> None:
    """Found by scripts/faults.py: it was asked for one version after the other, and then the state was gone."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=2, apart=5)
        for peer in many:
            del held(peer).applier.history._commits[1]
        asked, answer = [], many[0].methods["commits"]

        async def counted(link: object, header: dict[str, Any], body: bytes) -> Any:
            asked.append(header)
            return await answer(link, header, body)

        many[0].methods["commits"] = counted
        assert len((await fates(few[0], many[0], many)).lost) == 5 and len(asked) == 1

    run_scenario(scenario)


def test_a_donor_that_has_only_downloaded_cannot_tell_but_another_can(run_scenario: RunScenario) -> None:
    """Found by scripts/faults.py: what it could not tell was taken to be common, and so lost."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=3)
        only_downloaded(many[0])
        assert len((await fates(few[0], many[0], [many[0]])).lost) == 3
        await few[0].averager._follower.follow_or_exclude(held(few[0]), many[0].id)
        assert few[0].tip == many[0].tip and few[0].averager.pending() == [3 * 30]

    run_scenario(scenario)


def test_version_abandoned_by_its_donors_is_not_adopted(run_scenario: RunScenario) -> None:
    """Found by scripts/faults.py: while it was downloaded they moved on, and what it had of this peer was lost."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        gone = tip_of(many[0]).model_copy(update={"digest": "ab" * 32})
        asking = reconcile_with(few[1].averager.context, held(few[1]).applier, gone, donors=[peer.id for peer in many])
        with pytest.raises(StateError, match="abandoned during its download"):
            await asking
        assert few[1].tip == few[0].tip and few[1].averager.pending() == [0]

    run_scenario(scenario)


def test_contribution_of_unknown_fate_counts_as_committed(run_scenario: RunScenario) -> None:
    """Better not counted than counted twice."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        for peer in many:
            only_downloaded(peer)
        found = await fates(few[0], many[0], many)
        assert not found.lost and found.common is None and not found.commits

    run_scenario(scenario)


def test_versions_beyond_the_new_tip_are_lost_also_where_nobody_can_tell(run_scenario: RunScenario) -> None:
    """Ours may be ahead in rounds and yet behind in tokens."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = peers[:2], peers[2:]
        for _ in range(3):
            learn(few[0], 0.01, 10)
            assert await open_round(few) is not None
            await asyncio.sleep(1)
        assert await open_round(many) is not None
        await asyncio.sleep(1)
        meet(peers)
        for peer in many:
            only_downloaded(peer)
        recent = held(few[0]).ledger.recent()
        found = await fates(few[0], many[0], many)
        assert set(found.lost) == {key for key, version in recent.items() if version > 1} and len(found.lost) == 2

    run_scenario(scenario)


def test_unsigned_commits_are_refused(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        history = held(many[0]).applier.history
        for version, commit in history._commits.items():
            history._commits[version] = commit.model_copy(update={"signature": "00" * 64})
        found = await fates(few[0], many[0], [many[0]])
        assert len(found.lost) == 2 and all(commit.signature != "00" * 64 for commit in found.commits), "the other told"
        only_downloaded(many[1])
        with pytest.raises(BadMessage, match="did not sign"):
            await fetch_commits(held(few[0]).applier, many[0].id, {"since": 0})
        assert (await fates(few[1], many[0], many)).common is None

    run_scenario(scenario)


def test_commits_from_before_a_download_serve_after_the_others_have_forgotten_them(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        before = await fates(few[0], many[0], many)
        for peer in many:
            only_downloaded(peer)
        assert await fates(few[0], many[0], many) == before and len(before.lost) == 2

    run_scenario(scenario)


def test_a_peer_that_returns_to_a_history_finds_its_contributions_in_it(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        left = await fates(few[0], many[0], many)
        assert await held(few[0]).applier.adopt(held(many[0]).ledger.state, left)
        only_downloaded(few[1])
        back = await fates(few[0], few[1], [few[1]])
        assert set(back.absorbed) == set(left.lost) and len(back.absorbed) == 2 and back.common == 1

    run_scenario(scenario)


def test_contributions_older_than_the_own_commits_stay_behind(
    run_scenario: RunScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=0, apart=3)
        monkeypatch.setattr("swarm.averaging.commits.history.KEPT_COMMITS", 2)
        recent = held(few[0]).ledger.recent()
        assert sorted(recent[key] for key in (await fates(few[0], many[0], many)).lost) == [2, 3]

    run_scenario(scenario)


def test_a_round_that_the_others_have_just_forgotten_is_not_offered_again(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        away, others = peers[0], peers[1:]
        held(away).ledger.contribute("a" * 64, 1)
        joined_through(others[0])
        for _ in range(3):
            learn(others[0], 0.01, 10)
            assert await open_round(others) is not None
            await asyncio.sleep(1)
        for peer in others:
            del held(peer).applier.history._commits[1], held(peer).applier.history._digests[1]
        meet(peers)
        await away.averager.sync_all()
        assert away.tip == others[0].tip and away.averager.pending() == [0]

    run_scenario(scenario)


def test_a_history_is_only_left_after_it_was_saved(run_scenario: RunScenario) -> None:
    """The choice between two histories can change while the peer waits for a commit to be applied."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        applier, before = held(few[0]).applier, few[0].tip
        with mock.patch.object(applier, "prefers_history", side_effect=[False, True]):
            await few[0].averager.synchronizer._adopt(applier, held(many[0]).ledger.state, [many[0].id])
        assert few[0].tip == before

    run_scenario(scenario)


@pytest.mark.parametrize("silent", [0, 1])
def test_silent_peer_is_asked_again_later(run_scenario: RunScenario, silent: int) -> None:
    """Found by scripts/faults.py: one lost message, and a peer's progress of a partition was lost."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=0, apart=2)
        only_downloaded(many[1 - silent])
        works = many[silent].methods["commits"]

        async def never(link: object, header: dict[str, Any], body: bytes) -> Any:
            await asyncio.sleep(100)

        many[silent].methods["commits"] = never
        with pytest.raises(StateError, match="cannot yet determine") as error:
            await fates(few[0], many[0], many)
        assert many[silent].id[-6:] in str(error.value)
        beating = asyncio.ensure_future(beat(peers))
        await few[0].averager._follower.follow_or_exclude(held(few[0]), many[0].id)
        assert few[0].tip != many[0].tip and few[0].averager.pending() == [0], "nothing has changed"
        many[silent].methods["commits"] = works
        await few[0].averager._follower.follow_or_exclude(held(few[0]), many[0].id)
        assert few[0].tip == many[0].tip and few[0].averager.pending() == [100 + 2 * 30]
        beating.cancel()

    run_scenario(scenario)


def test_silent_peer_does_not_block_a_switch_for_ever(run_scenario: RunScenario) -> None:
    """Alive, and never a word of what it knows."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=0, apart=2)
        only_downloaded(many[0])

        async def never(link: object, header: dict[str, Any], body: bytes) -> Any:
            await asyncio.sleep(1000)

        many[1].methods["commits"] = never
        beating = asyncio.ensure_future(beat(peers))
        began = asyncio.get_running_loop().time()
        while few[0].tip != many[0].tip:
            took_s = asyncio.get_running_loop().time() - began
            assert took_s < UNANSWERED_RETRY_S + 100
            await few[0].averager._follower.follow_or_exclude(held(few[0]), many[0].id)
            await asyncio.sleep(1)
        assert took_s >= UNANSWERED_RETRY_S and few[0].averager.pending() == [0], "what nobody tells counts as common"
        beating.cancel()

    run_scenario(scenario)


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_newcomer_is_heard_before_those_who_can_tell(run_scenario: RunScenario, comes_back: bool) -> None:
    """Found in the lab: a line was mended, TCP took longer for one peer than for another that had just begun, and the
    work of half a minute was gone."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=1, apart=2)
        newcomer, witness = many
        only_downloaded(newcomer)
        away, now = few[0], asyncio.get_running_loop().time()
        away.heard = {newcomer.id: (newcomer.status(), now + 200), witness.id: (Status(**JOINING), now - 60)}
        learned = 2 * 30
        with pytest.raises(StateError, match="cannot yet determine") as error:
            await fates(away, newcomer, [newcomer])
        assert witness.id[-6:] in str(error.value)
        await away.averager._follower.follow_or_exclude(held(away), newcomer.id)
        assert away.tip != newcomer.tip, "it stays where it is"
        before = away.tip
        away.learn(2000)
        away.averager.start()
        await asyncio.sleep(SWITCHING_S - 1)
        assert away.tip == before, "and does not prolong what is about to end"
        assert not any(away.averager._follower.is_excluded(held(away), peer.id) for peer in many), "nobody is to blame"
        await away.averager.stop()
        if comes_back:
            meet([away, witness])
        else:
            await asyncio.sleep(ABSENT_RETRY_S)
        await away.averager._follower.follow_or_exclude(held(away), newcomer.id)
        assert away.tip == newcomer.tip and held(away).ledger.pending_tokens == (2000 + learned if comes_back else 0)

    run_scenario(scenario)


def test_earlier_wait_does_not_shorten_a_new_one(run_scenario: RunScenario) -> None:
    """Two partitions within a minute: patience begins anew with the second, or what was done since would be lost."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=0, apart=2)
        newcomer, witness = many
        only_downloaded(newcomer)
        away, now = few[0], asyncio.get_running_loop().time()
        away.heard = {newcomer.id: (newcomer.status(), now + 200), witness.id: (Status(**JOINING), now - 60)}
        await away.averager._follower.follow_or_exclude(held(away), newcomer.id)
        learn(away, 0.01, 10)
        assert await open_round([away]) is not None, "it went on in its own history"
        await asyncio.sleep(ABSENT_RETRY_S + 1)
        before = away.tip
        await away.averager._follower.follow_or_exclude(held(away), newcomer.id)
        assert away.tip == before != newcomer.tip and away.tip[2] < newcomer.tip[2]

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("last_word", "may_know"),
    [
        ({}, True),
        ({"leaving": True}, False),
        ({"tips": [None, TIP]}, False),
        ({"tips": [TIP, None]}, True),
    ],
)
def test_silent_peers_count_only_if_they_may_hold_the_fragment(last_word: dict[str, Any], may_know: bool) -> None:
    assert _may_hold(Status(**{**JOINING, **last_word}), 0) == may_know


def test_refusal_counts_as_not_knowing_the_commits(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=0, apart=2)
        refuse(many[0], "commits", PeerRefused("this peer is still joining"))
        assert len((await fates(few[0], many[0], many)).lost) == 2

    run_scenario(scenario)


def test_the_commits_of_a_third_history_tell_nothing(run_scenario: RunScenario) -> None:
    """It has a commit of that version, but not the one that led to that tip."""

    async def scenario(peers: list[Peer]) -> None:
        one, two, three = peers[:1], peers[1:2], peers[2:]
        for group in (one, two, three):
            assert await open_round(group) is not None
        await asyncio.sleep(1)
        meet(peers)
        for peer in three:
            only_downloaded(peer)
        assert not (await fates(one[0], three[0], [*two, *three])).lost, "nobody can tell"

    run_scenario(scenario)


def test_a_contribution_that_the_others_committed_after_the_cut_is_found(run_scenario: RunScenario) -> None:
    async def scenario(peers: list[Peer]) -> None:
        away, others = peers[0], peers[1:]
        refuse(away, "commit", PeerGone("cut off"))
        commit = await open_round([others[0], away, *others[1:]])
        assert commit is not None and away.id in commit.contributions
        await asyncio.sleep(1)
        assert away.tip[0] == 0 and away.averager.pending() == [100]
        found = await fates(away, others[0], others)
        assert found.absorbed == (commit.proposal.id,) and not found.lost and found.common == 0
        assert await held(away).applier.adopt(held(others[0]).ledger.state, found)
        assert away.tip == others[0].tip and away.averager.pending() == [0]
        assert held(away).ledger.recent() == {commit.proposal.id: 1}

    run_scenario(scenario)


def test_new_history_is_recorded_from_the_fork_on(run_scenario: RunScenario) -> None:
    """So it can tell others, and itself the next time."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=2, apart=2)
        await few[0].averager._follower.follow_or_exclude(held(few[0]), many[0].id)
        ours, theirs = held(few[0]).applier.history, held(many[0]).applier.history
        for version in range(1, 5):
            one, other = ours.commit(version), theirs.commit(version)
            assert one is not None and other is not None and one.hash == other.hash
            assert version == 4 or ours.includes(version, theirs.since(version, limit=1)[0].proposal.base)
        assert ours.attests(4, many[0].tip[1]) and ours.attests(2, theirs.since(2, limit=1)[0].proposal.base)
        assert not ours.attests(3, theirs.since(3, limit=1)[0].proposal.base), "it has not had that state itself"

    run_scenario(scenario)


def test_a_round_that_ends_meanwhile_has_a_fate_of_its_own(run_scenario: RunScenario) -> None:
    """Its contribution would have been neither in the new history nor in the drift."""

    async def scenario(peers: list[Peer]) -> None:
        few, many = await part_ways(peers, together=0, apart=1)
        before = await fates(few[0], many[0], many)
        learn(few[0], 0.01, 40)
        assert await open_round(few) is not None
        state = held(many[0]).ledger.state
        applier = held(few[0]).applier
        assert not await applier.adopt(state, before)
        assert few[0].tip[0] == 2 and few[0].averager.pending() == [0], "nothing has changed"
        now = await fates(few[0], many[0], many)
        assert await applier.adopt(state, now)
        assert few[0].tip == many[0].tip and few[0].averager.pending() == [100 + 30 + 40]
        assert await applier.adopt(state, Reconciliation()), "there is nothing to do any more"

    run_scenario(scenario)


@pytest.mark.parametrize("is_forged", [False, True])
def test_signatures_count_only_for_a_state_that_their_signers_confirm(
    run_scenario: RunScenario, is_forged: bool
) -> None:
    """One of three signers presents their real commits with a state of its own."""

    async def scenario(peers: list[Peer]) -> None:
        away, donor, others = peers[0], peers[1], peers[1:]
        for group in (peers, others):
            for peer in group:
                learn(peer, 0.01, 100)
            assert await open_round(group) is not None
            await asyncio.sleep(1)
        if is_forged:
            ledger = held(donor).ledger
            ledger.state = dataclasses.replace(ledger.state, weights=ledger.state.weights + 1)
            held(donor).applier.history.saw(ledger.state.version, ledger.state.digest)
        held(away).applier.voters.is_newcomer = False
        beating = asyncio.create_task(beat(peers))
        await asyncio.sleep(1)
        await away.averager.synchronizer.download(held(away).applier, source=donor.id)
        beating.cancel()
        assert (away.tip == donor.tip) is not is_forged

    run_scenario(scenario)
