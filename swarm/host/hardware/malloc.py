"""Tells glibc whether to return freed memory to the system, or to keep it for the next inner step.

By default it does some of both. It keeps freed blocks of up to 32 MB, which in a training peer adds up to 10 % of its
memory, which no plan counts. But it returns the heaps of a thread as soon as they are empty, which can be after every
step. The kernel then clears their pages again, which takes 5 % of a small model's time.
"""

import ctypes
import functools
import sys

LARGE_BYTES = 1024 * 1024
HEAP_BYTES = 64 * 1024 * 1024
"""The size of one heap of a thread. A block takes at most half of it"""
SPARE_BYTES = 8 * LARGE_BYTES
"""The free memory that a heap may keep in any case, so that a loop over small tensors does not need new pages each
time"""
_TRIM_THRESHOLD = -1
_TOP_PAD = -2
_MMAP_THRESHOLD = -3
"""M_TRIM_THRESHOLD, M_TOP_PAD and M_MMAP_THRESHOLD of malloc.h"""


def return_freed_memory() -> bool:
    """Return blocks over 1 MiB to the system when they are freed. Returns False, and does nothing, without glibc."""
    return _set_options({_MMAP_THRESHOLD: LARGE_BYTES, _TRIM_THRESHOLD: SPARE_BYTES})


def keep_freed_memory() -> bool:
    """Keep heaps that become empty. Returns False, and does nothing, without glibc."""
    return _set_options({_MMAP_THRESHOLD: HEAP_BYTES // 2, _TOP_PAD: HEAP_BYTES})


def trim_heaps() -> None:
    """Return the memory that is free now, after occasional work such as tokenizing or a validation. Otherwise the heap
    of each thread stays as large as it has ever been."""
    if libc := _glibc():
        libc.malloc_trim(0)


def _set_options(options: dict[int, int]) -> bool:
    trim_heaps()
    libc = _glibc()
    return libc is not None and all(libc.mallopt(option, value) == 1 for option, value in options.items())


@functools.cache
def _glibc() -> ctypes.CDLL | None:
    if sys.platform != "linux":
        return None
    try:
        libc = ctypes.CDLL(None)
    except OSError:
        return None
    return libc if hasattr(libc, "malloc_trim") and hasattr(libc, "mallopt") else None
