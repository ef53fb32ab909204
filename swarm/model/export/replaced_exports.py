"""Keeps the exports that later ones replace, in a folder beside them: my-model.replaced/ for my-model."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

KEPT_EXPORTS = 3


def keep_replaced(export: Path, label: str, say: Callable[[str], None]) -> None:
    """Move this file or folder out of the way. It takes the place of an earlier one with the same `label`, so a script
    that exports one run repeatedly neither fills the disk nor displaces the models of other runs. Raises OSError."""
    kept = export.with_name(f"{export.name}.replaced") / label / export.name
    shutil.rmtree(kept.parent, ignore_errors=True)
    kept.parent.mkdir(parents=True)
    export.rename(kept)
    command = shlex.join(["mv", str(kept), str(export.with_name(f"{label}-{export.name}"))])
    say(f"the earlier {export.name} is kept among the last {KEPT_EXPORTS} replaced models. To get it back: {command}")
    others = [slot for slot in kept.parents[1].iterdir() if slot != kept.parent and (slot / export.name).exists()]
    for slot in sorted(others, key=os.path.getmtime)[: 1 - KEPT_EXPORTS]:
        shutil.rmtree(slot, ignore_errors=True)
        say(f"deleted the oldest of them, {slot}")
