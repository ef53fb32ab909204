"""A disk that fills during the download of a state that fits into memory."""

import asyncio

from simulators.faults.files import LimitedSpool
from swarm.averaging.catch_up.backlog import Lag
from swarm.averaging.catch_up.download import StateShape, ask_offer
from swarm.averaging.catch_up.transfer import Transfer
from swarm.averaging.commits.request_windows import CHUNKS_IN_FLIGHT
from swarm.averaging.context import RoundContext
from swarm.averaging.state.saved_states import SavedStates
from swarm.events import Bus
from swarm.store.objects import Objects
from swarm.train.boundary import Boundary
from tests.unit.averaging.catch_up.test_download import Wire, donor_of, same_bits, state_of


def test_the_download_continues_in_memory_with_a_warning(make_run, keys):
    state = state_of()
    shape = StateShape.of(state)
    wire = Wire({"a": donor_of(state)})
    spool = LimitedSpool(free=state.num_bytes // 2)
    events = []

    async def download():
        context = RoundContext(
            make_run(), keys[0], wire, wire, Boundary(), Bus(events.append), saved=SavedStates(Objects(spool))
        )
        transfer = Transfer(context, Lag(shape, None, 0.0), ["a"], uses_disk=True)
        await transfer.begin(await ask_offer(wire, "a", shape))
        await transfer.fetch(lambda done, total: None)
        return await transfer.load()

    assert same_bits(asyncio.run(download()), state)
    assert "continues in memory" in events[0].text and not spool.sizes("")
    assert wire.chunks["a"] <= state.num_chunks + CHUNKS_IN_FLIGHT, "what is on the disk is not fetched again"
