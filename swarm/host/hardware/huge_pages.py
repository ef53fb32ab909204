"""Makes torch ask Linux for transparent huge pages, for tensors of 2 MiB and more.

Rounds and inner steps allocate tensors that are too large for any heap, so each gets new memory from the kernel. With
pages of 4 KiB, the page faults of such a tensor take several times longer than filling it.
"""

from __future__ import annotations

import os

HUGE_PAGES_VARIABLE = "THP_MEM_ALLOC_ENABLE"


def use_huge_pages() -> None:
    """Call it before torch allocates its first tensor. A value that the user has set stays."""
    if os.path.isdir("/sys/kernel/mm/transparent_hugepage"):  # otherwise torch warns
        os.environ.setdefault(HUGE_PAGES_VARIABLE, "1")
