"""Locates the preset configs (`peers/` in the source) on this computer.

In a checkout, also one installed with `pip install -e`, they are beside the package. In a wheel they are inside it, as
`swarm/presets` (package_dir in setup.cfg). So `python -m swarm.peer --new-swarm` always finds its demo run.
"""

import filecmp
from pathlib import Path

from swarm.errors import ConfigError, did_you_mean

_PACKAGE = Path(__file__).resolve().parent.parent


def run_file(name_or_file: str | Path | None) -> Path:
    """The run config that a user asks for: a file, or the name of a preset, such as gpt-jt, or its path in the
    source, peers/runs/gpt-jt.yaml. None: the demo run. Raises ConfigError for an unknown name."""
    demo = preset_path("runs/demo.yaml")
    if name_or_file is None:
        return demo
    path = Path(name_or_file)
    if path.is_file() or (path.suffix and path.parts[0] != "peers"):
        return path
    known = {file.stem: file for file in sorted(demo.parent.glob("*.yaml"))}
    if path.stem not in known:
        do = " ".join(filter(None, [did_you_mean(path.stem, known), "give one of these, or a YAML file"]))
        raise ConfigError(f"there is no preset run {str(path)!r}", why=f"there are: {', '.join(known)}", do=do)
    return known[path.stem]


def is_preset(file: Path) -> bool:
    """Whether `file` is a preset of this installation, of a clone, or an unchanged copy of one."""
    file = file.resolve()
    presets = run_file(None).parent
    if file.parent.match("peers/runs") and (presets / file.name).is_file():
        return True
    return any(filecmp.cmp(file, preset, shallow=False) for preset in presets.glob("*.yaml"))


def preset_path(relative: str, *, package: Path = _PACKAGE) -> Path:
    """The path of a preset, such as "runs/demo.yaml". Raises ConfigError, which lists all presets, if there is no such
    file."""
    folders = [package / "presets", package.parent / "peers"]
    for folder in folders:
        if (path := folder / relative).is_file() and path.resolve().is_relative_to(folder.resolve()):
            return path
    known = sorted({file.relative_to(folder).as_posix() for folder in folders for file in folder.rglob("*.yaml")})
    raise ConfigError(
        f"there is no preset config {relative}",
        why=f"there are: {', '.join(known)}" if known else "this installation has none",
        do="choose one of these, or give a file of your own" if known else "reinstall from a complete checkout",
    )
