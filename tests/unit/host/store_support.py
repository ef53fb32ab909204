"""Real checkpoints of a model with four values per fragment."""

import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.train.storage.checkpoint import Checkpoint, add_checkpoint


def write_weights(folder, run, tokens, *, trainer="A" * 30, numel=4):
    credit = {trainer: tokens} if tokens else {}
    states = [GlobalState(index, 1, tokens, torch.ones(numel), (), credit=credit) for index in range(run.fragments)]
    return add_checkpoint(folder, Checkpoint(states), num_fragments=run.fragments)


def flip_bit(file, position=-1):
    """In a new file, since the old one may have other hard links."""
    content = bytearray(file.read_bytes())
    content[position] ^= 1
    file.unlink()
    file.write_bytes(content)
