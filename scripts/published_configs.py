"""The configs of current models as they are published, and narrow checkpoints that are made from them.

A narrow model keeps the depth, the order of layers, the multipliers, the rotary settings and the storage format. Its
widths, its vocabulary and its number of experts are small, and its sliding window is shorter than a row.
"""

import copy
import json
from pathlib import Path
from typing import Any

FULL, SLIDING, LINEAR = "full_attention", "sliding_attention", "linear_attention"


def _decoder(family: str, layers: int, width: int, heads: tuple[int, int], rows: int, **more: Any) -> dict[str, Any]:
    sizes = {"num_attention_heads": heads[0], "num_key_value_heads": heads[1], "vocab_size": rows}
    return {"model_type": family, "num_hidden_layers": layers, "hidden_size": width, **sizes, **more}


def _wrapper(family: str, text: dict[str, Any], vision: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"model_type": family, "text_config": text, "vision_config": vision, **more}


def _yarn(factor: float, positions: int, **more: Any) -> dict[str, Any]:
    ramp = {"beta_fast": 32.0, "beta_slow": 1.0}
    return {"rope_type": "yarn", "factor": factor, "original_max_position_embeddings": positions, **ramp, **more}


# fmt: off
_GEMMA_4 = {
    "head_dim": 256, "global_head_dim": 512, "final_logit_softcapping": 30.0, "vocab_size_per_layer_input": 262144,
    "rope_parameters": {
        FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
        SLIDING: {"rope_type": "default", "rope_theta": 1e4},
    },
}
_GRANITE = {"embedding_multiplier": 12, "rms_norm_eps": 1e-5, "tie_word_embeddings": True}
_GRANITE_4 = {**_GRANITE, "num_local_experts": 0, "num_experts_per_tok": 0, "mamba_chunk_size": 256}
_QWEN_3_5 = {
    "head_dim": 256, "linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_num_key_heads": 16,
    "max_position_embeddings": 262144,
    "rope_parameters": {
        "rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25, "mrope_interleaved": True,
        "mrope_section": [11, 11, 10],
    },
}
_QWEN_TOWER = {"depth": 24, "hidden_size": 1024, "intermediate_size": 4096, "num_heads": 16, "out_hidden_size": 2560}
_TOWER = {"num_hidden_layers": 27, "hidden_size": 1152, "intermediate_size": 4304, "num_attention_heads": 16}
_PIXTRAL = {**_TOWER, "model_type": "pixtral", "num_hidden_layers": 24, "hidden_size": 1024, "head_dim": 64,
            "intermediate_size": 4096}

PUBLISHED: dict[str, dict[str, Any]] = {
    "gemma-3-1b": _decoder(
        "gemma3_text", 26, 1152, (4, 1), 262144, intermediate_size=6912, head_dim=256, query_pre_attn_scalar=256,
        sliding_window=512, sliding_window_pattern=6, rope_theta=1e6, rope_local_base_freq=1e4,
    ),
    "gemma-3-4b": _wrapper("gemma3", _decoder(
        "gemma3_text", 34, 2560, (8, 4), 262208, intermediate_size=10240, head_dim=256, sliding_window=1024,
        rope_scaling={"rope_type": "linear", "factor": 8.0},
    ), {**_TOWER, "image_size": 896, "patch_size": 14, "vision_use_head": False}),
    "gemma-4-e2b": _wrapper("gemma4", _decoder(
        "gemma4_text", 35, 1536, (8, 1), 262144, **_GEMMA_4, intermediate_size=6144, sliding_window=512,
        layer_types=([SLIDING] * 4 + [FULL]) * 7, num_kv_shared_layers=20, hidden_size_per_layer_input=256,
        use_double_wide_mlp=True,
    ), {**_TOWER, "num_hidden_layers": 16, "hidden_size": 768, "intermediate_size": 3072, "num_attention_heads": 12,
        "num_key_value_heads": 12, "head_dim": 64}),
    "gemma-4-26b-a4b": _wrapper("gemma4", _decoder(
        "gemma4_text", 30, 2816, (16, 8), 262144, **_GEMMA_4, intermediate_size=2112, sliding_window=1024,
        layer_types=([SLIDING] * 5 + [FULL]) * 5, hidden_size_per_layer_input=0, attention_k_eq_v=True,
        num_global_key_value_heads=2, enable_moe_block=True, num_experts=128, top_k_experts=8,
        moe_intermediate_size=704, use_bidirectional_attention="vision",
    ), {**_TOWER, "num_key_value_heads": 16, "head_dim": 72}),
    "granite-3.3-2b": _decoder(
        "granite", 40, 2048, (32, 8), 49159, **_GRANITE, intermediate_size=8192, attention_multiplier=0.015625,
        residual_multiplier=0.22, logits_scaling=8.0, rope_theta=1e7,
    ),
    "granite-4.0-350m": _decoder(
        "granitemoehybrid", 28, 1024, (16, 4), 100352, **_GRANITE_4, intermediate_size=2048,
        shared_intermediate_size=2048, attention_multiplier=0.015625, residual_multiplier=0.263, logits_scaling=4,
        layer_types=["attention"] * 28, position_embedding_type="rope", rope_theta=1e7, mamba_n_heads=128,
        mamba_d_head=16, mamba_d_state=256,
    ),
    "granite-4.0-h-350m": _decoder(
        "granitemoehybrid", 32, 768, (12, 4), 100352, **_GRANITE_4, intermediate_size=2048,
        shared_intermediate_size=2048, attention_multiplier=0.015625, residual_multiplier=0.246, logits_scaling=3,
        layer_types=["attention" if layer in (10, 13, 17, 27) else "mamba" for layer in range(32)],
        position_embedding_type="nope", mamba_n_heads=48, mamba_d_head=32, mamba_d_state=128,
    ),
    "qwen3.5-4b": _wrapper("qwen3_5", _decoder(
        "qwen3_5_text", 32, 2560, (16, 4), 248320, **_QWEN_3_5, intermediate_size=9216, linear_num_value_heads=32,
        layer_types=([LINEAR] * 3 + [FULL]) * 8, tie_word_embeddings=True,
    ), _QWEN_TOWER, tie_word_embeddings=True),
    "gpt-oss-20b": _decoder(
        "gpt_oss", 24, 2880, (64, 8), 201088, intermediate_size=2880, head_dim=64, num_local_experts=32,
        num_experts_per_tok=4, layer_types=[SLIDING, FULL] * 12, sliding_window=128, swiglu_limit=7.0,
        rope_theta=150000, rope_scaling=_yarn(32.0, 4096, truncate=False), max_position_embeddings=131072,
        router_aux_loss_coef=0.9, quantization_config={"quant_method": "mxfp4"},
    ),
    "ministral-3-3b": _wrapper("mistral3", _decoder(
        "ministral3", 26, 3072, (32, 8), 131072, intermediate_size=9216, head_dim=128, tie_word_embeddings=True,
        rope_parameters=_yarn(16.0, 16384, rope_theta=1e6, mscale=1.0, mscale_all_dim=1.0, llama_4_scaling_beta=0.1),
        max_position_embeddings=262144,
    ), _PIXTRAL, quantization_config={"quant_method": "fp8", "activation_scheme": "static", "weight_block_size": None}),
    "smollm3-3b": _decoder(
        "smollm3", 36, 2048, (16, 4), 128256, intermediate_size=11008, no_rope_layer_interval=4, rope_theta=5e6,
        tie_word_embeddings=True,
    ),
    "lfm2-1.2b": _decoder(
        "lfm2", 16, 2048, (32, 8), 65536, block_ff_dim=12288, block_multiple_of=256, block_auto_adjust_ff_dim=True,
        full_attn_idxs=[2, 5, 8, 10, 12, 14], rope_theta=1e6,
    ),
}
# fmt: on
"""Name -> the keys of its config.json that change what the model computes"""

TRAINED_IN_FULL = ("gemma-3-4b", "gemma-4-e2b", "granite-4.0-h-350m", "ministral-3-3b", "lfm2-1.2b")
"""A real peer trains all weights of these, and adapters of the others"""

VOCABULARY, WINDOW = 320, 8
# fmt: off
NARROW = {
    "hidden_size": 32, "out_hidden_size": 32, "num_attention_heads": 2, "num_heads": 2, "num_key_value_heads": 1,
    "num_global_key_value_heads": 1, "head_dim": 16, "global_head_dim": 32, "intermediate_size": 64,
    "shared_intermediate_size": 64, "block_ff_dim": 96, "block_multiple_of": 32, "moe_intermediate_size": 16,
    "num_experts": 4, "num_local_experts": 4, "num_experts_per_tok": 2, "top_k_experts": 2,
    "linear_num_key_heads": 1, "linear_num_value_heads": 2, "linear_key_head_dim": 16, "linear_value_head_dim": 16,
    "mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 8, "mamba_chunk_size": 8, "hidden_size_per_layer_input": 8,
    "vocab_size": VOCABULARY, "vocab_size_per_layer_input": VOCABULARY, "sliding_window": WINDOW, "image_size": 224,
}
# fmt: on
"""The largest value of each key in a narrow model"""
WEIGHT_SCALE = 0.1
"""Five times the usual initial scale, so that each layer changes the logits"""
CHAT_TEMPLATE = (
    "{% for message in messages %}<|turn|>{{ message.role }}\n{{ message.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>assistant\n{% endif %}"
)


def narrow_config(published: dict[str, Any]) -> dict[str, Any]:
    values = copy.deepcopy(published)
    text, tower = values.get("text_config", values), values.get("vision_config", {})
    for part in (text, tower):
        part |= {key: min(size, part[key]) for key, size in NARROW.items() if key in part}
    tower |= {key: 1 for key in ("depth", "num_hidden_layers") if key in tower}
    if "mrope_section" in text.get("rope_parameters", {}):
        text["rope_parameters"] = text["rope_parameters"] | {"mrope_section": [1, 1, 0]}
    text |= {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": 2}
    return values if "quantization_config" in values else values | {"dtype": "bfloat16"}


def write_checkpoint(published: dict[str, Any], folder: Path) -> Path:
    """A narrow model with random weights and a tokenizer, in the layout that the hub has. Returns `folder`."""
    import torch
    from safetensors.torch import load_file, save_file
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForMultimodalLM

    values = narrow_config(published)
    plain = copy.deepcopy({key: value for key, value in values.items() if key != "quantization_config"})
    auto = AutoModelForMultimodalLM if "text_config" in values else AutoModelForCausalLM
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        model = auto.from_config(AutoConfig.for_model(**plain), dtype=torch.bfloat16)
        for parameter in model.parameters():
            parameter.add_(WEIGHT_SCALE * torch.randn(parameter.shape))
        model.save_pretrained(folder)
        if settings := values.get("quantization_config"):
            tensors = _quantized(load_file(folder / "model.safetensors"), settings["quant_method"])
            save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps({"architectures": [type(model).__name__], **values}))
    _write_tokenizer(folder)
    return folder


def _quantized(tensors: dict[str, Any], method: str) -> dict[str, Any]:
    import torch

    found = {}
    for name, tensor in tensors.items():
        if method == "mxfp4" and name.endswith(("experts.gate_up_proj", "experts.down_proj")):
            groups = (len(tensor), tensor.shape[2], tensor.shape[1] // 32)
            found[f"{name}_blocks"] = torch.randint(256, (*groups, 16), dtype=torch.uint8)
            found[f"{name}_scales"] = torch.randint(120, 124, groups, dtype=torch.uint8)
        elif method == "fp8" and ".layers." in name and "vision" not in name and tensor.ndim == 2:
            scale = tensor.abs().max() / 400
            found[name] = (tensor / scale).to(torch.float8_e4m3fn)
            found[f"{name}_scale_inv"] = scale
            found[name.replace(".weight", ".activation_scale")] = torch.ones(())
        else:
            found[name] = tensor.clone()
    return found


def _write_tokenizer(folder: Path) -> None:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    tokens = ["<|end|>", "<|turn|>", "<|pad|>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    core = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    core.add_special_tokens(tokens[:3])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, eos_token=tokens[0], chat_template=CHAT_TEMPLATE)
    tokenizer.save_pretrained(folder)
