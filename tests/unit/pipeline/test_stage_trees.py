"""Stages that compute rows as prefix trees have the loss and the gradients of the full rows."""

import pytest
import torch

from swarm.model.fragments import FragmentSpec, TensorSpec, block_of_each, find_blocks
from swarm.model.recompute import recompute_blocks
from swarm.model.stage import Stage
from swarm.pipeline.compute import StageCompute
from tests.unit.model.compute.test_compact_rows import CHATS, small
from tests.unit.model.parts_support import TREE_FAMILIES

TOKENS, SEGMENTS = CHATS[0][:1], CHATS[1][:1]
NODES = 17


def train(family, uses_trees, *, recompute=False):
    """(loss and gradients, tokens that each of the two stages computed)."""
    stages, lengths = [], {}
    for index, trees in enumerate(uses_trees):
        model = small(family, vocab_size=1024, tie_word_embeddings=False)
        held = {name: one for name, one in model.named_parameters() if block_of_each(model)[name] == index}
        tensors = tuple(TensorSpec(name, tuple(one.shape), False) for name, one in held.items())
        fragments = {index: FragmentSpec(index, (index, index + 1), tensors)}
        stages.append(StageCompute(Stage(model, index, index + 1), fragments, held, uses_trees=trees))
        block = model.get_submodule(find_blocks(model)[0])[index]
        block.register_forward_pre_hook(lambda block, args: lengths.update({block: args[0].shape[1]}))
        if recompute:
            recompute_blocks(model.train())
    first, last = stages
    hidden = first.forward(0, TOKENS, start=0, end=1, tokens=TOKENS.numel(), segments=SEGMENTS, ids=TOKENS)
    loss, gradient = last.loss(0, hidden, TOKENS, start=1, end=2, segments=SEGMENTS)
    first.backward(0, gradient)
    for stage in stages:
        stage.gradients.accumulate(0)
    return (loss, first.gradients.take(0), last.gradients.take(1)), list(lengths.values())


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", sorted(TREE_FAMILIES))
def test_trees_change_no_result(family):
    (wanted, _), (found, lengths) = train(family, (False, False)), train(family, (True, True))
    torch.testing.assert_close(found, wanted, atol=1e-5, rtol=1e-4)
    assert lengths == [NODES, NODES]


@pytest.mark.parametrize("uses_trees", [(True, False), (False, True)])
def test_a_neighbor_may_compute_full_rows(uses_trees):
    (wanted, _), (found, lengths) = train("llama", (False, False)), train("llama", uses_trees, recompute=True)
    torch.testing.assert_close(found, wanted, atol=1e-5, rtol=1e-4)
    assert sorted(lengths) == [NODES, TOKENS.numel()]
