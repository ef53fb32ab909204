"""The home folder, which holds all that a peer stores (I7), apart from downloads in the Hugging Face cache.

    identity.key     32 random bytes, the Ed25519 seed of the peer id; mode 600, made once
    lock             locked while a peer runs: two peers with one identity would answer for each other
    state.json       addresses of all peers ever met, those through which others can join, the last ports and run
    runs/<run_id>/   the files of one run (home/run_store.py)

A swarm has no central server, so a peer can rejoin through any peer that it has met (I5). If state.json is lost, the
next start needs --initial-peers; if the key is lost, the peer gets a new id. Neither costs any weights.
"""

import contextlib
import json
import os
import re
import secrets
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from filelock import BaseFileLock, FileLock, Timeout

from swarm.errors import DiskFull, HomeError
from swarm.home.run_store import RUNS_FOLDER, RunStore
from swarm.host import system
from swarm.host.files import atomic_write, explain_os_error, others_may_read, write_together
from swarm.units import is_peer_name

KEY_BYTES = 32
MAX_ADDRESSES = 200
WINDOWS_PATH_CHARS = 259
LONGEST_INNER_PATH = 180
"""The most characters that the path of a file adds to that of its home folder"""
_RUN_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{12}")


GROUP_FOLDER = "group"


class HomeInUse(HomeError):
    """Another peer holds the lock of the home folder."""


class Home:
    """An opened home folder. `notes` holds a message for the user about each problem found in it.

    Use `Home.open`."""

    def __init__(self, path: Path, *, lock: BaseFileLock | None) -> None:
        self.path = path
        self.notes: list[str] = []
        self._lock_file = lock
        self._mutex = threading.Lock()  # several threads write to the state
        self._state = self._read_state()
        self._unwritten = False

    @classmethod
    def open(cls, path: str | Path, *, exclusive: bool = True) -> Home:
        """Open the folder, creating it if necessary, and lock it until `close`. Raises HomeError if it is not a
        writable folder, or is in use by another peer.

        `exclusive=False` is for programs that read while a peer runs (export): it creates and locks nothing."""
        folder = Path(path).expanduser().absolute()
        if not exclusive:
            if not folder.is_dir():
                raise HomeError(
                    f"there is no home folder {folder}",
                    why="no peer has been started with it",
                    do="start one first (swarm start --help), or give the folder of another one: --home DIR",
                )
            return cls(folder, lock=None)
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            _check_path_length(folder)
            lock = _take_lock(folder)
        except OSError as error:
            raise explain_os_error(error, f"cannot use the home folder {folder}") from None
        for leftover in folder.glob(".*.tmp"):  # left by a peer that was killed while it wrote
            with contextlib.suppress(PermissionError):
                leftover.unlink(missing_ok=True)
        return cls(folder, lock=lock)

    def close(self) -> None:
        if self._lock_file is not None:
            self._lock_file.release()
            self._lock_file = None

    def __enter__(self) -> Home:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def key_bytes(self) -> bytes:
        """The Ed25519 seed, 32 bytes. The peer that holds the lock creates it on first use. Raises HomeError if the
        file is damaged."""
        path = self.path / "identity.key"
        try:
            if not path.exists():
                if self._lock_file is None:
                    raise HomeError(f"there is no identity in {self.path}", do="start a peer there first")
                # the lock prevents concurrent creation; after a crash the key is complete or absent
                atomic_write(path, secrets.token_bytes(KEY_BYTES))
            key = path.read_bytes()
            if others_may_read(path):
                self._restrict(path)
        except OSError as error:
            raise explain_os_error(error, f"cannot read the identity {path}") from None
        if len(key) != KEY_BYTES:
            raise HomeError(
                f"the identity {path} is damaged",
                why=f"it has {len(key)} bytes, but a key has {KEY_BYTES}",
                do="restore a backup, or delete it: the peer then gets a new id and loses nothing else",
            )
        return key

    def _restrict(self, path: Path) -> None:
        with contextlib.suppress(OSError):  # a drive without permissions ignores or refuses this
            path.chmod(0o600)
        note = f"{path} could be read by other users; its permissions are now restricted"
        if others_may_read(path):
            note = (
                f"the permissions of {path} cannot be restricted, so other users of this computer could act as your "
                "peer. If you share it, choose a home folder on another drive"
            )
        if note not in self.notes:
            self.notes.append(note)

    def replace_key(self, key: bytes, tickets: Mapping[Path, bytes] | None = None, run_id: str | None = None) -> None:
        """Give this folder another identity, with the files that have its `tickets`, and with its last run. Raises
        HomeError, and then changes nothing."""
        assert self._lock_file is not None, "only the peer that holds the lock writes"
        state = self._state | {"last_run_id": run_id or self.last_run_id}
        write_together({self.path / "identity.key": key, **(tickets or {}), self.path / "state.json": _json(state)})
        self._state = state

    @property
    def address_book(self) -> list[str]:
        """Multiaddresses of the peers met so far, newest first, at most `MAX_ADDRESSES`."""
        return list(self._state["address_book"])

    def remember(self, maddrs: Iterable[str]) -> None:
        """Put these addresses at the front of the address book. Raises HomeError on a full disk; they stay in memory,
        and the next call tries to write them."""
        good = [maddr for maddr in maddrs if _is_address(maddr)]
        with self._mutex:
            book = list(dict.fromkeys(good + self._state["address_book"]))[:MAX_ADDRESSES]
            self._update("address_book", book)

    @property
    def join_maddrs(self) -> list[str]:
        """Multiaddresses through which others could join at the last start of this peer."""
        return list(self._state["join_maddrs"])

    def remember_join_maddrs(self, maddrs: Iterable[str]) -> None:
        with self._mutex:
            self._update("join_maddrs", [maddr for maddr in maddrs if _is_address(maddr)][:MAX_ADDRESSES])

    @property
    def listen_port(self) -> int | None:
        """The port of the last start. The address books of other peers have it, so the next start uses it again."""
        port: int | None = self._state["listen_port"]
        return port

    def remember_listen_port(self, port: int) -> None:
        with self._mutex:
            self._update("listen_port", port)

    @property
    def page_port(self) -> int | None:
        """The port that the web page last had. An open tab has it, so the next start uses it again."""
        port: int | None = self._state["page_port"]
        return port

    def remember_page_port(self, port: int) -> None:
        with self._mutex, contextlib.suppress(DiskFull):
            self._update("page_port", port)

    @property
    def last_run_id(self) -> str | None:
        run_id: str | None = self._state["last_run_id"]
        return run_id

    def remember_run(self, run_id: str | None) -> None:
        """Record the run that a start without --new-swarm and --initial-peers resumes."""
        if run_id is not None:
            _check_run_id(run_id)
        with self._mutex:
            self._update("last_run_id", run_id)

    def remembered_name(self, given: str | None) -> str | None:
        """Store and return `given`; if it is None, return the stored name."""
        if given:
            with self._mutex, contextlib.suppress(DiskFull):
                self._update("name", given)
        name: str | None = self._state["name"]
        return name

    @property
    def group_folder(self) -> Path:
        """The folder of the group that this home's user owns. It exists only if there is one."""
        return self.path / GROUP_FOLDER

    def run_folder(self, run_id: str, *, make: bool = True) -> Path:
        """The folder of one run; `make` creates it. Raises HomeError if `run_id` is not a run id: it comes from the
        network, and must not lead out of the home folder."""
        _check_run_id(run_id)
        folder = self.path / RUNS_FOLDER / run_id
        if make and self._lock_file is not None:
            try:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise explain_os_error(error, f"cannot create the folder {folder}") from None
        return folder

    def run_store(self, run_id: str, *, make: bool = True) -> RunStore:
        """The files in `run_folder`."""
        return RunStore(self.run_folder(run_id, make=make))

    def _read_state(self) -> dict[str, Any]:
        """Read and validate state.json. A peer works without it, so damage is a note, not an error."""
        path = self.path / "state.json"
        found: Any = {}
        try:
            found = json.loads(path.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, ValueError, RecursionError) as error:
            self.notes.append(f"{path} is damaged and was ignored: {error}")
        if not isinstance(found, dict):
            self.notes.append(f"{path} is damaged and was ignored: it is not a JSON object")
            found = {}
        run_id = found.get("last_run_id")
        books = {}
        for key in ("address_book", "join_maddrs"):
            book = found.get(key, [])
            good = [maddr for maddr in book if _is_address(maddr)] if isinstance(book, list) else []
            if good != book:
                self.notes.append(f"{path}: invalid addresses in the {key.replace('_', ' ')} were ignored")
            books[key] = list(dict.fromkeys(good))[:MAX_ADDRESSES]
        name = found.get("name")
        return {
            **books,
            "name": name if isinstance(name, str) and is_peer_name(name) else None,
            "listen_port": _valid_port(found.get("listen_port")),
            "page_port": _valid_port(found.get("page_port")),
            "last_run_id": run_id if isinstance(run_id, str) and _RUN_ID.fullmatch(run_id) else None,
        }

    def _update(self, key: str, value: Any) -> None:
        assert self._lock_file is not None, "only the peer that holds the lock writes"
        if self._state[key] != value or self._unwritten:
            self._state = {**self._state, key: value}
            self._unwritten = True  # if the disk is full, the next call tries again
            atomic_write(self.path / "state.json", _json(self._state))
            self._unwritten = False


def _json(state: Mapping[str, Any]) -> bytes:
    return json.dumps(state, indent=1).encode()


def _check_path_length(folder: Path) -> None:
    """Windows allows paths of 259 characters, unless long ones were turned on. That would show only during a run."""
    if not system.IS_WINDOWS or len(str(folder)) + LONGEST_INNER_PATH <= WINDOWS_PATH_CHARS:
        return
    probe = folder / ".".ljust(LONGEST_INNER_PATH - 5, "x")
    try:
        probe.with_suffix(".tmp").touch()  # deleted as a leftover
    except FileNotFoundError:
        raise HomeError(
            f"the path of the home folder {folder} is too long",
            why=f"Windows allows {WINDOWS_PATH_CHARS} characters, and swarm needs {LONGEST_INNER_PATH} for its files",
            do="choose a shorter one with --home DIR, or turn on long paths in Windows' settings",
        ) from None


def _check_run_id(run_id: str) -> None:
    if not _RUN_ID.fullmatch(run_id):
        why = "a run id looks like demo-0123456789ab"
        raise HomeError(f"{run_id[:80]!r} is not a run id", why=why, do="check --run-id; swarm runs lists the ids")


def _valid_port(port: object) -> int | None:
    return port if type(port) is int and 0 < port < 65536 else None


def _is_address(maddr: object) -> bool:
    return isinstance(maddr, str) and re.fullmatch(r"/[!-~]{1,511}", maddr) is not None


def _take_lock(folder: Path) -> BaseFileLock:
    """Uses a lock instead of a pid file, because the system releases a lock even if the peer crashes."""
    pid_file = folder / ("lock.pid" if system.IS_WINDOWS else "lock")  # Windows lets nobody read a locked file
    lock = FileLock(folder / "lock", blocking=False, thread_local=False, fallback_to_soft=False)
    try:
        lock.acquire()
    except Timeout:
        holder = ""
        with contextlib.suppress(OSError):
            holder = re.sub("[^0-9]", "", pid_file.read_text("ascii", errors="replace")[:20])
        raise HomeInUse(
            f"two peers with the same home and identity: {folder} is in use",
            why=f"another peer runs there{f' (process {holder})' if holder else ''}; "
            "the swarm could not tell the two apart",
            do="stop it with swarm stop, or give this one a folder of its own: --home DIR",
        ) from None
    with contextlib.suppress(OSError):  # the pid is used only in the message above
        pid_file.write_text(str(os.getpid()))
    return lock
