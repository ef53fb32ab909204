"""A peer knows after a crash who has trained with it."""

import asyncio
import random

from simulators.faults.loop import play
from swarm.averaging.commits.colleagues import MAX_COLLEAGUES, Colleagues
from swarm.home.run_store import RunStore
from swarm.peer.join.restore import COLLEAGUES_PAUSE_S, load_colleagues, save_colleagues_forever


def test_the_first_one_is_saved_at_once_and_the_most_recent_ones_are_kept(tmp_path):
    async def scenario(loop):
        colleagues, crowd = Colleagues(), [f"peer{number}" for number in range(MAX_COLLEAGUES)]
        saving = loop.create_task(save_colleagues_forever(RunStore(tmp_path), colleagues))
        await asyncio.sleep(1)
        assert load_colleagues(RunStore(tmp_path)) == []
        colleagues.add(["a", "b"])
        await asyncio.sleep(1)
        assert load_colleagues(RunStore(tmp_path)) == ["a", "b"]
        colleagues.add(crowd[2:])
        colleagues.add(["a", crowd[0]])
        await asyncio.sleep(COLLEAGUES_PAUSE_S)
        assert load_colleagues(RunStore(tmp_path)) == [*crowd[2:], "a", crowd[0]]
        saving.cancel()

    play(scenario, random.Random(0))
