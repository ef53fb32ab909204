"""hivemind.Optimizer 1.1 with local updates: peers train on their own and average their parameters once an epoch.

https://learning-at-home.readthedocs.io/en/latest/modules/optim.html.
The first peer writes its addresses to a file in the swarm's folder, and the others wait for it: the lab's hosts share
their disk. 8-bit codecs are not used: with numpy 2.4, hivemind 1.1.12 fails in them without a message.
"""

import contextlib
import ctypes
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from benches.systems import process

MADDRS = "hivemind.maddrs"
MATCHMAKING_S = 3.0
TIMEOUT_S = 60.0
"""Without timeouts, a silent peer blocks the others forever"""
CHUNK_S = 30.0
"""Timeout within an all-reduce. The default is the matchmaking time, which a slow link can exceed"""
LINGER_S = 3.0
"""Time for other peers to fetch the end of the last round; without it they would continue alone forever"""
SHUTDOWN_S = 15.0
PR_SET_PDEATHSIG = 1


def settings(hivemind: Any, num_peers: int) -> dict[str, Any]:
    """The arguments of hivemind.Optimizer that do not depend on the work."""
    return dict(
        run_id="bench",
        use_local_updates=True,
        matchmaking_time=MATCHMAKING_S,
        averaging_timeout=TIMEOUT_S,
        allreduce_timeout=TIMEOUT_S,
        next_chunk_timeout=CHUNK_S,
        load_state_timeout=TIMEOUT_S,
        # in the background it gains nothing: with local updates the next step waits for it all the same
        delay_state_averaging=False,
        state_averaging_compression=hivemind.compression.Float16Compression(),
        averager_opts={"target_group_size": num_peers},
    )


def shut_down(optimizer: Any, dht: Any) -> None:
    family = _children()
    process.within(SHUTDOWN_S, optimizer.shutdown)
    process.within(SHUTDOWN_S, dht.shutdown)
    _end_children(family)


def start_dht(hivemind: Any, file: Path, ip: str, *, first: bool) -> Any:
    """Started before torch is busy: it forks."""
    initial = [] if first else process.published(file).split()
    dht = hivemind.DHT(initial_peers=initial, host_maddrs=[f"/ip4/{ip}/tcp/0"], start=True)
    if first:
        process.publish(file, "\n".join(str(maddr) for maddr in dht.get_visible_maddrs()))
    return dht


def in_child() -> None:
    """In the DHT's and the averager's process: end when asked to, and when this peer is killed (Linux)."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _children() -> list[psutil.Process]:
    return psutil.Process().children(recursive=True)


def _end_children(gone: Sequence[psutil.Process] = ()) -> None:
    """`gone`: processes that may have exited by themselves and left something behind."""
    children = _children()
    for child in children:
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()
    psutil.wait_procs(children, timeout=SHUTDOWN_S)
    for pid in {os.getpid(), *(child.pid for child in [*children, *gone])}:  # shared tensors outlive who shared them
        for file in Path("/dev/shm").glob(f"torch_{pid}_*"):
            file.unlink(missing_ok=True)
