"""Real checkpoints, and the files of their states."""

import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import Checkpoint, write_checkpoint
from swarm.checkpoint.state_io import StateReader, write_state
from swarm.home.run_store import RunStore
from swarm.store.garbage import open_objects
from swarm.store.models import Wanted, model_at, newest_model
from swarm.store.references import Reference, write_spare


def write_into(folder, checkpoint, *, num_fragments):
    """`folder` is one of the folders of references in a run's folder."""
    return write_checkpoint(RunStore(folder.parent), checkpoint, num_fragments=num_fragments, into=folder)


def write_weights(folder, run, tokens, *, trainer="A" * 30, numel=4):
    """A model with four values per fragment."""
    credit = {trainer: tokens} if tokens else {}
    states = [GlobalState(index, 1, tokens, torch.ones(numel), (), credit=credit) for index in range(run.fragments)]
    return write_into(folder, Checkpoint(states), num_fragments=run.fragments)


def add_spare(store, state):
    """Returns its file."""
    write_state(path := open_objects(store).path(state.digest), state)
    write_spare(store, state)
    return path


def newest_of(store, run):
    return newest_model(store, Wanted(run.fragments))


def read_states(path, numels, *, num_fragments, num_buffers, store=None):
    """Of the checkpoint at `path`."""
    reader = StateReader(numels, num_buffers, store)
    return reader.states(model_at(RunStore(path.parents[1]), path, Wanted(num_fragments, numels, verify=reader.read)))


def file_of(path, fragment=0):
    """The file with a fragment of the checkpoint at `path`."""
    checkpoint = Reference.read(RunStore(path.parents[1]), path)
    return next(checkpoint.file_of(entry) for entry in checkpoint.entries if entry.fragment == fragment)


def object_names(folder):
    """Of all files in the objects of the run's `folder`."""
    return sorted(path.name for path in RunStore(folder).objects.glob("*"))


def flip_bit(file, position=-1):
    """In a new file, since a process may have mapped the old one."""
    content = bytearray(file.read_bytes())
    content[position] ^= 1
    file.unlink()
    file.write_bytes(content)
