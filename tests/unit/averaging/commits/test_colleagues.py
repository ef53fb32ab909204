"""Peers that wait for the first round count as colleagues only after an interruption in the first rounds."""

import torch

from swarm.averaging.commits.colleagues import Colleagues
from swarm.averaging.state.contributor_history import PRESENT_VERSIONS, Entry
from swarm.averaging.state.global_state import GlobalState
from swarm.config import DataConfig, ModelConfig, RunConfig

RUN = RunConfig(name="colleagues", model=ModelConfig(config={"model_type": "gptj"}), data=DataConfig(stdlib=True))


def test_peers_that_have_not_trained_are_saved_only_during_the_first_rounds():
    colleagues, saved = Colleagues(), []
    colleagues.on_new = lambda: saved.append(colleagues.to_save())
    colleagues.expect(["friend"])
    colleagues.expect(["idle"])
    assert saved[-1] == ["friend", "idle"] and not list(colleagues)
    for version in range(1, PRESENT_VERSIONS + 2):
        assert saved[-1] == ["friend", "idle"]
        colleagues.on_commit(RUN, GlobalState(0, version, 100, torch.zeros(1), (), (Entry("friend", version, 9, 9),)))
        colleagues.expect(["late"])
    assert saved[-1] == list(colleagues) == ["friend"]
