"""When the best checkpoint replaces the final weights, for the proposed result and for an export."""

import dataclasses
from unittest.mock import Mock

import pytest

from swarm.averaging.state.control import Changes
from swarm.checkpoint.scores.member_scores import MemberScores, write_member_scores
from swarm.evaluation.online.best_checkpoint import keep_if_best
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.inference.global_weights import from_folder
from swarm.peer.result.agreement import ResultAgreement
from swarm.peer.result.own_result import propose_result
from tests.unit.inference.support import make_home, make_weights, moved


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    found = make_weights(tmp_path_factory.mktemp("run"))
    train = dataclasses.replace(found.run.train, total_tokens=1000)
    return dataclasses.replace(found, run=dataclasses.replace(found.run, train=train))


def states_at(weights, tokens, *, rolled_back_to=None):
    states = [dataclasses.replace(moved(state, tokens=tokens), version=tokens // 100) for state in weights.states]
    if rolled_back_to is None:
        return states
    changes = Changes(number=1, rollback_number=1, rollback_version=rolled_back_to)
    return [dataclasses.replace(s, control=s.control.with_changes(changes, version=8, tokens=800)) for s in states]


@pytest.mark.parametrize(
    ("last_measured", "rolled_back_to", "expected"),
    [
        (1000, None, 500),
        (600, None, 1000),
        (1000, 2, 1000),
        (1000, 5, 500),
    ],
    ids=["overfitted", "final weights were not measured", "best was rolled back", "rolled back to the best"],
)
def test_the_result_is_the_best_checkpoint_of_the_final_history(
    weights, tmp_path, last_measured, rolled_back_to, expected
):
    final = states_at(weights, 1000, rolled_back_to=rolled_back_to)
    folder = make_home(tmp_path, dataclasses.replace(weights, states=final))
    keep_if_best(RunStore(folder), Validation(500, 1.0), states_at(weights, 500), run=weights.run)
    keep_if_best(RunStore(folder), Validation(last_measured, 2.0), None, run=weights.run)
    result = propose_result(weights.run, RunStore(folder), final, amendment=0)
    assert (result.best or result.final)[0].tokens == expected
    assert from_folder(tmp_path, say=print, which="auto").tokens == expected


def test_a_rollback_resets_the_best_checkpoint(weights, tmp_path):
    keep_if_best(RunStore(tmp_path), Validation(500, 1.0), states_at(weights, 500), run=weights.run)
    record = keep_if_best(
        RunStore(tmp_path), Validation(900, 2.0), states_at(weights, 900, rolled_back_to=0), run=weights.run
    )
    assert record.best.swarm_tokens == 900


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("adas_losses", "text", "expected"),
    [
        pytest.param({500: 4.0, 1000: 1.0}, "hers", 1000, id="she gains more than the owner loses"),
        pytest.param({500: 1.2, 1000: 1.0}, "hers", 500, id="she gains less"),
        pytest.param({450: 1.1, 550: 1.0, 1000: 2.0}, "hers", 500, id="both overfit"),
        pytest.param({0: 6.0, 800: 1.0, 1000: 1.0}, "hers", 1000, id="she joins late"),
        pytest.param({800: 1.0, 1000: 1.0}, "hers", 1000, id="she joins late and lacks the original"),
        pytest.param({500: 1.0, 900: 1.0}, "hers", 1000, id="she is absent at the end"),
        pytest.param({}, "hers", 1000, id="she does not validate"),
        pytest.param(None, "hers", 1000, id="she has trained while the owner was away"),
        pytest.param({200: 5.0}, "mine-9-9", 500, id="she has a copy of the text"),
    ],
)
def test_the_result_is_chosen_on_the_rows_of_all_members(weights, tmp_path, adas_losses, text, expected):
    def curve(losses, text):
        return [Validation(at, loss, targets=500, held_out=text, samples=[{"prompt": "PIN"}]) for at, loss in losses]

    me, ada = "M" * 30, "A" * 30
    final = [dataclasses.replace(state, credit={me: 500, ada: 500}) for state in states_at(weights, 1000)]
    folder = make_home(tmp_path, dataclasses.replace(weights, states=final))
    best, newest = curve([(500, 1.0), (1000, 2.0)], "mine")
    keep_if_best(RunStore(folder), best, states_at(weights, 500), run=weights.run)
    keep_if_best(RunStore(folder), newest, None, run=weights.run)
    others = {} if adas_losses is None else {ada: MemberScores.of("Ada", curve(adas_losses.items(), text))}
    write_member_scores(RunStore(folder), {me: MemberScores.of("Bo", [best, newest]), **others})
    result = propose_result(weights.run, RunStore(folder), final, amendment=0)
    assert (result.best or result.final)[0].tokens == expected and "PIN" not in result.model_dump_json()
    assert from_folder(tmp_path, say=print, which="auto").tokens == expected


@pytest.mark.parametrize("has_other_text", [False, True])
def test_an_owner_takes_a_friends_best_checkpoint_only_if_all_have_the_same_text(weights, tmp_path, has_other_text):
    final = states_at(weights, 1000)
    own = propose_result(weights.run, RunStore(tmp_path), final, amendment=0)
    keep_if_best(RunStore(tmp_path), Validation(500, 1.0), states_at(weights, 500), run=weights.run)
    keep_if_best(RunStore(tmp_path), Validation(1000, 2.0), None, run=weights.run)
    offers = {"ada": propose_result(weights.run, RunStore(tmp_path), final, amendment=0)}
    run = Mock(fragments=2, access=Mock(owner="bo"))
    owner = ResultAgreement(run, "bo", own, [0, 1], {}, offers, {}, total_tokens=1000, has_several_texts=has_other_text)
    assert bool(owner.candidates()[0].best) != has_other_text
