"""Tasks that nobody awaits."""

import asyncio
import contextlib
import inspect

import pytest

from simulators.simulated_swarm import play
from swarm.network.wire.background_tasks import CANCEL_ATTEMPTS, BackgroundTasks, cancel_and_wait


def test_a_coroutine_that_is_stopped_before_it_begins_is_closed():
    async def scenario():
        tasks, notice = BackgroundTasks(), asyncio.sleep(60)
        tasks.spawn(notice)
        await tasks.stop()
        assert inspect.getcoroutinestate(notice) == inspect.CORO_CLOSED and not tasks

    asyncio.run(scenario())


@pytest.mark.parametrize(("lost", "ends"), [(1, True), (CANCEL_ATTEMPTS, False)])
def test_a_task_that_loses_cancellations_is_cancelled_again_and_then_abandoned(lost, ends):
    async def stubborn():
        for _ in range(lost):
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def scenario():
        task = asyncio.create_task(stubborn())
        await asyncio.sleep(0)
        await cancel_and_wait([task])
        assert task.cancelled() == ends

    play(scenario())
