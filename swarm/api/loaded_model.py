"""Saves a model from a Python program into the home folder, from where a peer reads it like any other folder."""

import hashlib
import tempfile
from pathlib import Path
from typing import Any

lazy from transformers import AutoTokenizer

from swarm.errors import ConfigError, HomeError, one_line
from swarm.home.run_store import RunStore
from swarm.host.blobs import open_blob
from swarm.host.files import replace_path
from swarm.host.safetensors_header import TensorEntry, read_header
from swarm.launch.chosen_text import run_name
lazy from swarm.data.text.saved_settings import has_same_settings
lazy from swarm.data.text.tokenizer_files import keep_processor_templates

MODELS_FOLDER = "models"
_DIGITS = 12
_READ_BYTES = 2**24


def store_model(model: Any, tokenizer: Any, home: str) -> Path:
    """Save a loaded model in the home folder. A folder with the same weights and settings is used again, so that its
    run resumes. `tokenizer`: by default the one from where the model was loaded. Raises ConfigError and HomeError."""
    _check_model(model)
    origin = str(model.name_or_path)
    tokenizer = _tokenizer_of(origin) if tokenizer is None else tokenizer
    if not hasattr(tokenizer, "save_pretrained"):
        raise ConfigError(f"tokenizer cannot be of type {type(tokenizer).__name__}", do="pass a loaded tokenizer")
    models = Path(home).expanduser().absolute() / MODELS_FOLDER
    try:
        models.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        models.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=models) as scratch:
            partial = Path(scratch, "model")
            model.save_pretrained(partial)
            tokenizer.save_pretrained(partial)
            name = run_name(Path(origin).name or model.config.model_type)
            folder = _saved_before(partial, models, name) or models / f"{name}-{_folder_digest(partial)}"
            if not folder.exists():
                replace_path(partial, folder)
    except OSError as error:
        raise HomeError(f"cannot save the model to {models}", why=one_line(error), do="choose another home") from error
    if not tokenizer.chat_template:
        keep_processor_templates(str(tokenizer.name_or_path), folder)
    return folder


def _check_model(model: Any) -> None:
    if hasattr(model, "peft_config"):
        raise ConfigError("model has PEFT adapters", do="pass model.merge_and_unload(), or the adapter's folder")
    if getattr(model, "is_quantized", False):
        raise ConfigError("model is quantized", do='pass its name, with lora={"base": "nf4"} to quantize it here')
    if not all(hasattr(model, name) for name in ("save_pretrained", "config", "parameters")):
        raise ConfigError(
            f"model cannot be of type {type(model).__name__}", do="pass a hub id, a folder, or a transformers model"
        )


def _tokenizer_of(origin: str) -> Any:
    do = "pass it as tokenizer="
    if not origin:
        raise ConfigError("the tokenizer of this model is unknown", why="it was not made by from_pretrained", do=do)
    try:
        return AutoTokenizer.from_pretrained(origin)
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot load the tokenizer of {origin}", why=one_line(error), do=do) from None


def _saved_before(new: Path, models: Path, name: str) -> Path | None:
    """The folder with the same model as `new`. Of several, it is the one whose run was used last."""
    runs = [store.local_config.read_text() or "" for store in RunStore.all_in(models.parent)]
    folders = sorted(models.glob(f"{name}-{'[0-9a-f]' * _DIGITS}"))
    folders.sort(key=lambda folder: [folder.name not in run for run in runs])
    # a processor's templates are added only to the folder that is chosen
    alike = (one for one in folders if has_same_settings(new, one, with_further_templates=False))
    return next((one for one in alike if _has_same_weights(new, one)), None)


def _has_same_weights(one: Path, other: Path) -> bool:
    """Versions of transformers differ in how they divide the tensors into files."""
    try:
        ours = _tensors(one)
        theirs = _tensors(other)
        return ours.keys() == theirs.keys() and all(_read(*ours[key]) == _read(*theirs[key]) for key in ours)
    except OSError, ValueError:
        return False


def _tensors(folder: Path) -> dict[str, tuple[Path, TensorEntry]]:
    files = folder.glob("*.safetensors")
    return {key: (file, entry) for file in files for key, entry in read_header(file).tensors.items()}


def _read(file: Path, entry: TensorEntry) -> tuple[str, tuple[int, ...], bytes]:
    return entry.dtype, entry.shape, open_blob(file)[entry.span.start : entry.span.stop]


def _folder_digest(folder: Path) -> str:
    digest = hashlib.sha256()
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        with path.open("rb") as file:
            while block := file.read(_READ_BYTES):
                digest.update(block)
    return digest.hexdigest()[:_DIGITS]
