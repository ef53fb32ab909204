"""Resumable downloads from the hub. huggingface_hub itself discards a partial file when its process ends.

A whole file is stored as a blob of the hub's cache (https://huggingface.co/docs/huggingface_hub/guides/manage-cache),
where the library and other programs find it.
"""

import contextlib
import functools
import hashlib
import os
import re
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2
import huggingface_hub.utils
from filelock import FileLock
from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url, try_to_load_from_cache
from huggingface_hub.file_download import are_symlinks_supported, repo_folder_name

from swarm.errors import DiskFull, NetworkError, one_line
from swarm.host import system
from swarm.host.files import replace_path
from swarm.host.hub.download_progress import download_progress
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer
from swarm.host.hub.hub_client import HUB_TIMEOUT_S, hub_state, install_hub_client
from swarm.host.program import print_stderr
from swarm.units import format_bytes

_http: Any = huggingface_hub.utils  # it exports its functions in a way that type checkers do not see

OUTAGE_S = 600.0
"""How long a download waits for a hub that has answered before; a router needs minutes to restart"""
FIRST_CONTACT_S = 7.0
LONGEST_PAUSE_S = 15.0

install_hub_client()


@dataclass(frozen=True)
class HubDownload:
    """A local file that consists of `prefix` and the bytes [start, end) of `url`."""

    url: str
    start: int
    end: int
    path: Path
    lock: Path
    prefix: bytes = b""
    sha256: str | None = None

    @property
    def partial(self) -> Path:
        return self.path.with_suffix(".swarm.incomplete")

    def received_bytes(self) -> int:
        with contextlib.suppress(FileNotFoundError), self.partial.open("rb") as file:
            if file.read(len(self.prefix)) == self.prefix:
                return file.seek(0, os.SEEK_END) - len(self.prefix)
        return self.end - self.start if self.path.is_file() else 0

    def complete(self) -> None:
        with FileLock(self.lock):
            if self.path.is_file():
                return
            received = self.received_bytes()
            with self.partial.open("ab" if received else "wb") as file:
                file.write(b"" if received else self.prefix)
                file.writelines(stream_range(self.url, self.start + received, self.end))
            if self.received_bytes() != self.end - self.start or (self.sha256 and self.sha256 != _sha256(self.partial)):
                self.partial.unlink()
                raise NetworkError(f"the download of {self.url} is damaged", do="run the command again to repeat it")
            replace_path(self.partial, self.path)


def download_all(what: str, downloads: Sequence[HubDownload]) -> None:
    """Complete the downloads, and report their progress. Raises SwarmError."""
    if all(one.path.is_file() for one in downloads):
        return

    def received_bytes() -> int:
        return sum(one.received_bytes() for one in downloads)

    total = sum(one.end - one.start for one in downloads)
    folder = downloads[0].path.parent
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if (needed := total - received_bytes()) > (free := shutil.disk_usage(folder).free):
            why = f"it needs {format_bytes(needed)} in {folder}, where {format_bytes(free)} are free"
            raise DiskFull(f"cannot download {what}", why=why, do="free some space, or set HF_HOME to another disk")
        with download_progress(what, total, received_bytes):
            for one in downloads:
                one.complete()
    except OSError as error:
        answer = find_hub_answer(error) or HubAnswer(one_line(error), f"check the connection and {folder}", True)
        answer = answer._replace(do=f"{answer.do}. The same command resumes the download")
        raise answer.error(f"cannot download {what}") from None


def prefetch_files(source: str, names: Iterable[str], *, revision: str | None) -> None:
    """Download these files of a model, so that `hf_hub_download` only has to link them. Files that the hub does not
    describe are left to that function, which explains the reason. Raises SwarmError."""
    cache = Path(constants.HF_HUB_CACHE)
    repository = repo_folder_name(repo_id=source, repo_type="model")
    downloads = []
    places = {}
    for name in names:
        if try_to_load_from_cache(source, name, revision=revision) is not None:
            continue
        url = hf_hub_url(source, name, revision=revision)
        try:
            found = with_retries(functools.partial(get_hf_file_metadata, url))
        except (OSError, httpx2.HTTPError) as error:
            if (answer := _temporary_failure(error)) is not None:
                raise answer.error(f"cannot download {source}") from None
            continue
        if found.size and found.etag and re.fullmatch("[0-9a-f]+", found.etag):
            # only the ETag of a file in Xet or LFS storage is known to be its SHA-256
            is_hash = len(found.etag) == 64 and (found.xet_file_data is not None or found.location != url)
            url = hf_hub_url(source, name, revision=found.commit_hash)
            blob = cache / repository / "blobs" / found.etag
            lock = cache / ".locks" / repository / f"{found.etag}.lock"
            downloads.append(HubDownload(url, 0, found.size, blob, lock, sha256=found.etag if is_hash else None))
            if re.fullmatch("[0-9a-f]{40}", found.commit_hash or ""):
                places[blob] = cache / repository / "snapshots" / str(found.commit_hash) / name
    download_all(source, downloads)
    if places and system.IS_WINDOWS and not are_symlinks_supported(cache):
        _move_into_snapshot(places)


def _move_into_snapshot(places: Mapping[Path, Path]) -> None:
    """Most users of Windows may not make links. `hf_hub_download` would then copy each file, and keep both."""
    for blob, place in places.items():
        with contextlib.suppress(OSError):  # it can still be copied
            place.parent.mkdir(parents=True, exist_ok=True)
            replace_path(blob, place)


def with_retries[T](request: Callable[[], T]) -> T:
    """Repeat a request during an outage. Raises its last error."""
    outage = _Outage()
    while True:
        try:
            return request()
        except (OSError, httpx2.HTTPError) as error:
            outage.wait_or_raise(error)


def stream_range(url: str, start: int, end: int) -> Iterator[bytes]:
    """The bytes [start, end) of a file. It reconnects, and waits during an outage. Raises OSError."""
    outage = _Outage()
    while (first := start) < end:
        try:
            with request_range(url, start, end) as response:
                position = start if response.status_code == 206 else 0  # a mirror may ignore the range
                for chunk in response.iter_bytes():
                    wanted = chunk[start - position : end - position] if position < end else b""
                    position += len(chunk)
                    start += len(wanted)
                    yield wanted
        except OSError as error:
            if start == first:
                outage.wait_or_raise(error)
                continue
        if start == first:
            raise OSError(f"the hub sent {end - start:,} bytes too few")
        outage = _Outage()


@contextlib.contextmanager
def request_range(url: str, start: int, end: int) -> Iterator[Any]:
    """The streamed response to a range request. Raises OSError."""
    try:
        headers = {**_http.build_hf_headers(), "Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"}
        with _http.get_session().stream("GET", url, headers=headers, timeout=HUB_TIMEOUT_S) as response:
            _http.hf_raise_for_status(response)
            yield response
    except Exception as error:
        raise OSError(one_line(error)) from error


class _Outage:
    """The pauses between failures that follow each other without progress."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._paused_s = 0.0
        self._is_reported = False

    def wait_or_raise(self, error: Exception) -> None:
        if (answer := _temporary_failure(error)) is None:
            raise error
        state = hub_state()
        elapsed_s = max(self._paused_s, time.monotonic() - self._began)
        if elapsed_s >= (OUTAGE_S if state.has_answered else FIRST_CONTACT_S):
            state.has_answered = False  # so that the next request does not wait as long again
            raise error
        pause_s = min(max(min(self._paused_s + 1, LONGEST_PAUSE_S), answer.wait_s or 0), OUTAGE_S)
        if pause_s >= LONGEST_PAUSE_S and not self._is_reported:
            self._is_reported = True
            print_stderr(f"{answer.why}. The download keeps trying for up to {OUTAGE_S / 60:.0f} minutes")
        self._paused_s += pause_s
        time.sleep(pause_s)


def _temporary_failure(error: Exception) -> HubAnswer | None:
    answer = find_hub_answer(error)
    return answer if answer is not None and answer.may_pass and answer.wait_s is not None else None


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
