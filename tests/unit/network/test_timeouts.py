"""A cancellation wins every race with a result or a timeout."""

import asyncio
import contextlib

import pytest

from swarm.network.wire.timeouts import wait_for


@pytest.mark.parametrize("iterations", range(6))
@pytest.mark.parametrize("rival", ["result", "error", "timeout"])
def test_a_cancellation_is_never_lost(rival, iterations):
    async def wait_and_continue(future):
        with contextlib.suppress(asyncio.TimeoutError, OSError):
            await wait_for(future, 1e-9 if rival == "timeout" else 60)
        await asyncio.sleep(1)

    async def scenario():
        future = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(wait_and_continue(future))
        await asyncio.sleep(0)
        if rival == "result":
            future.set_result(None)
        elif rival == "error":
            future.set_exception(OSError())
        for _ in range(iterations):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(scenario())
