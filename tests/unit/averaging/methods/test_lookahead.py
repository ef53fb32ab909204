from functools import partial

import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger


def test_the_ledger_keeps_the_drift_on_top_of_the_merge_base(make_run, layout):
    def state(version):
        """Its merge base is 9 times its version."""
        ones = torch.ones(layout.numel)
        return GlobalState(0, version, version, 10 * version * ones, (2 * version * ones,))

    def working():
        ledger.write_pending_updates()
        return parameters["matrix"].unique().item()

    parameters = dict(layout.views(state(1).weights))
    merge_base = partial(method_of(make_run(long_run=True, lookahead=True)).merge_base, layout=layout)
    ledger = Ledger(state(1), Drift(layout, parameters), merge_base=merge_base)
    assert working() == 9
    parameters["matrix"] += 0.5
    offered = ledger.contribute("round", 2)
    assert dict(layout.views(offered.values))["matrix"].unique().item() == -0.5
    ledger.mark_sent("round", offered.values.clone)
    parameters["matrix"] += 0.25
    ledger.apply(state(2), "round", included=True)
    assert working() == 18.25
    ledger.undo_commit()
    assert working() == 9.75
    ledger.adopt(state(4), absorbed=["round"])
    assert working() == 36.25
    ledger.discard_drift()
    assert working() == 36


def test_what_was_not_sent_stays_in_the_working_weights(layout):
    zeros = torch.zeros(layout.numel)
    parameters = dict(layout.views(zeros.clone()))
    ledger = Ledger(GlobalState(0, 0, 0, zeros, ()), Drift(layout, parameters))
    parameters["matrix"] += 1.25
    sent = ledger.contribute("first", 1).values.round()
    ledger.mark_sent("first", sent.clone)
    ledger.apply(GlobalState(0, 1, 1, -3 * sent, ()), "first", included=True)
    ledger.write_pending_updates()
    assert parameters["matrix"].unique().item() == 3.25
    second = ledger.contribute("second", 2)
    assert second.values.equal(0.25 * sent)
