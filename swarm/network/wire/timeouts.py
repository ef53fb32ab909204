"""The timeout that all coroutines of the package use. A lint rule in pyproject.toml bans those of asyncio.

Before Python 3.12, `asyncio.wait_for` loses a cancellation that arrives together with the result, so a cancelled loop
runs forever. `asyncio.timeout` misbehaves in a cancelled task before Python 3.11.3, and Debian 12 has 3.11.2.
"""

from collections.abc import Awaitable
from typing import cast

import wait_for2


async def wait_for[T](awaitable: Awaitable[T], timeout_s: float | None) -> T:
    """Like `asyncio.wait_for` of Python 3.12: raises `asyncio.TimeoutError`, and never loses a cancellation."""
    return cast(T, await wait_for2.wait_for(awaitable, timeout_s))
