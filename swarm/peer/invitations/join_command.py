"""The command with which a friend joins, emitted at the start and whenever this peer's addresses change."""

import contextlib
import os
import shlex

from swarm.config.describe import model_name
from swarm.errors import HomeError
from swarm.events import Bus, NewAddress, Ready
from swarm.home.address_key import with_key
from swarm.home.home import Home
from swarm.host.hub.gated_models import access_note
from swarm.host.libraries.installation import install_and_join
from swarm.host.program import default_home, start_words
from swarm.network.network import Network
from swarm.network.wire.maddr import join_command, who_can_join
from swarm.peer.invitations.inviting import KEYLESS_NOTE, may_invite
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.join.run_folder import join_command_note


class JoinCommand:
    def __init__(self, entry: SwarmEntry, network: Network, home: Home, bus: Bus) -> None:
        self._entry = entry
        self._network = network
        self._home = home
        self._bus = bus
        self._told: set[str] = set()

    @property
    def is_announced(self) -> bool:
        return bool(self._told)

    def announce(self) -> None:
        """Emit the command if it has changed."""
        run = self._entry.run
        network = self._network
        maddrs = self._entry.connection.join_maddrs()
        keys = network.membership.keys
        join = join_command(maddrs, key=keys.printed)
        if set(join.split()) == self._told:
            return
        with contextlib.suppress(HomeError):  # a full disk; only `swarm invite` needs them
            self._home.remember_join_maddrs(maddrs)
        invite = start_words("invite")
        has_own_home = self._home.path != default_home().expanduser().absolute() or "SWARM_HOME" in os.environ
        if has_own_home and run.access is not None and run.access.owner == network.peer_id:
            invite += f" --home {shlex.quote(str(self._home.path))}"  # it is typed in another terminal
        notes = [who_can_join(maddrs), access_note(run), KEYLESS_NOTE if keys.is_keyless else ""]
        self._bus.emit(
            (NewAddress if self._told else Ready)(
                run_id=run.run_id,
                peer_id=network.peer_id,
                maddrs=[with_key(maddr, keys.printed) for maddr in network.maddrs],
                join=join,
                invite="" if network.membership.is_open else invite,
                to_add=join_command_note(run),
                install=install_and_join(join),
                model=model_name(run),
                note=" ".join(filter(None, notes)),
                can_invite=may_invite(run, self._home, network.peer_id),
            )
        )
        self._told = set(join.split())
