"""Tasks that nobody awaits."""

import asyncio
import inspect

from swarm.network.wire.background_tasks import BackgroundTasks


def test_a_coroutine_that_is_stopped_before_it_begins_is_closed():
    async def scenario():
        tasks, notice = BackgroundTasks(), asyncio.sleep(60)
        tasks.spawn(notice)
        await tasks.stop()
        assert inspect.getcoroutinestate(notice) == inspect.CORO_CLOSED and not tasks

    asyncio.run(scenario())
