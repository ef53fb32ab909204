"""Passes an invitation through magic-wormhole, for a code that is short enough to read out.

The code is the password of a key exchange, so the server sees only ciphertext, and a stranger gets one guess. There is
no default server: the user names one. Twisted's reactor cannot be restarted, so a process has one transfer.
"""

import argparse
import concurrent.futures
import re
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from swarm.errors import ConfigError, NetworkError, one_line
from swarm.host.libraries.installation import require
from swarm.host.pasted import plain_word

APP_ID = "swarm-train/invitation/1"
PUBLIC_SERVER = "public"
SEND_TIMEOUT_S, RECEIVE_TIMEOUT_S, CLOSE_TIMEOUT_S = 600.0, 60.0, 5.0
_RECEIPT = b"received"
_SERVER_HELP = f"a ws:// or wss:// address, or {PUBLIC_SERVER} for the server of the magic-wormhole project"


def add_wormhole_option(parser: argparse.ArgumentParser, purpose: str) -> None:
    parser.add_argument("--wormhole", metavar="SERVER", help=f"{purpose}, through this server: {_SERVER_HELP}")


def is_spoken_code(text: str) -> bool:
    return re.fullmatch("[0-9]{1,9}(-[a-z]{1,20}){1,8}", plain_word(text).lower()) is not None


def send_by_code(text: str, *, server: str, on_code: Callable[[str], None]) -> None:
    """Wait until someone has fetched `text` with the code that `on_code` gets. Raises SwarmError."""

    async def send(wormhole: Any) -> bytes:
        wormhole.allocate_code()
        on_code(await wormhole.get_code())
        wormhole.send_message(text.encode())
        return bytes(await wormhole.get_message())

    _transfer(send, server, SEND_TIMEOUT_S)


def receive_by_code(code: str, *, server: str | None) -> str:
    """Receive an invitation by a spoken code. Raises SwarmError."""
    if not is_spoken_code(code):
        raise ConfigError("--wormhole needs a code, such as 7-guitarist-revenge", do="for a word, leave it out")
    if server is None:
        raise ConfigError(
            "a spoken code needs --wormhole SERVER",
            why="swarm contacts no server that you have not named",
            do=f"add the server that the sender used: {_SERVER_HELP}",
        )

    async def receive(wormhole: Any) -> bytes:
        wormhole.set_code(plain_word(code).lower())
        message = bytes(await wormhole.get_message())
        wormhole.send_message(_RECEIPT)
        return message

    return _transfer(receive, server, RECEIVE_TIMEOUT_S).decode(errors="replace")


def _transfer(exchange: Callable[[Any], Awaitable[bytes]], server: str, timeout_s: float) -> bytes:
    if server != PUBLIC_SERVER and not re.fullmatch(r"wss?://[\w.\[\]:-]+(/[!-~]*)?", server):
        raise ConfigError(f"--wormhole must be {_SERVER_HELP}", why=f"got {server!r}")
    require("wormhole", "a spoken code", distribution="magic-wormhole")
    import wormhole
    from twisted.internet import defer
    from twisted.internet import reactor as default_reactor
    from wormhole.cli.public_relay import RENDEZVOUS_RELAY
    from wormhole.errors import WrongPasswordError

    reactor: Any = default_reactor
    url = RENDEZVOUS_RELAY if server == PUBLIC_SERVER else server
    result = concurrent.futures.Future[bytes]()

    async def run() -> bytes:
        connection = wormhole.create(APP_ID, url, reactor)
        try:
            return await exchange(connection)
        finally:  # closing delivers the last message
            await connection.close().addTimeout(CLOSE_TIMEOUT_S, reactor).addErrback(lambda _: None)

    def start() -> None:
        defer.ensureDeferred(run()).addCallbacks(result.set_result, lambda failure: result.set_exception(failure.value))

    reactor.callWhenRunning(start)
    # not on the main thread, where the reactor would swallow Ctrl+C
    thread = threading.Thread(target=reactor.run, kwargs={"installSignalHandlers": False}, daemon=True)
    thread.start()
    try:
        return result.result(timeout_s)
    except WrongPasswordError:
        raise NetworkError(
            "the code was wrong",
            why="it was mistyped, or someone else tried to guess it",
            do="a code allows one attempt: make a new one with swarm invite",
        ) from None
    except concurrent.futures.TimeoutError:
        raise NetworkError(
            f"the other side did not use this code within {timeout_s:.0f} s",
            do="run both commands at the same time, with the same server; make a new code with swarm invite",
        ) from None
    except Exception as error:  # twisted and autobahn raise many kinds
        raise NetworkError(
            f"cannot use the wormhole server {url}", why=one_line(error), do="check its address, or send the word"
        ) from None
    finally:
        reactor.callFromThread(reactor.stop)
        thread.join(CLOSE_TIMEOUT_S)
