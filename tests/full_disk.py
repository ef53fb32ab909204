"""A disk that fills up at a chosen write, for this process.

A write is whatever needs room: a new file, folder or name, or the bytes of a file. Those fail when they are synced,
which is where a file system that delays its allocations reports it.
"""

import builtins
import contextlib
import errno
import io
import itertools
import math
import os
import stat
import threading
from pathlib import Path
from unittest import mock


class FullDisk(contextlib.ExitStack):
    """Within the block, `num_failing` writes below `folder` fail after the first `num_free` ones. With
    `has_empty_files`, only bytes need room, as on tmpfs and ext4. `writes` lists all, and `failed` those that have."""

    def __init__(self, folder, num_free=0, num_failing=math.inf, *, has_empty_files=False):
        super().__init__()
        self._folder = Path(folder).resolve()
        self._has_empty_files = has_empty_files
        self._lock = threading.Lock()
        self._opened = {}
        self._vacated = set()
        """Names that were renamed away, whose place in their folder is still there"""
        self.num_free, self.num_failing = num_free, num_failing
        self.writes, self.failed = [], []

    def __enter__(self):
        plain_open = self._opening(io.open, lambda mode="r", *_, **__: bool(set(mode) & set("wxa")))
        replacements = [
            (io, "open", plain_open),
            (builtins, "open", plain_open),
            (os, "open", self._opening(os.open, lambda flags, *_, **__: flags & os.O_CREAT)),
            (os, "mkdir", self._naming(os.mkdir, 0)),
            *((os, name, self._naming(getattr(os, name), 1)) for name in ("replace", "rename", "link")),
            (os, "fsync", self._syncing(os.fsync)),
        ]
        for module, name, replacement in replacements:
            self.enter_context(mock.patch.object(module, name, replacement))
        return self

    def on_failure(self, path):
        self.failed.append(path)

    def _write(self, path):
        if not path.is_relative_to(self._folder):
            return
        with self._lock:
            self.writes.append(path)
            if self.num_free < len(self.writes) <= self.num_free + self.num_failing:
                self.on_failure(path)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    def _create(self, name):
        path = _path(name)
        if not (self._has_empty_files or os.path.lexists(path) or path in self._vacated) and path.parent.is_dir():
            self._write(path)

    def _opening(self, function, creates):
        def opening(file, *arguments, **options):
            if not isinstance(file, int) and creates(*arguments, **options):
                self._create(file)
            opened = function(file, *arguments, **options)
            if not isinstance(file, int):
                self._opened[opened if isinstance(opened, int) else opened.fileno()] = _path(file)
            return opened

        return opening

    def _naming(self, function, position):
        def naming(*arguments, **options):
            self._create(arguments[position])
            function(*arguments, **options)
            if not os.path.lexists(arguments[0]):
                self._vacated.add(_path(arguments[0]))

        return naming

    def _syncing(self, function):
        def syncing(descriptor):
            found, path = os.fstat(descriptor), self._opened.get(descriptor)
            if path and stat.S_ISREG(found.st_mode) and found.st_size:
                self._write(path)
            return function(descriptor)

        return syncing


def _path(name):
    return Path(os.path.realpath(os.fsdecode(name)))


def at_each_write(attempt):
    """Call `attempt(disk)` with the disk full at each write in turn: from then on, and only for that one.
    `disk(folder)` makes the `FullDisk`, which `attempt` returns. Returns the number of writes."""
    for num_free in itertools.count():
        for num_failing in math.inf, 1:
            if not attempt(lambda folder: FullDisk(folder, num_free, num_failing)).failed:  # noqa: B023
                return num_free
