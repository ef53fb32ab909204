"""The orders with which the first rank of a node directs the others.

They travel on local sockets, and not in collectives. So a rank can wait for one as long as the first rank pauses or
downloads, without running into the timeout of NCCL, and a step pays for no further collective. The job's process group
is used only directly after an order, when all ranks are known to take part.
"""

import contextlib
import json
import os
import secrets
import socket
import threading
import zlib
from collections.abc import Iterator
from multiprocessing.connection import Client, Connection, Listener
from typing import Any

import torch
import torch.distributed as dist

from swarm.errors import ConfigError, SwarmError, one_line

KEY_BYTES, ADDRESS_BYTES = 32, 256


class RankLost(SwarmError):
    """A rank has ended or is elsewhere in the script, so the node cannot go on."""

    def __init__(self, why: str) -> None:
        do = "look for an error of another rank, and start the job again. All ranks must call step() and finish()"
        super().__init__("the ranks of this node have lost each other", why=why, do=do)


class Ranks:
    """The processes of a node. All of them must create it together, with the device of their collectives.

    The constructor raises ConfigError if the job runs on several hosts."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.count = dist.get_world_size()
        self.is_first = dist.get_rank() == 0
        self._caller: int | None = None
        """The thread that is in a `call`"""
        if not self.agree(f"{socket.gethostname()} {os.environ.get('GROUP_RANK')}"):
            raise ConfigError(
                "this job runs on several hosts",
                why="its first rank could be on another one at each start, without the peer's home folder",
                do="start a job on each host, and invite each as a peer",
            )
        self._links: list[Connection[Any, Any]] | None = self._accept() if self.is_first else self._connect()
        """To all other ranks, or to the first one"""

    def _accept(self) -> list[Connection[Any, Any]]:
        key = secrets.token_bytes(KEY_BYTES)
        with Listener(backlog=self.count, authkey=key) as listener:
            self._share(key + os.fsencode(str(listener.address)))
            return [listener.accept() for _ in range(1, self.count)]

    def _connect(self) -> list[Connection[Any, Any]]:
        content = self._share(b"")
        return [Client(os.fsdecode(content[KEY_BYTES:].rstrip(b"\0")), authkey=content[:KEY_BYTES])]

    def _share(self, content: bytes) -> bytes:
        values = torch.tensor(list(content.ljust(KEY_BYTES + ADDRESS_BYTES, b"\0")), dtype=torch.uint8)
        return bytes(self.merged(values).tolist())

    @property
    def is_open(self) -> bool:
        return self._links is not None and dist.is_initialized()

    @property
    def are_listening(self) -> bool:
        """Whether the other ranks take orders. They do not at the exit of the script, or from another thread."""
        return self._caller == threading.get_ident() and self.is_open

    @contextlib.contextmanager
    def call(self, name: str, signal: int) -> Iterator[int]:
        """Wraps a call that all ranks make together. Each passes the number of a signal that it has received, or 0,
        and the first rank gets the highest."""
        if self.is_first:
            for other_name, other_signal in self.receive():
                if other_name != name:
                    raise RankLost(f"the first rank is in {name}(), and another one in {other_name}()")
                signal = max(signal, other_signal)
        else:
            self.send(name, signal)
        self._caller = threading.get_ident()
        try:
            yield signal
        finally:
            self._caller = None

    def send(self, *message: Any) -> None:
        """Send a name and its arguments, from the first rank to all others, or to the first one."""
        content = json.dumps(message).encode()
        with self.communicating() as links:
            for link in links:
                link.send_bytes(content)

    def receive(self) -> list[list[Any]]:
        """Wait for a message from each rank that this one sends to."""
        with self.communicating() as links:
            messages = [json.loads(link.recv_bytes()) for link in links]
            if None in messages:
                raise EOFError
        return messages

    @contextlib.contextmanager
    def communicating(self) -> Iterator[list[Connection[Any, Any]]]:
        """Raise RankLost if a message or a collective fails. The ranks are then out of step for good."""
        if self._links is None or not dist.is_initialized():
            raise RankLost("an earlier error or destroy_process_group has ended their collectives")
        try:
            yield self._links
        except (EOFError, OSError, RuntimeError) as error:
            self.close()
            raise RankLost(one_line(error) if isinstance(error, RuntimeError) else "a rank has left") from error

    def merged(self, values: torch.Tensor) -> torch.Tensor:
        """Return what the ranks have written into a tensor of zeros, each into its own part."""
        values = values.to(self.device)
        dist.all_reduce(values.view(torch.uint8))  # A sum of bytes and zeros keeps every bit, in any dtype.
        return values

    def collect(self, *numbers: float) -> torch.Tensor:
        """Return these numbers of all ranks, with a row for each rank."""
        table = torch.zeros(self.count, len(numbers), dtype=torch.float64, device="cpu")
        table[dist.get_rank()] = table.new_tensor(numbers)
        return self.merged(table).cpu()

    def agree(self, text: str) -> bool:
        """Return whether all ranks have passed the same text."""
        return len(set(self.collect(zlib.crc32(text.encode())).flatten().tolist())) == 1

    def close(self) -> None:
        """Make each rank that waits for this one raise RankLost. Any thread may call it, also twice."""
        links, self._links = self._links or [], None
        for link in links:
            with link, contextlib.suppress(OSError):
                link.send_bytes(b"null")  # The forked workers of a DataLoader would keep the socket open.
