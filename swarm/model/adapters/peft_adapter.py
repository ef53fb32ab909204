"""The adapters of a run (`lora.py`) as files in PEFT's layout, which PEFT, vLLM and llama.cpp load on top of the base.

https://huggingface.co/docs/peft/developer_guides/checkpoint describes it. PEFT computes the same as our layers.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

import torch
from safetensors.torch import save
from torch import nn

from swarm.config import RunConfig
from swarm.model.adapters import token_rows
from swarm.model.adapters.experts import LoraStack
from swarm.model.adapters.linear import LoraLinear
from swarm.model.skeleton import build_skeleton
from swarm.model.support.extras import composite_prefixes
from swarm.model.wrappers import renamed

CONFIG_FILE, WEIGHTS_FILE = "adapter_config.json", "adapter_model.safetensors"
PREFIX = "base_model.model."
"""The prefix that PEFT adds to the model's module names"""
PEFT_NAMES = {"lora_a": "lora_A.weight", "lora_b": "lora_B.weight"}
PEFT_ROWS = "token_adapter.trainable_tokens_delta"


def adapter_files(
    parameters: Mapping[str, torch.Tensor],
    run: RunConfig,
    *,
    frozen_rows: Mapping[str, torch.Tensor] = {},
) -> dict[str, bytes]:
    """File name -> content. `parameters`: all trained tensors, by their names in the model.
    `frozen_rows`: the last rows of tables, which the base lacks."""
    lora = run.model.lora
    modules = dict(build_skeleton(run).named_modules())
    assert lora is not None
    prefixes = composite_prefixes(run)
    tensors = dict[str, torch.Tensor]()
    trained = list(dict.fromkeys(name.rpartition(".")[0] for name in parameters))
    linears = [name for name in trained if isinstance(modules[name], LoraLinear)]
    stacks = [name for name in trained if isinstance(modules[name], LoraStack)]
    for layer in (*linears, *stacks):
        stored = renamed(_wrapper_name(layer, modules) if layer in stacks else layer, prefixes)
        tensors |= {f"{stored}.{theirs}": parameters[f"{layer}.{ours}"] for ours, theirs in PEFT_NAMES.items()}
    config: dict[str, Any] = {
        "base_model_name_or_path": run.model.source,
        "bias": "none",
        "inference_mode": True,
        "fan_in_fan_out": any(modules[name].is_transposed for name in linears),
        "lora_alpha": _number(lora.alpha),
        "lora_dropout": 0.0,
        "modules_to_save": None,
        "peft_type": "LORA",
        "r": lora.rank,
        "revision": run.model.revision,
        "target_modules": _targets(linears, modules, prefixes),
        "task_type": "CAUSAL_LM",
        "use_rslora": False,
    }
    if stacks:
        config["target_parameters"] = targets = sorted({".".join(name.split(".")[-2:]) for name in stacks})
        if lora.expert_rank != lora.rank:
            patterns = list(map(re.escape, targets))
            alpha = lora.alpha * (lora.expert_rank or 0) / lora.rank
            config["rank_pattern"] = dict.fromkeys(patterns, lora.expert_rank)
            config["alpha_pattern"] = dict.fromkeys(patterns, _number(alpha))
    tables = [name for name, module in modules.items() if token_rows.has_token_rows(module)]
    for repeats, table in enumerate(tables):
        # In a model with a tied head, PEFT uses the embedding's rows for both unless their lists of tokens differ.
        ids = lora.token_ids
        rows = parameters[f"{table}.{token_rows.PARAMETER}"]
        config.setdefault("trainable_token_indices", {})[table.rpartition(".")[2]] = ids + ids[:repeats]
        tensors[f"{renamed(table, prefixes)}.{PEFT_ROWS}"] = torch.cat([rows, rows[:repeats]])
    for table, rows in frozen_rows.items():
        end = len(modules[table].get_parameter("weight"))
        config.setdefault("trainable_token_indices", {})[table.rpartition(".")[2]] = list(range(end - len(rows), end))
        tensors[f"{renamed(table, prefixes)}.{PEFT_ROWS}"] = rows.detach()
    stored_tensors = {PREFIX + name: one.to("cpu", torch.float32).contiguous().clone() for name, one in tensors.items()}
    return {
        CONFIG_FILE: (json.dumps(config, indent=2, sort_keys=True) + "\n").encode(),
        WEIGHTS_FILE: save(stored_tensors, metadata={"format": "pt"}),
    }


def _targets(linears: list[str], modules: Mapping[str, nn.Module], prefixes: Mapping[str, str]) -> list[str]:
    """PEFT's `target_modules`: last name components, or full names where those are ambiguous (a vision tower)."""
    if prefixes:  # PEFT then refuses the language model alone, on which it would not find the adapters' names
        return sorted(renamed(name, prefixes) for name in linears)
    adapted = set(linears)
    others = {
        name.rpartition(".")[2]
        for name, module in modules.items()
        if name not in adapted and not isinstance(module, LoraStack)
    }
    return sorted({name if (key := name.rpartition(".")[2]) in others else key for name in linears})


def _wrapper_name(stack: str, modules: Mapping[str, nn.Module]) -> str:
    """PEFT's module name for a `LoraStack`. PEFT wraps the experts once per adapted tensor, the first one innermost."""
    parent, _, key = stack.rpartition(".")
    keys = [
        name
        for name, child in modules[parent].named_children()
        if isinstance(child, LoraStack) and child.lora_a is not None
    ]
    return parent + ".base_layer" * (len(keys) - 1 - keys.index(key))


def _number(value: float) -> float:
    return int(value) if value == int(value) else value
