"""The process of a rendezvous peer without a run: `swarm peer --role rendezvous` in a home folder that has none."""

import contextlib
import math
import os
import shlex
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarm.config import PeerConfig
from swarm.errors import ConfigError, NetworkError
from swarm.events import TOLD_TO_STOP, Activity, Bus, Check, Left, NewAddress, Ready
from swarm.features import run_callbacks
from swarm.home.home import Home
from swarm.peer.process_shell import open_log_and_socket
from swarm.peer.steering import Steering
from swarm.peer.supervision.peer_signals import Interrupted, Stop
from swarm.ui.console import make_ui
from swarm.ui.status import activity_line
from swarm.units import format_bytes, format_number_of
lazy from swarm.network.wire.interfaces import listen_choices
lazy from swarm.network.wire.maddr import best_maddrs, host_and_port, is_public

if TYPE_CHECKING:
    from swarm.network.network import Network

_POLL_S = 0.25
_ADDRESSES_S = 15.0
_MEMORY_BYTES = 2**29
"""A small server can spare this much. It limits the uploads to the mailbox that are in memory at once."""
_NO_PUBLIC_ADDRESS = (
    "This machine has no public address. If it has one outside, as cloud machines do, add "
    "--listen /ip4/0.0.0.0/tcp/PORT --announce /ip4/ADDRESS/tcp/PORT."
)


def is_rendezvous_without_run(config: PeerConfig) -> bool:
    if config.role != "rendezvous" or config.new_swarm or config.initial_peers or config.run_id:
        return False
    home = Path(config.home).expanduser()
    return bool(config.mailbox) or not home.is_dir() or Home.open(home, exclusive=False).last_run_id is None


def serve_as_rendezvous(config: PeerConfig, on_ready: Callable[[], object]) -> int:
    """Serve until a stop is requested, and return the exit code. Only on the main thread. Raises SwarmError."""
    if config.no_introductions or config.rendezvous:
        option = "--rendezvous" if config.rendezvous else "--no-introductions"
        raise ConfigError(
            f"{option} is not for a rendezvous peer without a run",
            why="its job is to be reachable itself and to connect others",
            do="leave it out",
        )
    stop = Stop()
    bus = Bus()
    stop.install()
    with Home.open(config.home) as home, contextlib.ExitStack() as stack:
        steering = stack.enter_context(contextlib.closing(Steering(config, home.path)))
        steering.start()
        screen = make_ui("json" if config.ui == "json" else "plain", sys.stdout, verbose=config.verbose)
        bus.listen(stack.enter_context(contextlib.closing(screen)))
        peer = _RendezvousPeer(home, steering, stop, bus)
        open_log_and_socket(stack, home, bus, peer.handle_command)
        with contextlib.suppress(Interrupted):
            peer.run(on_ready)
        bus.emit(Left(TOLD_TO_STOP))
    return 0


class _RendezvousPeer:
    def __init__(self, home: Home, steering: Steering, stop: Stop, bus: Bus) -> None:
        self._home = home
        self._steering = steering
        self._stop = stop
        self._bus = bus
        self._callbacks = run_callbacks()
        self._activity = Activity("starting")
        self._maddrs: list[str] = []
        self._forwarded_bytes = 0

    def run(self, on_ready: Callable[[], object]) -> None:
        with self._stop.at_once():
            from swarm.network.network import Network  # hivemind takes seconds to import
            from swarm.network.wire.keys import Keypair
        while not self._stop.asked:
            if reason := self._steering.pause_reason():
                self._show(Activity("paused", reason))
                time.sleep(_POLL_S)
                continue
            network = Network(Keypair(self._home.key_bytes()), memory_bytes=_MEMORY_BYTES, bus=self._bus)
            try:
                self._start(network)
                on_ready()
                self._serve(network)
            finally:
                network.stop()

    def _start(self, network: Network) -> None:
        config = self._steering.config
        home = self._home
        listen = config.listen or next(listen_choices(home.listen_port))
        network.run(network.start_as_rendezvous(folder=home.path, listen=listen, announce=config.announce))
        for callback in self._callbacks:
            network.run(callback.on_rendezvous(network, home, config, self._bus))
        network.run(network.accept_links())
        port = next((place[1] for place in map(host_and_port, network.maddrs) if place is not None), None)
        if port is not None and not config.listen:
            home.remember_listen_port(port)
        if port is not None and config.open_port:
            network.open_port(port, lambda text: self._bus.emit(Check("router", text, 0.0)))
        self._announce_address(network)

    def _serve(self, network: Network) -> None:
        refreshed_at = time.monotonic()
        while not self._stop.asked and not self._steering.pause_reason():
            if not network.daemon_alive() and not self._stop.follows():
                raise NetworkError("the libp2p daemon has exited", why="something killed p2pd", do="start again")
            network.endpoint.limit_upload(self._steering.config.max_upload or math.inf)
            self._forwarded_bytes = network.endpoint.forwarded_bytes
            peers = format_number_of(len(network.endpoint.linked_peers()), "peer")
            links = format_number_of(len(network.forwarder), "link")
            self._show(Activity("serving", f"{peers}, and forwarding {links}"))
            if time.monotonic() - refreshed_at > _ADDRESSES_S:
                refreshed_at = time.monotonic()
                network.run(network.refresh_addresses())
                self._announce_address(network)
            time.sleep(_POLL_S)

    def _announce_address(self, network: Network) -> None:
        best = best_maddrs(network.maddrs)
        public = [maddr for maddr in best if is_public(maddr)]
        maddrs = public or best
        if maddrs == self._maddrs:
            return
        event = NewAddress if self._maddrs else Ready
        self._bus.emit(
            event(
                run_id="",
                peer_id=network.peer_id,
                maddrs=network.maddrs,
                join=shlex.join(["python", "-m", "swarm.peer", "--new-swarm", "--rendezvous", *maddrs]),
                to_add="It starts a run through this peer, on a model and data of their choice.",
                note="" if public else _NO_PUBLIC_ADDRESS,
            )
        )
        self._maddrs = maddrs

    def _show(self, activity: Activity) -> None:
        if activity != self._activity:
            self._activity = activity
            self._bus.emit(activity)

    def handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a command of the user, on any thread, and return the status. Raises SwarmError."""
        steering = self._steering
        activity = self._activity
        steering.execute(request, finish=self._stop.ask)
        lines = [activity_line(activity), f"forwarded {format_bytes(self._forwarded_bytes)}"]
        for callback in self._callbacks:
            lines += callback.rendezvous_lines()
        return {
            "activity": {"state": activity.state, "text": activity.text},
            "maddrs": self._maddrs,
            "pid": os.getpid(),
            "lines": [*lines, *self._maddrs],
            "forwarded_bytes": self._forwarded_bytes,
            "pause": steering.pause_reason(),
            "limits": steering.limits(),
        }
