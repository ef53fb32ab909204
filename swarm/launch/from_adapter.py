"""Turns a PEFT adapter that `--model` names into a model folder, from which a run starts as from any other.

Merging suits every kind of adapter and of run, and makes the adapted model the reference of DPO and GRPO.
"""

import hashlib
import json
import shutil
from collections.abc import Callable
from pathlib import Path

from swarm.config import run_from_json
from swarm.home.run_store import RunStore
from swarm.home.saved_run import DISPOSABLE_MARKER
from swarm.launch.chosen_text import with_tilde
from swarm.model.weights.weight_files import has_weights
from swarm.store.adapter_base import PLAIN_BASES, kept_store
lazy from swarm.data.text.tokenizer import adapter_tokenizer
lazy from swarm.export.exported_run import RUN_ID_FILE, run_id_of_export
lazy from swarm.export.hf_folder import MARKER, RUN_FILE, new_folder
lazy from swarm.export.plain_base import write_plain_base
lazy from swarm.export.provenance import CARD_FILE
lazy from swarm.host.hardware.device import available_bytes
lazy from swarm.model.adapters.peft_adapter import CONFIG_FILE
lazy from swarm.model.adapters.peft_folder import find_adapter
lazy from swarm.peer.join.run_folder import is_only_copy_of_base

MERGED_MODELS = "models"
"""Folder in the home folder."""


def adapter_digest(folder: Path) -> str:
    """A short hash of the adapter in `folder`; empty if that has none to apply, or none that can be read."""
    if not (folder / "adapter_config.json").is_file() or (has_weights(folder) and find_adapter(str(folder)) is None):
        return ""
    return _files_digest(folder)


def with_todays_digest(model: str) -> str:
    """The stored `--model` of a run. For an adapter, 0.10 has added a digest that covers the version of PEFT."""
    name, _, digest = model.rpartition(" ")
    folder = Path(name).expanduser()
    is_earlier = bool(name) and digest == _files_digest(folder, settings=bytes)
    return f"{name} {_files_digest(folder)}" if is_earlier else model


def _settings(config: bytes) -> bytes:
    """What describes the adapter itself. PEFT adds its version and empty keys, and writes its sets in any order."""
    values = {key: value for key, value in dict(json.loads(config)).items() if value and key != "peft_version"}
    ordered = {key: sorted(value) if _is_set(key, value) else value for key, value in values.items()}
    return json.dumps(ordered, sort_keys=True).encode()


def _is_set(key: str, value: object) -> bool:
    return key.endswith("_modules") and isinstance(value, list)


def _files_digest(folder: Path, settings: Callable[[bytes], bytes] = _settings) -> str:
    try:
        digest = hashlib.sha256(settings((folder / "adapter_config.json").read_bytes()))
        with (folder / "adapter_model.safetensors").open("rb") as file:
            return hashlib.file_digest(file, lambda: digest).hexdigest()[:12]
    except OSError, ValueError, TypeError:
        return ""


def base_of_export(folder: Path, home: Path, say: Callable[[str], object]) -> str | None:
    """The folder of the model on which an exported adapter was trained, if the home folder knows it. A base that is
    only among the objects of a run is written to the cache. Raises SwarmError."""
    run_id = run_id_of_export(folder) if (folder / CONFIG_FILE).is_file() else None
    if run_id is None:
        return None
    home = home.expanduser().absolute()
    stores = [store for store in (RunStore.of(home, run_id), kept_store(home, run_id)) if store.config.exists()]
    for store in stores:
        run = run_from_json(store.config.path.read_bytes())
        if is_only_copy_of_base(run, store):
            plain = home / PLAIN_BASES / run_id
            if not (plain / MARKER).is_file():
                say(f"writing the adapter's base to {plain}")
                write_plain_base(run, store.objects, plain)
            return str(plain)
    return stores[0].base.read_path() if stores else None


def merged_model_folder(source: str, home: Path, say: Callable[[str], object]) -> str | None:
    """The folder with the adapter `source` merged into its base; None if `source` is no adapter. Raises SwarmError."""
    adapter = find_adapter(source, trained_on=base_of_export(Path(source).expanduser(), home, say), say=say)
    if adapter is None:
        return None
    folder = home.expanduser().absolute() / MERGED_MODELS / f"adapted-{_files_digest(adapter.folder)}"
    if not (folder / MARKER).is_file():
        say(f"merging the adapter into {adapter.base}")
        base = adapter.load_base()
        tokenizer = adapter_tokenizer(adapter)
        if not (fits_fp32 := 4 * base.num_parameters() < available_bytes()):
            say("there is too little free memory to merge in fp32, so the adapter's smallest changes may be lost")
        model = adapter.merge_into(base.float() if fits_fp32 else base)  # type: ignore[no-untyped-call]
        try:
            model.generation_config.validate(strict=True)
        except ValueError:  # older models set a temperature without sampling, which transformers refuses to save
            model.generation_config.do_sample = True
        with new_folder(folder) as fresh:
            (fresh / DISPOSABLE_MARKER).touch()
            model.save_pretrained(fresh)
            tokenizer.save_pretrained(fresh)
            for name in (CARD_FILE, RUN_FILE, RUN_ID_FILE):
                if (adapter.folder / name).is_file():
                    shutil.copyfile(adapter.folder / name, fresh / name)
    return with_tilde(str(folder))
