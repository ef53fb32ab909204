"""Socket operations that need care on some system."""

import re
import socket
import sys

from swarm.errors import NetworkError

_ANY_PORT = re.compile(r"/tcp/0+(?=/|$)")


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


def with_known_ports(listen: list[str], announce: list[str]) -> tuple[list[str], list[str]]:
    """Return both lists of addresses, in which an announced port 0 is replaced by the port on which the peer listens.
    If that is 0 too, a free one is chosen now, since libp2p takes both lists at its start. Raises NetworkError."""
    if not any(_ANY_PORT.search(maddr) for maddr in announce):
        return listen, announce
    known = []
    for maddr in listen:
        if _ANY_PORT.search(maddr):
            with bound_socket(maddr) as probe:
                maddr = _ANY_PORT.sub(f"/tcp/{probe.getsockname()[1]}", maddr)
        known.append(maddr)

    def with_port(maddr: str) -> str:
        of_family = [one for one in known if one.split("/")[1][-1] == maddr.split("/")[1][-1]]  # ip4 and dns4
        return _ANY_PORT.sub(f"/tcp/{(of_family or known)[0].split('/')[4]}", maddr)

    return known, [with_port(maddr) for maddr in announce]


def listen_error(listen: list[str], reason: str) -> NetworkError:
    return NetworkError(
        f"cannot listen on {', '.join(listen)}",
        why=f"another program uses that port, or the address is not this machine's ({reason})",
        do="choose another one with --listen, for example /ip4/0.0.0.0/tcp/0 for any free port",
    )


def nodelay_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Create a pair of sockets as `socket.socketpair` does, without Nagle's delay. On Windows that is a TCP connection,
    which would delay small writes."""
    one, other = socket.socketpair()
    if one.family == socket.AF_INET:
        for end in (one, other):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return one, other
