"""The released program opens what this one writes, and the other way round."""

from __future__ import annotations

import torch
from swarm.network.keys import Keypair
from swarm.network.records import Tip

from swarm.averaging.state.contributor_history import Entry
from swarm.averaging.state.global_state import GlobalState
from swarm.train.storage import state_file
from tests.compat.released import run_in

ADA = Keypair(bytes(32)).peer_id
REWRITE = """
import sys
from pathlib import Path
from swarm.train import state_file
old, new = map(Path, sys.argv[1:])
fragment, head = state_file.head_in(old)
state = state_file.read(old, fragment=fragment, head=head, numel=256, num_buffers=1)
state_file.write(new, state)
print(fragment, state.version, state.tokens, state.digest)
"""


def test_a_state_with_credit_goes_through_the_released_program(released, tmp_path):
    """Which leaves out the credit: it begins again with what the contributor history knows."""
    state = GlobalState(
        3, 42, 1000, torch.ones(256), (torch.zeros(256),), (Entry(ADA, 42, 10, 300),), {ADA: 900, "others": 100}
    )
    state_file.write_state(tmp_path / "old", state)
    said = run_in(released, "-c", REWRITE, str(tmp_path / "old"), str(tmp_path / "new"))
    assert said.split() == ["3", "42", "1000", state.digest]
    tip = Tip(version=42, digest=state.digest, tokens=1000)
    credit = [
        state_file.read_state(tmp_path / name, fragment=3, tip=tip, numel=256, num_buffers=1).credit
        for name in ("old", "new")
    ]
    assert credit == [state.credit, {ADA: 300, "others": 700}]
