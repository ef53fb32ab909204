"""Finds the results in a commit that exceed the limit that every holder derives from the state (result_size.py)."""

from __future__ import annotations

import math

import torch

from swarm.averaging.commits.messages import Commit
from swarm.averaging.state import result_size
from swarm.averaging.state.global_state import GlobalState
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import RunConfig
from swarm.errors import BadMessage


class OversizedResult(BadMessage):
    """A commit has results that no honest reducer makes."""

    def __init__(self, reducers: set[str]) -> None:
        super().__init__("a commit with a result that is far too large")
        self.reducers = reducers


def check_sizes(run: RunConfig, base: GlobalState, commit: Commit, average: torch.Tensor) -> None:
    """Raises OversizedResult. `average`: the commit's results, fp32 [numel]."""
    proposal, tokens = commit.proposal, [contributor.tokens for contributor in commit.contributors]
    limit = result_size.TOLERATED * result_size.size_limit(run, base, tokens)
    if limit < math.inf and (
        reducers := {
            proposal.reducer_of(part)
            for part in proposal.parts
            if result_size.size_of(average[part.start * BLOCK_VALUES : part.end * BLOCK_VALUES]) > limit
        }
    ):
        raise OversizedResult(reducers)
