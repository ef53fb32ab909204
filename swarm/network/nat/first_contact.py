"""Checks the addresses of a join command while the libraries load, so that the user learns of a wrong address at once
and not after the join timeout."""

import contextlib
import math
import socket
import threading
from collections.abc import Callable, Iterator, Sequence

from swarm.events import Warning
from swarm.network.wire.interfaces import interface_addresses, usable_addresses
from swarm.network.wire.relay_address import is_relayed

FIRST_CONTACT_S, FIRST_CONTACTS = 4.0, 8
_TOPIC = "initial peers"


def lacks_network(maddrs: Sequence[str]) -> bool:
    """Whether all these peers are on other machines while this machine is offline."""
    if not maddrs or usable_addresses():
        return False
    own = {"localhost", *(str(ip) for _, ip in interface_addresses())}
    return not any(host in own or host.startswith("127.") for host in (maddr.split("/")[2] for maddr in maddrs))


@contextlib.contextmanager
def warn_if_unreachable(maddrs: Sequence[str], emit: Callable[[Warning], None], *, timeout_s: float) -> Iterator[None]:
    """Wraps the join. Warns if no address accepts a connection, and clears the warning if the join succeeds."""
    problems: list[str] = []
    lock = threading.Lock()
    is_over = False

    def look(maddr: str) -> None:
        problem = _problem(maddr)
        with lock:
            if problem and not is_over:
                problems.append(problem)
                if len(problems) == len(maddrs):
                    how_long = "until it is" if math.isinf(timeout_s) else f"for {timeout_s:.0f} s"
                    advice = f"Is that peer running? Retrying {how_long}"
                    emit(Warning(f"{'; '.join(problems)}. {advice}", _TOPIC))

    for maddr in maddrs[:FIRST_CONTACTS]:
        threading.Thread(target=look, args=(maddr,), name="first contact", daemon=True).start()
    try:
        yield
    finally:
        with lock:
            is_over = True
    if maddrs and len(problems) == len(maddrs):
        emit(Warning("this peer has started", _TOPIC, is_over=True))


def _problem(maddr: str) -> str:
    _, kind, host, transport, port, *_ = maddr.split("/")
    try:
        if transport == "tcp" and kind != "dnsaddr" and not is_relayed(maddr):
            socket.create_connection((host, int(port)), FIRST_CONTACT_S).close()
    except ConnectionRefusedError:
        return f"{host} refuses connections to port {port}"
    except socket.gaierror, UnicodeError:
        return f"the host name {host} cannot be resolved"
    except OSError as error:
        return f"{host} does not answer on port {port} ({error.strerror or error})"
    return ""
