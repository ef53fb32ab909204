"""A disk that fills during the download of a state that fits into memory."""

import asyncio
import errno
from types import SimpleNamespace
from unittest import mock

from swarm.averaging.catch_up.partial_state import StateInFile
from swarm.averaging.catch_up.transfer import Transfer


def test_the_download_continues_in_memory_with_a_warning():
    events = []
    context = SimpleNamespace(states=SimpleNamespace(download_spool=None), windows=None, emit=events.append)
    transfer = Transfer(context, SimpleNamespace(shape=None), ["donor"], uses_disk=True)
    fetch = mock.AsyncMock(side_effect=[OSError(errno.ENOSPC, "full"), None])
    transfer._download = SimpleNamespace(fetch=fetch, missing={3})
    on_disk = transfer._partial = mock.create_autospec(StateInFile, instance=True)
    asyncio.run(transfer._fetch_chunks(print))
    on_disk.move_to_memory.assert_awaited_once_with({3})
    assert fetch.call_args.args[0] is on_disk.move_to_memory.return_value
    assert "continues in memory" in events[0].text
