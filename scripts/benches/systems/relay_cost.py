"""Homes that need a relay, and a transfer through iroh between two of them, with this program's TLS and framing."""

import json
import subprocess
import sys
from pathlib import Path

from wanlab.lab import Lab
from wanlab.topology import Topology, parse

from benches.labpeer import DidNotFinish, popen


def homes(*names: str, up: str, down: str, nat: str | None = "symmetric") -> Topology:
    """Homes behind routers that change ports, and a public host `relay`."""
    hosts = {name: {"up": up, "down": down, "latency": "20ms"} | ({"nat": nat} if nat else {}) for name in names}
    return parse({"network": "192.52.193.0/24", "hosts": hosts | {"relay": {"up": 0, "down": 0, "latency": "5ms"}}})


def transfer(lab: Lab, folder: Path, megabytes: int, *, of_sender: str, of_receiver: str) -> dict[str, float]:
    """From the lab's first host to its second, each with these relays. Raises DidNotFinish."""
    command = [sys.executable, "-m", "benches.systems.relay_peer", str(folder)]
    with popen(lab, lab.hosts[0], [*command, of_sender], stdout=subprocess.PIPE, text=True) as sender:
        try:
            if not (peer_id := sender.stdout.readline().strip()):
                raise DidNotFinish("the sender did not start")
            receiver = popen(
                lab, lab.hosts[1], [*command, of_receiver, peer_id, str(megabytes)], stdout=subprocess.PIPE
            )
            output, _ = receiver.communicate()
        finally:
            sender.kill()
    if receiver.returncode:
        raise DidNotFinish("the transfer failed")
    return json.loads(output)
