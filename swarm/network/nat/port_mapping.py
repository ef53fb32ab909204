"""`--open-port`: asks the home router to forward this peer's port (UPnP, by miniupnpc), and removes the mapping at the
end.

The mapping is a lease that is renewed, so that it also ends after a peer was killed.
"""

import contextlib
import ipaddress
import threading
from collections.abc import Callable
from typing import Any

from swarm.errors import NetworkError, one_line

MAPPING_LEASE_S, MAPPING_RENEW_S, ROUTER_SEARCH_MS, ROUTER_S = 600, 30.0, 1000, 10.0


class PortMapping:
    """Keeps a port mapped, on a thread of its own, until it is closed.

    Waits some seconds for the router's first answer. `say` gets each new result."""

    def __init__(self, port: int, say: Callable[[str], None]) -> None:
        self.maddrs: list[str] = []
        """The outside address, without a peer id, while the router forwards it"""
        self._port = port
        self._say = say
        self._router: Any = None
        self._asked = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_open, name="router", daemon=True)
        self._thread.start()
        self._asked.wait(ROUTER_S)

    def close(self) -> None:
        self._closed.set()
        self._thread.join(ROUTER_S)

    def _keep_open(self) -> None:
        said = ""
        while not self._closed.is_set():
            try:
                host = self._map()
                self.maddrs, text = [f"/ip4/{host}/tcp/{self._port}"], f"it forwards {host} port {self._port}"
            except Exception as error:  # miniupnpc raises plain Exceptions
                self.maddrs, text = [], f"the port is not open: {one_line(error)}"
            if text != said:
                self._say(said := text)
            self._asked.set()
            self._closed.wait(MAPPING_RENEW_S)
        if self._router is not None:
            with contextlib.suppress(Exception):  # then the lease runs out
                self._router.deleteportmapping(self._port, "TCP")

    def _map(self) -> str:
        """Create or renew the mapping, and return the router's external address."""
        import miniupnpc

        router = miniupnpc.UPnP()
        router.discoverdelay = ROUTER_SEARCH_MS
        try:
            router.discover()
            router.selectigd()
        except Exception:
            raise NetworkError("no router answers. Allow UPnP in its settings, or forward the port there") from None
        outside = ipaddress.IPv4Address(router.externalipaddress())
        if not outside.is_global:
            raise NetworkError(f"the router's own address, {outside}, is behind another NAT. Use IPv6 or a VPN")
        router.addportmapping(self._port, "TCP", router.lanaddr, self._port, "swarm", "", MAPPING_LEASE_S)
        self._router = router
        return str(outside)
