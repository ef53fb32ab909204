"""Keeps the peers that have trained with this one (averaging/commits/colleagues.py) in a run's folder."""

import asyncio

from swarm.averaging.commits.colleagues import Colleagues
from swarm.home.run_store import RunStore

WRITE_PAUSE_S = 10.0
"""in a large swarm every commit has new contributors"""


def load_colleagues(store: RunStore) -> list[str]:
    return store.colleagues.read_words()


async def save_colleagues_forever(store: RunStore, colleagues: Colleagues) -> None:
    has_grown = asyncio.Event()
    colleagues.on_new = has_grown.set
    while True:
        await has_grown.wait()
        has_grown.clear()
        await asyncio.to_thread(store.colleagues.write_soon, "\n".join(colleagues))
        await asyncio.sleep(WRITE_PAUSE_S)
