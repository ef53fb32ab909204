"""Decides whether a peer contacts a relay: only one that its user has chosen, or has named by using an invitation."""

import contextlib
from pathlib import Path

from swarm.config.relay import is_relay_choice
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write
from swarm.host.libraries.installation import require
from swarm.network.wire.relay_address import PUBLIC_DOMAIN, PUBLIC_RELAYS

RELAY_FILE = RunStore.relay.path.name
"""In the home folder, the user's choice. In a run's folder, the relay of the invitation."""


def stored_relay(folder: Path) -> str:
    """A relay or `off`; empty if nothing valid is stored."""
    with contextlib.suppress(OSError, ValueError):
        if is_relay_choice(choice := (folder / RELAY_FILE).read_text(encoding="ascii").strip()):
            return choice
    return ""


def store_relay(folder: Path, choice: str | None) -> None:
    """Store the choice, if there is one. Raises SwarmError."""
    require_iroh(choice)
    if choice and choice != stored_relay(folder):
        atomic_write(folder / RELAY_FILE, choice.encode())


def require_iroh(choice: str | None) -> None:
    """Raise ConfigError if this choice needs the library and it is missing."""
    if choice and choice != "off":
        require("iroh", "connecting through a relay")


def chosen_relay(home: Path, invited: str = "") -> str:
    """The relay to use; empty for none. `invited`: the relay in the user's invitation."""
    choice = stored_relay(home)
    return "" if choice == "off" else invited or choice


def relay_notice(relay: str) -> str:
    """What users must know before their machine contacts this relay."""
    public = f"the public relays of n0, the makers of the iroh library ({PUBLIC_DOMAIN})"
    return (
        f"Peers that cannot connect directly use {public if relay == PUBLIC_RELAYS else f'the relay at {relay}'}. "
        "A relay sees IP addresses, peer ids and the amount of traffic, but no text or weights. "
        "iroh may ask your router to open a port."
    )
