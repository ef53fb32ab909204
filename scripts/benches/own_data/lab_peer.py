"""`python -m benches.own_data.lab_peer URL,URL TOKENS_PER_S COMMAND ...` is a paced peer (tuning/paced_peer.py) for
which the lab's relays take the place of the public ones."""

from __future__ import annotations

import runpy
import sys

from swarm.network.transport import iroh_tunnel
from swarm.peer.options import peer_options

if __name__ == "__main__":
    program = [sys.executable, "-m", __spec__.name, *sys.argv[1:3]]
    urls = sys.argv.pop(1).split(",")
    iroh_tunnel.public_urls = lambda: urls
    # A pause replaces the process, which must keep the relays and the pace.
    plain_command = peer_options.peer_command
    peer_options.peer_command = lambda config: [*program, "peer", *plain_command(config)[3:]]
    runpy.run_module("benches.tuning.paced_peer", run_name="__main__")
