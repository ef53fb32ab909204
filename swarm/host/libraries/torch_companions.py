"""Hides packages that were built for another version of torch.

Notebook images come with torchvision and torchaudio. Installing swarm may replace torch alone, after which importing
them fails. transformers imports them whenever they are installed, although swarm needs neither.
"""

import importlib.util
import re
import sys

COMPANIONS = ("torchvision", "torchaudio")


def hide_mismatched_companions() -> None:
    for name in COMPANIONS:
        if name not in sys.modules and importlib.util.find_spec(name) is not None and _needs_other_torch(name):
            sys.modules[name] = None  # type: ignore[assignment]


def _needs_other_torch(name: str) -> bool:
    from importlib import metadata  # not at the top, since it would slow down every command

    try:
        pin = re.search(r"^torch ?\(?==(\d+\.\d+)\.", "\n".join(metadata.requires(name) or ()), re.MULTILINE)
        return pin is not None and not metadata.version("torch").startswith(f"{pin[1]}.")
    except metadata.PackageNotFoundError:
        return False
