"""`python -m swarm.peer` in the process of the tests."""

import os
import signal
from collections.abc import Iterator

import pytest

from swarm import peer
from tests.cheap_peers import cheap_peers
from tests.swarm.support import RunPeer


@pytest.fixture
def run_peer(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[RunPeer]:
    """`python -m swarm.peer` in this process: its exit code and what it wrote to stderr."""
    for name in [name for name in os.environ if name.startswith("SWARM_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SWARM_MDNS", "off")
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}

    def run(*arguments: object) -> tuple[int, str]:
        with cheap_peers():
            code = peer.main([str(argument) for argument in arguments])
        return code, capsys.readouterr().err

    yield run
    for number, handler in handlers.items():
        signal.signal(number, handler)
