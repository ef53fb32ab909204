"""Keeps the exports that later ones replace, in a folder beside them: my-model.replaced/ for my-model."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from swarm.host.files import replace_path
from swarm.host.system import shell_command

KEPT_EXPORTS = 3


def keep_replaced(export: Path, label: str, say: Callable[[str], None]) -> None:
    """Move this file or folder out of the way. `label` names its run, and has no dot. Raises OSError."""
    folder = export.with_name(f"{export.name}.replaced")
    earlier = sorted((slot for slot in folder.glob("*") if (slot / export.name).exists()), key=os.path.getmtime)
    kept = _new_slot(folder, label) / export.name
    kept.parent.mkdir(parents=True)
    replace_path(export, kept)
    command = shell_command(["mv", str(kept), str(export.with_name(f"{kept.parent.name}-{export.name}"))])
    say(f"the earlier {export.name} is kept among the last {KEPT_EXPORTS} replaced models. To get it back: {command}")
    for slot in _expired([*earlier, kept.parent]):
        shutil.rmtree(slot, ignore_errors=True)
        say(f"deleted an older one, {slot}")


def _new_slot(folder: Path, label: str) -> Path:
    """LABEL, then LABEL.2 and so on, so that a command that was printed earlier does not bring back another model."""
    suffixes = [slot.suffix[1:] or "1" for slot in folder.glob("*") if slot.stem == label]
    last = max((int(suffix) for suffix in suffixes if suffix.isdecimal()), default=0)
    return folder / (f"{label}.{last + 1}" if last else label)


def _expired(slots: list[Path]) -> list[Path]:
    """`slots` are in order of age, oldest first. The last model of each recent run stays too, so that a script that
    exports one run repeatedly does not displace the others."""
    last_of_run = sorted({slot.stem: slot for slot in slots}.values(), key=slots.index)
    return [slot for slot in slots[:-KEPT_EXPORTS] if slot not in last_of_run[-KEPT_EXPORTS:]]
