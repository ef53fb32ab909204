"""Socket operations that need care on some system."""

import socket
import sys

from swarm.errors import NetworkError


def bound_socket(maddr: str) -> socket.socket:
    """A TCP socket at this address, which no other program can share. Raises NetworkError."""
    parts = maddr.split("/")
    if len(parts) != 5 or parts[1] not in ("ip4", "ip6") or parts[3] != "tcp":
        raise listen_error([maddr], "only /ip4/HOST/tcp/PORT and /ip6/HOST/tcp/PORT are supported")
    made = None
    try:
        made = socket.socket(socket.AF_INET6 if parts[1] == "ip6" else socket.AF_INET)
        if sys.platform == "win32":  # there SO_REUSEADDR would let any program take the port over
            made.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        else:
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignore connections in TIME_WAIT
        if parts[1] == "ip6":
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        made.bind((parts[2], int(parts[4])))
    except (OSError, OverflowError, ValueError) as error:
        if made is not None:
            made.close()
        raise listen_error([maddr], str(error)) from None
    return made


def listen_error(listen: list[str], reason: str) -> NetworkError:
    return NetworkError(
        f"cannot listen on {', '.join(listen)}",
        why=f"another program uses that port, or the address is not this machine's ({reason})",
        do="choose another one with --listen, for example /ip4/0.0.0.0/tcp/0 for any free port",
    )


def nodelay_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Like `socket.socketpair`. On Windows that is a TCP connection, which would delay small writes."""
    one, other = socket.socketpair()
    if one.family == socket.AF_INET:
        for end in (one, other):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return one, other
