"""What the peers of hivemind and torchft share in `bench.py own-loop`."""

import threading

import pytest
from benches.systems import process


def test_a_peer_finds_the_interface_of_its_address() -> None:
    assert process.interface_of("127.0.0.1").startswith("lo")
    with pytest.raises(SystemExit, match=r"192\.0\.2\.1"):
        process.interface_of("192.0.2.1")


def test_waiting_times_out() -> None:
    assert process.within(60.0, lambda: None)
    assert not process.within(0.05, threading.Event().wait)
    assert not process.within(60.0, lambda: 1 // 0)
