"""Tokens count as far as their update supports them, and updates that disagree are flagged."""

import dataclasses
import math
from dataclasses import replace

import pytest
import torch

from swarm.averaging.commits.messages import Contributor, Part, PartResult, RoundProposal, make_commit
from swarm.averaging.commits.work_report import OVERCOUNTED_ROUNDS, WorkReport
from swarm.averaging.reduce import robust
from swarm.averaging.reduce import trust as support
from swarm.averaging.reduce.trust import Trust
from swarm.averaging.state import agreement
from swarm.averaging.state.contributor_history import HistoryEntry
from swarm.config import AccessConfig, AveragingConfig
from swarm.events import Bus
from swarm.network.access.peer_names import PeerNames
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status
from tests.unit.averaging.test_seats_by_speed import RUN as SEATED_RUN

KEYS = [Keypair(f"{number:32}".encode()) for number in range(8)]
IDS = [key.peer_id for key in KEYS]
OWNER, ADA = IDS[0], IDS[-1]
HISTORY = tuple(HistoryEntry(peer_id, 1, 100, 100) for peer_id in IDS)


def drifts(steps, *, signal=0.1):
    """Each step has the same signal and its own noise."""
    generator = torch.Generator().manual_seed(0)
    common = signal * torch.randn(20_000, generator=generator)
    noises = torch.randn(len(IDS), 20_000, generator=generator)
    return {p: count * common + math.sqrt(count) * noise for p, count, noise in zip(IDS, steps, noises, strict=True)}


@pytest.mark.parametrize("signal", [0.0, 0.1, 10.0])
@pytest.mark.parametrize("steps", [[8] * 8, [1] * 7 + [30], [30] * 7 + [1], [1, 2, 4, 8, 16, 30, 30, 1]], ids=str)
def test_honest_claims_count_in_full_at_any_speed(steps, signal):
    claimed = {peer_id: 100 * count for peer_id, count in zip(IDS, steps, strict=True)}
    assert (
        support.supported_tokens(robust.inner_products(drifts(steps, signal=signal)), claimed, {}, has_roster=True)
        == claimed
    )


def test_short_steps_cost_a_peer_nothing_unless_it_is_warm_and_competes_for_a_seat():
    values = drifts([8] * 8)
    values[ADA] *= 0.2
    products = robust.inner_products(values)
    claimed = dict.fromkeys(IDS, 800)
    assert support.supported_tokens(products, claimed, {}) == claimed
    assert support.supported_tokens(products, claimed, {ADA: 0.2}, has_roster=True) == claimed
    assert support.supported_tokens(products, claimed, {}, has_roster=True)[ADA] == pytest.approx(160, rel=0.05)


def test_one_peer_of_three_that_understates_its_tokens_cuts_no_honest_claim():
    values = dict(list(drifts([8] * 8).items())[:3])
    claimed = dict(zip(values, (800, 800, 100), strict=True))
    assert support.supported_tokens(robust.inner_products(values), claimed, {}, has_roster=True) == claimed


@pytest.mark.parametrize("factor", [3, 10, 40])
@pytest.mark.parametrize("is_adaptive", [True, False])
def test_a_wrong_count_does_not_dilute_the_others(make_run, factor, is_adaptive):
    run = replace(make_run(adaptive=is_adaptive, tokens_per_round=800), access=AccessConfig(ADA, "invite"))
    trust = Trust(run, fragment=0, bus=Bus(print))
    right = dict.fromkeys(IDS, 800)
    found = trust.judge(drifts([8] * 8), right | {ADA: factor * 800}, {})
    assert found.supported == pytest.approx(right, rel=0.05)
    assert found.factors == pytest.approx(dict.fromkeys(IDS, 1 / 8), rel=0.05)


def commit_with(results):
    """Each member reduces one part."""
    parts = [Part(start=index, end=index + 1, reducer=index) for index in range(len(results))]
    proposal = RoundProposal(
        fragment=0, version=1, base="0" * 64, members=IDS, parts=parts, nonce="0" * 16, push_s=1, bits=1
    )
    contributors = [Contributor(member=member, tokens=1000) for member in range(len(IDS))]
    signed = [PartResult(hash="0" * 64, signature="0" * 128, worksheet="0" * 64, **lists) for lists in results]
    return make_commit(KEYS[0], proposal, contributors, signed, [])


def test_one_reducer_can_neither_cut_tokens_nor_accuse_a_peer():
    honest = {"cosines": [300] * 8}
    lying = {"cosines": [300] * 7 + [-9000], "supported": [1000] * 7 + [1]}
    commit = commit_with([honest, lying, honest, honest])
    assert (commit.supported_tokens[ADA], commit.cosines[ADA]) == (1000, 300)
    assert commit_with([lying, lying, honest]).supported_tokens[ADA] == 1
    assert not commit_with([honest, honest, {}]).cosines, "one reducer knows of a peer with another text"


def test_seats_go_by_the_supported_tokens():
    run = dataclasses.replace(SEATED_RUN, averaging=AveragingConfig(seats=7, tokens_per_round=1000))
    cut = commit_with([{"supported": [1000] * 3 + [100] + [1000] * 4}])
    assert cut.roster_after(run, None).committee.count(IDS[3]) == 0
    assert IDS[3] in commit_with([{}]).roster_after(run, None).committee


def test_measurements_are_signed_and_name_every_contributor():
    plain, measured = commit_with([{}, {"cosines": [300] * 8}]).results
    assert plain.message("id", 0, []) != measured.message("id", 0, [])
    assert measured.fits(8) and not measured.fits(7)


def followed(rounds, *, ada, others=400, ada_tokens=100, state=agreement.NO_AGREEMENT):
    tokens = dict.fromkeys(IDS, 100) | {ADA: ada_tokens}
    for _ in range(rounds):
        state = agreement.after_commit(state, dict.fromkeys(IDS, others) | {ADA: ada}, tokens, tokens, HISTORY)
    return state


def test_a_peer_is_flagged_while_it_disagrees_and_those_tokens_stay_unconfirmed():
    healthy = followed(20, ada=400)
    assert not followed(3, ada=0, state=healthy).flagged
    faulty = followed(10, ada=0, state=healthy)
    assert (faulty.flagged, faulty.unconfirmed) == ([ADA], {ADA: 600})
    repaired = followed(10, ada=400, state=faulty)
    assert (repaired.flagged, repaired.unconfirmed) == ([], {ADA: 800})


@pytest.mark.parametrize("options", [{"ada_tokens": 10}, {"ada_tokens": 3000}, {"others": 100}], ids=str)
def test_nobody_is_flagged_who_cannot_be_compared(options):
    assert not followed(30, ada=0, **options).flagged


def warnings_of(me):
    events = []
    status = Status(run_id="demo-0123456789ab", name="ada", role="trainer")
    names = PeerNames(lambda: {ADA: status}, owner=me if me == OWNER else None)
    return WorkReport(me, names, Bus(events.append)), events


def test_the_owner_gets_the_name_and_the_command_the_peer_a_warning_and_others_nothing():
    (owner, told_owner), (ada, told_ada), (bob, told_bob) = map(warnings_of, (OWNER, ADA, IDS[1]))
    for fragment, flagged in [(0, []), (1, []), (0, [ADA]), (1, [ADA]), (0, [ADA])]:
        assert bool(told_owner) == (flagged == [ADA] and ada.is_flagged)
        for report in (owner, ada, bob):
            report.report_contributors(fragment, flagged, {}, {})
    [warning] = told_owner
    assert "updates of ada (" in warning.text and warning.text.endswith(f"swarm remove {ADA}")
    assert ["this peer" in one.text and "remove" not in one.text for one in told_ada] == [True] and not told_bob
    owner.report_contributors(0, [], {}, {})
    owner.report_contributors(1, [], {}, {})
    assert dataclasses.astuple(told_owner[-1])[-2:] == (warning.topic, True)


def test_the_owner_is_told_of_a_wrong_count_that_lasts():
    owner, told = warnings_of(OWNER)
    for supported in [100] * (OVERCOUNTED_ROUNDS - 1) + [1000] + [100] * OVERCOUNTED_ROUNDS:
        assert not told
        owner.report_contributors(0, [], {OWNER: 100, ADA: 1000, IDS[1]: 10}, {OWNER: 100, ADA: supported, IDS[1]: 1})
    assert told[0].text.startswith("ada (") and told[0].text.endswith(f"swarm remove {ADA}")
    for recent, is_over in [([OWNER, ADA], False), ([OWNER], True)]:
        owner.report_contributors(0, [], {OWNER: 100}, {OWNER: 100}, recent)
        assert told[-1].is_over == is_over


def test_the_short_first_steps_of_a_newcomer_do_not_make_the_owner_faulty():
    sizes = {OWNER: 0.0054, ADA: 0.00014}
    tokens = {OWNER: 512, ADA: 128}
    assert not robust.faulty_peers(sizes, tokens, usual=0.0012, recent=[OWNER])
    assert robust.faulty_peers(sizes, tokens, usual=0.0012, recent=[OWNER, ADA]) == {OWNER}
    assert robust.faulty_peers(sizes, tokens, usual=0.0012, recent=[ADA]) == {OWNER}
