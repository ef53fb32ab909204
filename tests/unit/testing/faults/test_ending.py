"""Simulated endings terminate, and peers that meet keep the same weights."""

from collections import Counter
from dataclasses import replace

import pytest

from simulators.faults.ending import DRAWN_KEYS, RUN_TOKENS, _tips, draw_ending, play_ending
from simulators.faults.harm import Broken
from swarm.network.wire.records import Status
from swarm.peer.result import agreement
from swarm.peer.result.agreement import ResultAgreement
from swarm.peer.result.ending import Action, EndingDriver, EndingEffects, EndingView
from swarm.peer.result.result_file import RunResult


def play_endings(count):
    return sum((play_ending(draw_ending(seed)) for seed in range(count)), Counter())


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("count", [60, pytest.param(1000, marks=pytest.mark.slow)])
def test_endings_terminate_with_one_model(count):
    counts = play_endings(count)
    assert counts.keys() == {"crash", "absent owner", *(action.name for action in Action)} - {"REJOIN"}


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("owner", "name", "rule", "problem"),
    [
        (agreement, "overtakes", lambda further, signed, total_tokens: further.tokens > signed.tokens, "different"),
        (ResultAgreement, "awaited_peers", lambda self: [], "different"),
        (
            ResultAgreement,
            "may_sign",
            lambda self: self.is_owner and not self.result.signature,
            "weights that it lacks",
        ),
        (ResultAgreement, "may_sign", lambda self: False, "different|terminate"),
    ],
    ids=["more tokens beat a signature", "nobody is awaited", "the owner signs at once", "the owner never signs"],
)
def test_a_wrong_rule_is_found(monkeypatch, owner, name, rule, problem):
    monkeypatch.setattr(owner, name, rule)
    with pytest.raises(Broken, match=problem):
        play_endings(1000)


class LoneFriend(EndingEffects):
    """Presses Ctrl+C at its first wait."""

    def __init__(self, is_obsolete=False, **options):
        result = RunResult(amendment=0, final=_tips(RUN_TOKENS))
        known = ResultAgreement(draw_ending(0).run, DRAWN_KEYS[1].peer_id, result, [0, 1], {}, {}, {}, RUN_TOKENS)
        self.seen = EndingView(replace(known, is_obsolete=is_obsolete), **options)
        self.actions = []

    def view(self):
        return replace(self.seen, is_interrupted="WAIT" in self.actions)

    def perform(self, action, view):
        self.actions.append(action.name)


@pytest.mark.parametrize(
    ("options", "end"),
    [
        ({}, "SUMMARIZE CONCLUDE EXIT"),
        ({"is_patient": True, "is_deposited": True}, "SUMMARIZE CONCLUDE EXIT"),
        ({"is_patient": True, "can_unload": True}, "UNLOAD"),
        ({"is_patient": True}, "SUMMARIZE SERVE EXCHANGE WAIT RESCORE CONCLUDE EXIT"),
        ({"stays": True, "can_unload": True}, "SUMMARIZE SERVE EXCHANGE WAIT RESCORE CONCLUDE EXIT"),
        ({"stays": True, "is_obsolete": True}, "REJOIN"),
    ],
)
def test_the_actions_of_a_friend_whose_owner_is_absent(options, end):
    friend = LoneFriend(**options)
    EndingDriver(friend).run()
    assert " ".join(friend.actions) == f"SAVE DEPOSIT PROPOSE FETCH_BASE EXCHANGE SCORE DEPOSIT_RESULT {end}"


@pytest.mark.parametrize(
    ("has_helper", "end"), [(False, "SERVE EXCHANGE WAIT RESCORE CONCLUDE EXIT"), (True, "CONCLUDE EXIT")]
)
def test_a_surplus_peer_does_not_delay_the_summary_of_the_owner(has_helper, end):
    owner = LoneFriend()
    known = owner.seen.agreement
    result = known.result.signed_by(DRAWN_KEYS[0], known.run)
    status = {"run_id": known.run.run_id, "name": "a", "role": "trainer", "leaving": True}
    partners = {"surplus": Status(**status, duty="surplus")}
    if has_helper:
        partners["helper"] = Status(**status, tips=result.final)
    shared = {"helper": result}
    owner.seen = EndingView(
        replace(known, me=known.owner, result=result, partners=partners, offers=shared, told=shared)
    )
    EndingDriver(owner).run()
    assert " ".join(owner.actions).endswith(f"FETCH_BASE EXCHANGE SCORE SUMMARIZE {end}")
