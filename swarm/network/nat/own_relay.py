"""A peer's use of its relay: follows the user's choice while the peer runs, and explains what does not connect."""

import asyncio
from pathlib import Path

from swarm.config import PeerConfig
from swarm.events import Bus, Check, Warning
from swarm.home.home import Home
from swarm.host.system import shell_word
from swarm.network.nat.relay_choice import chosen_relay, relay_notice, store_relay, stored_relay
from swarm.network.nat.relayed_links import RelayedLinks
from swarm.network.wire.maddr import located_forwarders, maddr_scope
from swarm.network.wire.relay_address import relay_in

CHECK_RELAY_S = 2.0
_UNREACHABLE = "this machine cannot reach the relay: check your connection and firewall, or ask the relay's operator"


class OwnRelay:
    """The relay at which this peer can be reached.

    `run_id`: of the run that the peer expects, if any. Raises SwarmError."""

    def __init__(self, config: PeerConfig, home: Home, run_id: str | None, bus: Bus) -> None:
        self._home = home.path
        self._maddrs = config.initial_peers
        self._bus = bus
        store_relay(home.path, config.relay)
        stored = stored_relay(home.run_folder(run_id, make=False)) if run_id else ""
        self._invited = relay_in(config.initial_peers) or stored
        if self._invited and config.relay not in (None, "off"):
            self._invited = config.relay

    @property
    def relay(self) -> str:
        return chosen_relay(self._home, self._invited)

    def save(self, folder: Path) -> None:
        """Keep the invitation's relay in the run's folder, for a start without arguments. Raises SwarmError."""
        if self.relay:
            store_relay(folder, self._invited)

    async def stay_online(self, links: RelayedLinks) -> None:
        """Keep this peer connected to its relay. The choice is read again and again, because `swarm invite` changes
        it."""
        announced, was_online = "", True
        while True:
            if (relay := self.relay) != announced:
                self._bus.emit(Check("relay", f"{relay_notice(relay)} --relay off ends this." if relay else "off", 0.0))
                await links.use(announced := relay)
            if (is_online := not relay or await links.go_online()) != was_online:
                self._bus.emit(
                    Warning("the relay answers again" if is_online else _UNREACHABLE, "relay", is_over=is_online)
                )
            was_online = is_online
            await asyncio.sleep(CHECK_RELAY_S)

    async def join_advice(self, links: RelayedLinks) -> str:
        """Who must do what if nobody has answered; empty if the network is not the likely reason."""
        if relay := relay_in(self._maddrs):
            if not links.relay:
                return f"the invitation needs a relay, which you have turned off: add --relay {shell_word(relay)}"
            return "" if await links.go_online() else _UNREACHABLE
        if max(map(maddr_scope, [*self._maddrs, *located_forwarders(self._maddrs)]), default=0) == 2:
            return (
                "this invitation works only in its sender's network. If you are elsewhere, ask them for a new one from "
                "swarm invite --relay public. Otherwise ask them to start their peer"
            )
        return ""
