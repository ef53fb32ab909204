"""A peer whose owner allows it little takes part all the same, as the way in and as a contributor, and keeps to it."""

import time
from pathlib import Path

import pytest

from swarm.events import Round
from swarm.network.wire import frames
from tests.swarm.support import peers_in_process, wait_until, write_run

RATE = 120_000


@pytest.mark.nightly
def test_upload_limited_peer_joins_rounds_within_its_limit(tmp_path: Path) -> None:
    run = write_run(tmp_path, averaging={"tokens_per_round": 4_000, "bits": 32})
    with peers_in_process() as make:
        thrifty = make(tmp_path / "thrifty", new_swarm=True, run=str(run), max_upload=RATE)
        thrifty.join()
        endpoint = thrifty.participant.network.endpoint
        thrifty.participant.start()
        began, before = time.monotonic(), endpoint.bytes_sent
        other = make(tmp_path / "other", initial_peers=thrifty.maddrs)
        other.join()  # all of its state comes from there
        other.participant.start()

        def shared() -> set[tuple[int, int]]:
            rounds = [event for event in list(thrifty.events) if isinstance(event, Round) and event.contributors == 2]
            return {(event.fragment, event.version) for event in rounds}

        wait_until(lambda: len(shared()) >= 4, timeout_s=120, what="four rounds of both")
        sent, took_s = endpoint.bytes_sent - before, time.monotonic() - began
        assert 200_000 < sent < RATE * (took_s + 1) + frames.FRAME_BYTES
        for peer in (other, thrifty):
            peer.participant.leave()
        assert thrifty.tips() == other.tips()
