"""Keeps a join command in the home folder until it has worked, so that a start without arguments tries it again."""

import contextlib
import dataclasses
import json
import re

from swarm.config import PeerConfig
from swarm.errors import SwarmError
from swarm.home.home import Home
from swarm.host.files import atomic_write
from swarm.units import maddr_problem

INVITATION_FILE = "invitation.json"


def keep_invitation(config: PeerConfig, home: Home, run_id: str | None) -> None:
    """Store a join command that has not worked yet. `run_id`: of the run that the command is for, if it names one.
    Raises HomeError."""
    kept = {"initial_peers": config.initial_peers, "ticket": config.ticket, "run_id": run_id}
    atomic_write(home.path / INVITATION_FILE, json.dumps(kept, indent=1).encode())


def forget_invitation(home: Home) -> None:
    with contextlib.suppress(OSError):
        (home.path / INVITATION_FILE).unlink(missing_ok=True)


def with_kept_invitation(config: PeerConfig, home: Home) -> PeerConfig:
    """The kept join command in place of a command that names no peers, unless that resumes another run."""
    if config.new_swarm or config.initial_peers:
        return config
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError, SwarmError):
        kept = json.loads((home.path / INVITATION_FILE).read_bytes())
        maddrs, ticket, run_id = list(kept["initial_peers"]), kept["ticket"], kept["run_id"]
        is_valid = not any(maddr_problem(maddr, needs_peer_id=True) for maddr in maddrs)
        if is_valid and (config.run_id or home.last_run_id) in (None, run_id):
            ticket = config.ticket or (ticket and str(ticket))
            return dataclasses.replace(config, initial_peers=maddrs, ticket=ticket, run_id=run_id)
        if is_valid and ticket and re.fullmatch("[a-z0-9-]+", run_id):
            home.notes.append(f"this home folder also has an unused invitation. To join that run: --run-id {run_id}")
    return config
