"""Changes to the program within the processes of a story. Each one is a context manager."""

import contextlib
import functools
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import IO, Any
from unittest import mock

from simulators.forked import Forked
from swarm.host.own_process import ARGUMENTS_VARIABLE


@contextlib.contextmanager
def without_new_interpreters(main: Callable[[Sequence[str]], int]) -> Iterator[None]:
    """A follower forks its peers, and a peer restarts within its process. Importing torch again would cost more than
    the rest of a story. `main` runs a command of swarm."""
    from swarm.groups import follower
    from swarm.peer import process
    from swarm.peer.supervision import restart

    def fork(*, env: dict[str, str], **_: Any) -> Forked:
        del env[restart.PARENT_VARIABLE]  # its parent is the fork server
        child = Forked(
            main, ["peer", *shlex.split(env.pop(ARGUMENTS_VARIABLE))], enter=functools.partial(_enter_session, env)
        )
        for streams in ((child.stdout, sys.stdout), (child.stderr, sys.stderr)):
            threading.Thread(target=_copy_lines, args=streams, daemon=True).start()
        return child

    with (
        mock.patch("multiprocessing.forkserver.ForkServer.ensure_running"),  # the server of this process is used
        mock.patch.object(follower, "subprocess", SimpleNamespace(Popen=fork, DEVNULL=subprocess.DEVNULL)),
        mock.patch.object(process, "_replace_process", lambda old: process.launch(restart.resume_config(old))),
    ):
        yield


@contextlib.contextmanager
def trusting_stale_copies() -> Iterator[None]:
    """Removes the safeguards of the owner's commands, to show that the stories depend on them."""
    with (
        mock.patch("swarm.peer.result.agreement.overtakes", return_value=False),
        mock.patch("swarm.mailbox.owner_mailbox.OwnerMailbox.collect", return_value=0),
        mock.patch("swarm.cli.remove._fetch_last_copy"),
        mock.patch("swarm.export.run_export.keep_replaced"),
    ):
        yield


def adding_stale_work() -> contextlib.AbstractContextManager[Any]:
    """Removes the safeguard that discards stale work."""
    from simulators.faults.reverts import harmful_reunions

    return harmful_reunions()


def _enter_session(environment: Mapping[str, str]) -> None:
    os.setsid()
    os.environ.update(environment)


def _copy_lines(source: IO[str], target: IO[str]) -> None:
    for line in source:
        print(line, end="", file=target, flush=True)
