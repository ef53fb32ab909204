"""The home folders that the releases have written, and what each release said about them.

`homes/NAME.tar.xz` has a folder with the home of each peer and the files that its command names. `homes/NAME.json`
has the commands and the figures. A run's id covers the absolute paths in its config, so a folder is always unpacked
where it was written, and one test at a time uses it.
"""

import contextlib
import hashlib
import json
import os
import shutil
import tarfile
from decimal import Decimal
from pathlib import Path

HOMES = Path(__file__).with_name("homes")
PLACE = "/tmp/swarm-stored-{}"
NAMES = sorted(path.stem for path in HOMES.glob("*.json"))


def record_of(name):
    return json.loads((HOMES / f"{name}.json").read_text())


@contextlib.contextmanager
def empty_place(name):
    """Yields the folder of `name`, and deletes it afterwards. The lock also reserves the ports of its peers."""
    import fcntl  # Windows can still collect the tests

    folder = Path(PLACE.format(name))
    lock = os.open(f"{folder}.lock", os.O_RDONLY | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(lock)


@contextlib.contextmanager
def unpacked(name):
    """Yields the folder in which the commands of `name` were typed."""
    with empty_place(name) as folder:
        with tarfile.open(HOMES / f"{name}.tar.xz") as archive:
            for member in archive:
                path = folder / member.name
                if member.isdir():
                    path.mkdir(mode=0o700, parents=True, exist_ok=True)
                    continue
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(archive.extractfile(member).read())
                path.chmod(member.mode)
                # Stamps of files have nanoseconds, which tarfile's own extraction rounds.
                modified_ns = int(Decimal(member.pax_headers["mtime"]) * 10**9)
                os.utime(path, ns=(modified_ns, modified_ns))
        yield folder


def pack(name, folder, files):
    with tarfile.open(HOMES / f"{name}.tar.xz", "w:xz", preset=9) as archive:
        for path in sorted(path for path in folder.rglob("*") if path.is_dir() and not any(path.iterdir())):
            member = tarfile.TarInfo(str(path.relative_to(folder)))
            member.type = tarfile.DIRTYPE
            archive.addfile(member)
        for path in files:
            status = path.stat()
            member = tarfile.TarInfo(str(path.relative_to(folder)))
            member.size, member.mode = status.st_size, status.st_mode & 0o777
            member.pax_headers = {"mtime": str(Decimal(status.st_mtime_ns) / 10**9)}
            with path.open("rb") as content:
                archive.addfile(member, content)


def weights_digest(export):
    """Of the names, types, shapes and bits of the tensors of an export."""
    import torch
    from safetensors.torch import load_file

    tensors = {name: tensor for file in export.glob("*.safetensors") for name, tensor in load_file(file).items()}
    assert tensors, f"{export} has no weights"
    digest = hashlib.sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(f"{name} {tensor.dtype} {list(tensor.shape)}".encode())
        digest.update(tensor.reshape(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()
