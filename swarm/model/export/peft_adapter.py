"""The adapters of a run (`lora.py`) as files in PEFT's layout, which PEFT, vLLM and llama.cpp load on top of the base.

https://huggingface.co/docs/peft/developer_guides/checkpoint describes it. PEFT computes the same as `LoraLinear`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

import torch
from safetensors.torch import save

from swarm.config import LoraConfig

CONFIG_FILE, WEIGHTS_FILE = "adapter_config.json", "adapter_model.safetensors"
PREFIX = "base_model.model."
"""what PEFT puts before the names of the model's own modules"""
PEFT_NAMES = {"lora_a": "lora_A.weight", "lora_b": "lora_B.weight"}


def adapter_files(
    parameters: Mapping[str, torch.Tensor], lora: LoraConfig, *, base: str | None, revision: str | None = None
) -> dict[str, bytes]:
    """Name -> content. `parameters`: those of all adapters, by their names in the model; `base`: hub id of the frozen
    model, None if it is not on the hub."""
    tensors, layers = {}, set()
    for name, values in parameters.items():
        layer, _, part = name.rpartition(".")
        tensors[f"{PREFIX}{layer}.{PEFT_NAMES[part]}"] = values.to("cpu", torch.float32).contiguous().clone()
        layers.add(layer.rpartition(".")[2])
    config = {
        "base_model_name_or_path": base, "bias": "none", "fan_in_fan_out": False, "inference_mode": True,
        "lora_alpha": int(lora.alpha) if lora.alpha == int(lora.alpha) else lora.alpha,
        "lora_dropout": 0.0, "modules_to_save": None, "peft_type": "LORA", "r": lora.rank,
        "revision": revision, "target_modules": sorted(layers), "task_type": "CAUSAL_LM", "use_rslora": False,
    }
    return {
        CONFIG_FILE: (json.dumps(config, indent=2, sort_keys=True) + "\n").encode(),
        WEIGHTS_FILE: save(tensors, metadata={"format": "pt"}),
    }
