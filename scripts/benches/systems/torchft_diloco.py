"""torchft 0.2: DiLoCo with a lighthouse that knows who takes part.

https://github.com/meta-pytorch/torchft. Every peer is a replica group of one process. What it needs beyond its
documentation: a TCPStore of its own for each group, and a host name that the others can reach. The Manager takes one,
its checkpoint server asks socket.gethostname(), so that is answered with the address, in this process only.
"""

import argparse
import os
import shutil
import socket
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

from benches.systems import process

PORT = 29510
TIMEOUT_S = 60.0
JOIN_S = 30.0
"""that the lighthouse waits for a living peer that is not there yet; less than TIMEOUT_S, or the others give up"""
LEAVE_S = 5.0
QUIET = "RUST_LOG=warn"
"""it writes several lines a round otherwise"""
LIGHTHOUSE = Path(shutil.which("torchft_lighthouse") or Path(sys.executable).parent / "torchft_lighthouse")


def lighthouse_command() -> list[str]:
    quorum = ["--min_replicas", "1", "--quorum_tick_ms", "100", "--join_timeout_ms", str(round(JOIN_S * 1000))]
    return ["env", QUIET, str(LIGHTHOUSE), "--bind", f"0.0.0.0:{PORT}", *quorum]


def start_manager(
    options: argparse.Namespace, load: Callable[[dict[str, Any]], None], save: Callable[[], dict[str, Any]]
) -> tuple[Any, Any]:
    """Returns the Manager and its store, which the caller must keep. Call it before torchft is imported."""
    ip, timeout = options.ips[options.number], timedelta(seconds=TIMEOUT_S)
    socket.gethostname = lambda: ip  # it is the default of an argument, too
    os.environ["GLOO_SOCKET_IFNAME"] = process.interface_of(ip)
    os.environ.update([QUIET.split("=")])
    from torch.distributed import TCPStore
    from torchft import Manager, ProcessGroupGloo

    store = TCPStore(ip, 0, is_master=True, wait_for_workers=False, timeout=timeout)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timeout),
        min_replica_size=1,
        use_async_quorum=False,
        timeout=timeout,
        quorum_timeout=timeout,
        connect_timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=ip,
        store_port=store.port,
        lighthouse_addr=f"http://{options.ips[0]}:{PORT}",
        replica_id=f"peer-{options.number}",
        hostname=ip,
        init_sync=False,  # all draw the same weights from one seed
        load_state_dict=load,
        state_dict=save,
    )
    return manager, store
