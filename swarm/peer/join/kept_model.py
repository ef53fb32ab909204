"""A run's own copy of a model from a folder, which lets the run outlive that folder.

The starter stores the same objects that its friends receive (model_sharing.py). Runs of one home folder share the
fragments that have the same digest through hard links, so the file system frees a base together with its last run.
"""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import load_file

from swarm.checkpoint.tensor_file import write_tensors
from swarm.config import RunConfig
from swarm.data.templates.owner_templates import (
    owner_templates,
    owner_templates_file,
    sign_templates,
    use_owner_templates,
    without_default,
)
from swarm.data.text.tokenizer_files import covered_files, further_templates, needs_owner_templates, tokenizer_folder
from swarm.errors import ConfigError, DiskFull
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_runs
from swarm.host.files import atomic_write
from swarm.model.base.nf4_kernel import in_stored_layout
from swarm.model.base.received_base import base_layouts, wire_bytes, wire_dtype
from swarm.model.lora import base_digest, frozen_tensors
from swarm.model.support.extras import extras_digest, pack_extras
from swarm.network.wire.keys import Keypair
from swarm.store.garbage import free_bytes
from swarm.store.inputs import base_file, extras_file, tokenizer_object
from swarm.train.base_cache import DISK_RESERVE_BYTES, BaseCache
from swarm.train.held_model import HeldModel, build_held_model, parts_to_build
from swarm.units import format_bytes


def keep_model(run: RunConfig, home: Path, source: str | None, held: HeldModel | None) -> None:
    """Copy the run's tokenizer, and its frozen base from the folder `source`. Fragments that are not in `held` are
    read one at a time. Raises SwarmError."""
    folder = RunStore.of(home, run.run_id).objects
    folder.mkdir(mode=0o700, exist_ok=True)
    if run.shares_tokenizer and (original := tokenizer_folder(run, source)) is not None:
        write_tokenizer(tokenizer_object(folder, run), covered_files(run, str(original)) or {})
    if source is None or run.model.source is not None or not run.shares_base:
        return
    missing = {i: layout for i, layout in enumerate(base_layouts(run)) if not link_base(run, i, folder, home)}
    size = sum(wire_bytes(run, layout) for layout in missing.values())
    if free_bytes(folder) < size + min(size, DISK_RESERVE_BYTES):
        raise DiskFull(f"{format_bytes(size)} would leave too little disk space for checkpoints")

    def write(part: HeldModel) -> None:
        frozen = dict(frozen_tensors(part.model))
        for index in sorted(missing.keys() & part.layouts.keys()):
            stored = {name: in_stored_layout(frozen[name].detach().cpu()) for name in missing.pop(index)}
            compact = {name: tensor.to(wire_dtype(run, tensor)) for name, tensor in stored.items()}
            write_tensors(base_file(folder, run, index), compact, {})

    if held is not None:
        write(held)
    for part in parts_to_build(run, list(missing)):
        write(build_held_model(run, part=part, weights_from=source))


def keep_owner_templates(run: RunConfig, store: RunStore, source: str | None, owner: Keypair) -> None:
    """Sign the further chat templates of the owner's folder, if the run's digest does not cover them. Raises
    SwarmError."""
    folder = (
        (tokenizer_folder(run, source) or tokenizer_folder(run, str(store.objects))) if run.shares_tokenizer else None
    )
    if folder is None or not needs_owner_templates(run, str(folder)):
        return
    use_owner_templates(run, store)
    file = owner_templates_file(run, store)
    signed = owner_templates(run)
    found = without_default(further_templates(str(folder)))
    if signed is None or (signed != found and folder != file.parent):  # the run's own copy has no further templates
        write_tokenizer(file.parent, {file.name: sign_templates(run, found, owner)})


def store_extras(run: RunConfig, source: str | None, store: RunStore) -> None:
    """Store the model's extras, at the peer that starts a run from the folder `source`. Raises ConfigError and
    HomeError."""
    file = extras_file(store.objects, run)
    if not run.extras_digest or source is None or file.is_file():
        return
    content = pack_extras(run, source)
    if extras_digest(content) != run.extras_digest:
        raise ConfigError(f"the files in {source} have changed while the run was starting", do="start it again")
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    atomic_write(file, content)


def write_tokenizer(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write the files of a tokenizer. Its readers compare it with the run's digest. Raises HomeError and OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in files.items():
        atomic_write(folder / name, content)


def link_base(run: RunConfig, index: int, folder: Path, home: Path) -> bool:
    """Link a fragment of the base into the objects in `folder` if another run or the cache has it. Returns
    whether it is there now."""
    target = base_file(folder, run, index)
    digest = run.base_digests[index]
    if target.is_file():
        return True
    copies = [
        base_file(RunStore.of(home, other.run_id).objects, other, other.base_digests.index(digest))
        for other in saved_runs(home)
        if digest in other.base_digests
    ]
    if cached := BaseCache(home).find(digest=digest):
        copies.append(cached[0])
    for file in copies:
        if has_base_digest(file, digest):
            with contextlib.suppress(OSError):  # without hard links, each run needs a copy of its own
                os.link(file, target)
                return True
    return False


def has_base_digest(file: Path, digest: str) -> bool:
    try:
        return base_digest(load_file(file).items()) == digest
    except OSError, SafetensorError:
        return False
