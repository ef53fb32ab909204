"""Makes hivemind's libp2p client importable without torch, for processes that only wait or ask.

`hivemind/__init__.py` and `hivemind/utils/__init__.py` import torch, which takes 250 MB or more, although the client
needs nothing from them. Here both become plain packages whose `__init__` is not run.
"""

from __future__ import annotations

import importlib.util
import os
import sys


def skip_hivemind_init() -> None:
    """Call it before anything imports hivemind. The process can then use links, but not the DHT."""
    os.environ.setdefault("HIVEMIND_LOGLEVEL", "CRITICAL")
    for name in ("hivemind", "hivemind.utils"):
        if name not in sys.modules and (spec := importlib.util.find_spec(name)) is not None:
            sys.modules[name] = importlib.util.module_from_spec(spec)
