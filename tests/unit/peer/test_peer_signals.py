"""The signal that makes a peer write the stacks of its threads."""

import subprocess
import sys

import pytest

BUSY_PROCESS = """
import os, signal, threading
from swarm.peer.supervision.peer_signals import Stop

def descend(depth):
    return sum(descend(depth - 1) for _ in range(2)) if depth else 1

def compute():
    while True:
        descend(8)

def ask_for_stacks():
    for _ in range(300):
        os.kill(os.getpid(), signal.SIGUSR1)

Stop().install()
threading.Thread(target=compute, daemon=True).start()
assert callable(signal.getsignal(signal.SIGUSR1)), "only a handler in Python holds the GIL"
ask_for_stacks()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGUSR1")
def test_a_busy_process_writes_its_stacks_and_goes_on():
    done = subprocess.run([sys.executable, "-c", BUSY_PROCESS], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    assert " in compute" in done.stderr and " in ask_for_stacks" in done.stderr
