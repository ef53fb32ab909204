"""Tells the folder of a PEFT adapter from that of a model, without importing torch."""

from pathlib import Path

MODEL_WEIGHTS = (
    "model.safetensors.index.json",
    "model.safetensors",
    "pytorch_model.bin.index.json",
    "pytorch_model.bin",
)


def is_whole_model(folder: Path) -> bool:
    """A config.json is not enough, since axolotl writes that of the base beside an adapter."""
    return (folder / "config.json").is_file() and any((folder / name).is_file() for name in MODEL_WEIGHTS)
