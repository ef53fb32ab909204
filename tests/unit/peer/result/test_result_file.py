"""Which of two results a peer keeps, and which ones it believes."""

import itertools
import json

import pytest

from swarm.config import AccessConfig, DataConfig, ModelConfig, RunConfig
from swarm.errors import BadMessage
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.host.files import write_together
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Tip
from swarm.peer.result.result_file import (
    RunResult,
    is_preferred,
    load_result,
    overtakes,
    parse_result,
    save_result,
)

OWNER, FRIEND = Keypair(bytes(32)), Keypair(bytes([1]) * 32)
RUN = RunConfig(
    name="a",
    model=ModelConfig(config={"model_type": "gptj"}),
    data=DataConfig(stdlib=True),
    fragments=1,
    access=AccessConfig(OWNER.peer_id, "invite"),
)


def tips(tokens):
    return [Tip(version=1, digest=f"{tokens:064x}", tokens=tokens)]


def result(tokens=100, *, best=None, text="shared", **more):
    """`best`: (tokens, loss) of a better checkpoint."""
    scores = {"final_score": Validation(tokens, 3.0, held_out=text)} if text else {}
    if best is not None:
        scores |= {"best": tips(best[0]), "best_score": Validation(*best, held_out=text)}
    return RunResult(**{"amendment": 0, "final": tips(tokens), **scores, **more})


WORST_FIRST = [
    result(90, best=(50, 0.1)),
    result(text=""),
    result(),
    result(best=(80, 2.0)),
    result(best=(40, 1.0)),
    result(60, rollback=7),
    result(10).signed_by(OWNER, RUN),
]


def test_trusted_peers_converge_on_one_result():
    for (first, own), (second, offer) in itertools.product(enumerate(WORST_FIRST), repeat=2):
        assert is_preferred(offer, own, is_trusted=True) == (second > first), (first, second)


def test_further_work_overtakes_only_an_early_stop_and_undoes_no_rollback():
    stopped = result(10).signed_by(OWNER, RUN)
    assert overtakes(result(100), stopped, total_tokens=100)
    assert not overtakes(result(10), stopped, total_tokens=100)
    assert not overtakes(result(100), stopped, total_tokens=10)
    assert not overtakes(result(100), result(10, rollback=7).signed_by(OWNER, RUN), total_tokens=100)


def test_strangers_can_pass_on_only_the_result_that_the_owner_signed():
    taken = [offer for offer in WORST_FIRST if is_preferred(offer, WORST_FIRST[0], is_trusted=False)]
    assert taken == WORST_FIRST[-1:]


@pytest.mark.parametrize(
    "offer",
    [
        result(best=(40, 1.0), text="other"),
        result(200, amendment=5),
        RunResult(amendment=0, final=[None]),
    ],
)
def test_results_on_other_text_or_of_another_amendment_are_not_compared(offer):
    assert not is_preferred(offer, result(), is_trusted=True)


@pytest.mark.parametrize(
    "forged",
    [
        result().signed_by(FRIEND, RUN),
        result().signed_by(OWNER, RUN).model_copy(update={"best": tips(5)}),
        result().signed_by(OWNER, RUN).model_copy(update={"amendment": 1}),
        result(final=tips(1) + tips(2)),
    ],
)
def test_a_forged_or_misshapen_result_is_refused(forged):
    with pytest.raises(BadMessage):
        parse_result(forged.model_dump_json().encode(), RUN)


def test_a_later_amendment_makes_the_stored_result_obsolete(tmp_path):
    signed = result(best=(40, 1.0)).signed_by(OWNER, RUN)
    save_result(RunStore(tmp_path), signed)
    write_together(RunStore(tmp_path).stopped_file(RunStore(tmp_path).schedule().number, 500))
    assert (load_result(RunStore(tmp_path), RUN), RunStore(tmp_path).stopped_tokens()) == (signed, 500)
    (tmp_path / "amendment.json").write_text(json.dumps({"changes": {"number": 1}}))
    assert (load_result(RunStore(tmp_path), RUN), RunStore(tmp_path).stopped_tokens()) == (None, 0)
