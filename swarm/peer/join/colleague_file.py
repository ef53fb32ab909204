"""Keeps the peers that have trained with this one (averaging/commits/colleagues.py) in a run's folder."""

import asyncio

from swarm.averaging.commits.colleagues import Colleagues
from swarm.home.run_store import RunStore

WRITE_PAUSE_S = 10.0
"""In a large swarm, every commit has new contributors"""


def load_colleagues(store: RunStore) -> list[str]:
    return store.colleagues.read_words()


async def save_colleagues_forever(store: RunStore, colleagues: Colleagues) -> None:
    colleagues.has_grown.clear()  # those that it has now came from the file
    while True:
        await colleagues.has_grown.wait()
        colleagues.has_grown.clear()
        await asyncio.to_thread(store.colleagues.write_soon, "\n".join(colleagues))
        await asyncio.sleep(WRITE_PAUSE_S)
