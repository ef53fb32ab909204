"""The state that a peer begins with: from its own checkpoints and spare copies, from other peers, or the run's
start."""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.commits.colleagues import Colleagues
from swarm.averaging.context import RoundContext
from swarm.averaging.spares.initial_model import InitialModel
from swarm.averaging.spares.last_holders import UNKNOWN_HOLDER, Holder
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.averaging.state.saved_states import SNAPSHOT
from swarm.checkpoint import checkpoint
from swarm.checkpoint.autosave import position_after
from swarm.checkpoint.resume_state import PausedState
from swarm.checkpoint.spare_disk import SpareDisk
from swarm.checkpoint.state_io import SavedFiles, StateReader
from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.host.hardware.stay_awake import stay_awake
from swarm.host.spool import SCRATCH_PREFIX, DiskSpool
from swarm.model.specs import FragmentSpec
from swarm.network.network import Network
from swarm.peer.join.company_file import load_holders
from swarm.peer.reports.stage_map import format_stage
from swarm.store.garbage import RunObjects, copies_budget_bytes
from swarm.store.models import Wanted, newest_model
from swarm.store.state_file import file_bytes
from swarm.units import format_count

COLLEAGUES_PAUSE_S = 10.0
"""The pause between two writes of the colleagues. In a large swarm, every commit has new contributors"""


@dataclass(frozen=True)
class LocalWeights:
    """The weights with which a peer arrives. Mappings with numbers as keys have the fragments that it holds."""

    fragments: Sequence[FragmentSpec]
    """All fragments of the run"""
    parameters: Mapping[str, torch.nn.Parameter]
    states: dict[int, GlobalState]
    """The states at version 0. `restore_state` empties this field: the averager has the states, and frees each with its
    first round"""
    valid_starts: Mapping[int, bool]
    """Whether each of `states` is the run's initial state"""
    spares_fit: bool = True
    """Whether there is memory to keep spare copies up to date"""
    saved: checkpoint.Checkpoint | None = None
    """The newest checkpoint, if it has been opened already. `restore_state` empties it too"""
    initial_model: InitialModel | None = None
    """Without it, lost fragments are not rebuilt."""


@dataclass(frozen=True)
class RestoredState:
    averager: Averager
    summary: str
    """How far the model is and where it comes from; on a second line, for `-v`, the versions"""
    stream_position: dict[str, Any] = field(default_factory=dict)
    """Where this peer was in its text"""
    paused: PausedState | None = None
    """What a clean stop has saved. It is None in `sync` runs, which have neither drift nor inner optimizers"""
    saved_tokens: int = 0
    """The progress of the checkpoint that the peer has started from"""


def _is_source_of_initial_states(run: RunConfig, peer_id: str) -> bool:
    """Whether the run trains all weights of a model from this peer's folder, which no other peer can read."""
    is_owner = run.access is not None and run.access.owner == peer_id
    return is_owner and bool(run.extras_digest) and run.model.source is None and run.model.lora is None


def _last_holders(store: RunStore, fragments: Collection[int], *, resumed: Collection[int]) -> dict[int, Holder]:
    """If a stage resumes, other peers must have held the fragments that its checkpoints lack."""
    stored = load_holders(store)
    others = [index for index in fragments if index not in resumed and (resumed or index in stored)]
    return {index: stored.get(index, UNKNOWN_HOLDER) for index in others}


def restore_state(
    held: LocalWeights,
    context: RoundContext,
    network: Network,
    store: RunStore,
    *,
    spare_disk: int | None,
    rebuilds: bool,
) -> RestoredState:
    """Bring the held fragments to the swarm's newest state. Raises SwarmError where a newer state exists and no peer
    can give it. `spare_disk`: bytes for spare copies, as in `PeerConfig`."""
    run = context.run
    num_buffers = outer_step.num_buffers(context.run)
    layouts = {fragment.index: fragment_layout(fragment) for fragment in held.fragments}
    numels = {index: layout.numel for index, layout in layouts.items()}
    checkpoint_bytes = sum(state.num_bytes for state in held.states.values())
    spool = DiskSpool(store.catch_up, reserved_bytes=checkpoint_bytes)
    for prefix in ".", SCRATCH_PREFIX:
        spool.remove(*spool.sizes(prefix))
    objects = RunObjects(store, reserved_bytes=checkpoint_bytes)
    for index in layouts.keys() - held.states:
        objects.release(f"{SNAPSHOT}{index}-")
    context = replace(context, spool=spool, saved=SavedFiles(objects))
    room_bytes = copies_budget_bytes(spare_disk, store, checkpoint_bytes=checkpoint_bytes)
    if _is_source_of_initial_states(run, network.peer_id):
        unheld = (file_bytes(numels[index], num_buffers) for index in numels if index not in held.states)
        room_bytes = max(room_bytes, sum(unheld))
    disk = SpareDisk(store, room_bytes=room_bytes, numels=numels, num_buffers=num_buffers, bus=context.bus)
    reader = StateReader({index: numels[index] for index in held.states}, num_buffers, context.states)
    saved = held.saved or checkpoint.load_newest(store, reader, num_fragments=run.fragments, warn=context.bus.warn)
    states = {state.fragment: state for state in saved.states} if saved is not None else {}
    for index in sorted(numels.keys() - states):  # this peer may have held it before
        if index in held.states:
            found = newest_model(store, Wanted(run.fragments, [index], verify=reader.read))
            states |= {state.fragment: state for state in reader.states(found)}
            continue
        for stored in newest_model(store, Wanted(run.fragments, [index])).states:
            if index not in disk.tips() or disk.tips()[index].tokens < stored.tokens:
                disk.keep(stored)
    del reader
    if not held.spares_fit:
        disk.stop_offering_space()
    for state in states.values():
        if state is not held.states[state.fragment]:
            layouts[state.fragment].write(state.weights, held.parameters)
    held.states.update(states)
    saved_tokens = min(state.tokens for state in held.states.values())

    paused = PausedState(store, bus=context.bus) if run.averaging.method.has_inner_steps else None
    position = saved.stream if saved is not None else {}
    last_holders = _last_holders(store, layouts.keys(), resumed=states.keys())

    async def join() -> tuple[Averager, int]:
        nonlocal position
        averager = Averager(
            context,
            layouts,
            held.states,
            held.parameters,
            commits=saved.commits if saved is not None else {},
            invalid_starts=[index for index in held.states if not held.valid_starts[index] and index not in states],
            keep_left_history=partial(checkpoint.keep_left_history, store, run.fragments),
            spare_store=disk,
            specs=held.fragments,
            initial_model=held.initial_model,
        )
        averager.last_holders.resume(last_holders, rebuilds=rebuilds)
        context.colleagues.add(load_colleagues(store))
        context.spawn(save_colleagues_forever(store, context.colleagues))
        if paused is not None:  # before the download, which finds out what became of open contributions
            resumed = await asyncio.to_thread(paused.resume_ledgers, averager.ledgers())
            position = resumed or position
        downloaded = await averager.sync_all()
        for ledger in averager.ledgers().values():  # training begins at the merge base
            await context.at_boundary(ledger.write_pending_updates)
        return averager, downloaded

    with stay_awake():
        averager, downloaded = network.run(join())
    saved_versions = {index: state.version for index, state in held.states.items()}
    reached = {state.fragment: state.version for state in averager.states()}
    position = position_after(store, saved_versions, reached) or position
    versions = ", ".join(str(state.version) for state in averager.states())
    spare = [state.fragment for state in averager.states() if state.digest != held.states[state.fragment].digest]
    rebuilt = averager.rebuilt
    if rebuilt:
        layers = format_stage(rebuilt, [fragment.blocks for fragment in held.fragments])
        origin = f"the trained weights of {layers} were lost, and have been rebuilt"
    elif downloaded:
        origin = f"downloaded {downloaded} fragment{'' if downloaded == 1 else 's'} from others"
    elif any(state.num_replayed_steps for state in averager.states()):
        origin = "from this peer's checkpoint and the rounds since"
    else:
        own = "this peer's checkpoint" if states else "a spare copy of this peer's"
        origin = f"from {own}" if states or spare else "nothing is trained yet"
    held.states.clear()
    if saved is not None:
        saved.states.clear()  # or the disk space of its files would never be freed
    one = " (no second peer could confirm it)" if averager.synchronizer.sources.attested_by_one else ""
    tokens = min(state.tokens for state in averager.states())
    model = f"the model after {format_count(tokens)} tokens" if tokens else "the initial model"
    summary = f"{model}: {origin}{one}\nversions of the fragments: {versions}"
    return RestoredState(averager, summary, position, paused, saved_tokens)


def load_colleagues(store: RunStore) -> list[str]:
    return store.colleagues.read_words()


async def save_colleagues_forever(store: RunStore, colleagues: Colleagues) -> None:
    """Keep the peers that have trained with this one in the run's folder."""
    colleagues.has_grown.clear()  # those that it has now came from the file
    while True:
        await colleagues.has_grown.wait()
        colleagues.has_grown.clear()
        await asyncio.to_thread(store.colleagues.write_soon, "\n".join(colleagues))
        await asyncio.sleep(COLLEAGUES_PAUSE_S)
