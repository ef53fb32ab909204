"""Who holds what has one notation, and observers learn the layers from peers that they do not trust."""

import asyncio
from types import SimpleNamespace

import pytest

from swarm.events import Progress
from swarm.peer.reports.layer_exchange import ask_blocks
from swarm.peer.reports.stage_map import describe_stages, format_stage, held_stages
from swarm.ui.dashboard import Dashboard
from swarm.ui.status import answer_rows

BLOCKS = [(0, 1), (1, 4), (4, 7), (7, 8)]


@pytest.mark.parametrize(
    ("fragments", "blocks", "text"),
    [
        ([0], BLOCKS, "layer 1"),
        ([1, 2], BLOCKS, "layers 2-7"),
        ([3, 0, 200], BLOCKS, "layers 1, 8"),
        ([], BLOCKS, "no layers"),
        ([1, 2], [], "fragments 1-2"),
    ],
)
def test_stage_is_named_by_its_layers(fragments, blocks, text):
    assert format_stage(fragments, blocks) == text


def test_stages_and_gaps_are_listed_in_the_order_of_the_layers():
    holders = [("last\x1b", [3, 9]), ("rendezvous", []), *((name, [0, 1]) for name in "abcde")]
    assert describe_stages(held_stages(holders, 4), BLOCKS) == [
        "layers 1-4: a, b, c and 2 more",
        "layers 5-7: no peer",
        "layer 8: last?",
    ]


def test_list_of_stages_is_bounded():
    texts = describe_stages(held_stages([("a", [index]) for index in range(100)], 100), [])
    assert len(texts) == 17 and texts[-1] == "and 84 more"


@pytest.mark.parametrize("stages", [["layers 1-8: you, ada"], ["layers 1-4: you", "layers 5-8: ada"]])
def test_status_shows_the_holders_and_the_panel_does_if_the_model_is_split(stages):
    dashboard = Dashboard()
    dashboard(Progress(1, 2, 3.0, 4.0, 2, stages=stages))
    assert f"stages: {'  '.join(stages)}" in dashboard.lines()
    assert (("stages", "  ".join(stages)) in answer_rows(dashboard.state)) == (len(stages) > 1)


@pytest.mark.parametrize(
    ("layers", "blocks"),
    [([1, 3, 3, 1], BLOCKS), ([1, 3], []), ([1, 0, 1, 1], []), ([1, 1, 1, 10**12], []), ("1234", []), (None, [])],
)
def test_only_valid_layer_counts_are_accepted(layers, blocks):
    async def call(*_, **__):
        return {"layers": layers}, b""

    assert asyncio.run(ask_blocks(SimpleNamespace(call=call), "peer", 4)) == blocks
