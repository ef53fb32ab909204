"""Converts an export to GGUF, the format of llama.cpp and Ollama.

The `GGUF_FAMILIES` are written with `gguf`, llama.cpp's Python library, one tensor at a time. All others need
llama.cpp's convert_hf_to_gguf.py, which is published only with its source.
"""

import contextlib
import json
import subprocess
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from safetensors import safe_open
from transformers import AutoConfig, AutoTokenizer, PreTrainedConfig, PreTrainedTokenizerBase
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from swarm.errors import ConfigError, SwarmError
from swarm.export.export_settings import GENERATION_FILE
from swarm.export.gguf_vocabulary import add_vocabulary, pre_tokenizer_name
from swarm.host.libraries.installation import require
from swarm.host.own_process import own_process

GGUF_FAMILIES = {
    "llama": gguf.MODEL_ARCH.LLAMA,
    "mistral": gguf.MODEL_ARCH.LLAMA,
    "qwen2": gguf.MODEL_ARCH.QWEN2,
    "qwen3": gguf.MODEL_ARCH.QWEN3,
    "gpt_neox": gguf.MODEL_ARCH.GPTNEOX,
}
CONVERTER_SCRIPT = "convert_hf_to_gguf.py"
GET_CONVERTER = "git clone --depth 1 https://github.com/ggml-org/llama.cpp, then add --converter llama.cpp"
_RUN_CONVERTER = """
import json, os, runpy, sys
from transformers import PreTrainedConfig
del sys.argv[0]
sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
with open(os.path.join(sys.argv[1], "config.json"), encoding="utf-8") as file:
    legacy = {key: value for key, value in json.load(file).items() if key.startswith("rotary_")}
to_dict = PreTrainedConfig.to_dict
PreTrainedConfig.to_dict = lambda self: legacy | to_dict(self)
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""The converter reads GPT-NeoX's `rotary_pct` through transformers, whose version 5 removes that key"""
_TYPES = {torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}


def find_converter(path: Path | None, config: PreTrainedConfig, tokenizer: PreTrainedTokenizerBase) -> Path | None:
    """Find llama.cpp's converter at `path`, which is the script or its folder. Returns None if there is no `path` and
    the model needs no converter. Raises ConfigError."""
    if path is None:
        if reason := why_converter_is_needed(config, tokenizer):
            raise ConfigError("this model needs llama.cpp's converter", why=reason, do=GET_CONVERTER)
        return None
    path = path.expanduser()
    script = path / CONVERTER_SCRIPT if path.is_dir() else path
    if not script.is_file():
        raise ConfigError(f"there is no {script}", why="--converter is llama.cpp's source folder", do=GET_CONVERTER)
    require("sentencepiece", "llama.cpp's converter")
    return script


def write_gguf(folder: Path, file: Path, *, name: str, dtype: torch.dtype, converter: Path | None = None) -> None:
    """Write the export in `folder` to `file`, with its matrices in `dtype`. `converter`: from `find_converter`. Raises
    SwarmError if that fails, and OSError."""
    if converter is not None:
        options = ["--outfile", str(file), "--outtype", _TYPES[dtype].lower(), "--model-name", name]
        conversion = own_process("-c", _RUN_CONVERTER, str(converter), str(folder), *options)
        if (done := subprocess.run(**conversion, capture_output=True, text=True, errors="replace")).returncode:
            raise SwarmError(
                "llama.cpp's converter cannot convert this model",
                why=done.stderr.strip().rpartition("\n")[2][:500],
                do="update llama.cpp, or use the model with swarm serve or transformers",
            )
        return
    config = AutoConfig.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    stops = json.loads((folder / GENERATION_FILE).read_bytes())["eos_token_id"]
    family = gguf.MODEL_ARCH_NAMES[GGUF_FAMILIES[config.model_type]]
    with contextlib.closing(gguf.GGUFWriter(file, family)) as writer:
        writer.add_name(name)
        writer.add_file_type(gguf.LlamaFileType["ALL_F32" if dtype == torch.float32 else f"MOSTLY_{_TYPES[dtype]}"])
        _add_sizes(writer, config)
        add_vocabulary(writer, tokenizer, rows=config.vocab_size, stops=stops if isinstance(stops, list) else [stops])
        _write_tensors(writer, folder, config, dtype)


def why_converter_is_needed(config: Any, tokenizer: PreTrainedTokenizerBase) -> str:
    """Why the model needs llama.cpp's converter, or an empty string if swarm itself can convert it."""
    if config.model_type not in GGUF_FAMILIES:
        return f"it is a {config.model_type} model, and swarm itself converts {', '.join(GGUF_FAMILIES)}"
    rope = config.rope_parameters
    is_llama = GGUF_FAMILIES[config.model_type] == gguf.MODEL_ARCH.LLAMA
    is_neox = config.model_type == "gpt_neox"
    is_partial = "partial_rotary_factor" in rope and not is_neox
    if rope["rope_type"] not in ("default", *(["llama3"] if is_llama else [])) or is_partial:
        return f"swarm itself does not convert its rotary embedding, {rope}"
    if config.hidden_act != ("gelu" if is_neox else "silu"):
        return f"swarm itself does not convert its activation, {config.hidden_act}"
    if is_neox and (config.tie_word_embeddings or not config.attention_bias):
        return "swarm itself converts only GPT-NeoX models that have biases and an LM head of their own"
    return "" if pre_tokenizer_name(tokenizer) else "swarm itself does not convert its kind of tokenizer"


def _head_size(config: Any) -> int:
    return int(getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads)


def _add_sizes(writer: gguf.GGUFWriter, config: Any) -> None:
    # llama.cpp has no sliding window in these families, and within one window it makes no difference
    window = getattr(config, "sliding_window", None) or config.max_position_embeddings
    writer.add_context_length(min(config.max_position_embeddings, window))
    writer.add_vocab_size(config.vocab_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    if config.model_type == "gpt_neox":
        writer.add_rope_dimension_count(int(_head_size(config) * config.rope_parameters["partial_rotary_factor"]))
        writer.add_layer_norm_eps(config.layer_norm_eps)
        writer.add_parallel_residual(config.use_parallel_residual)
        return
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    for add in (writer.add_key_length, writer.add_value_length, writer.add_rope_dimension_count):
        add(_head_size(config))


def _write_tensors(writer: gguf.GGUFWriter, folder: Path, config: Any, dtype: torch.dtype) -> None:
    family = GGUF_FAMILIES[config.model_type]
    names = gguf.get_tensor_name_map(family, config.num_hidden_layers)
    if config.rope_parameters["rope_type"] == "llama3":
        factors = _rope_factors(config)
        writer.add_tensor_info("rope_freqs.weight", factors.shape, factors.dtype, factors.nbytes)
    stored: list[tuple[Path, str, torch.dtype]] = []
    for shard in sorted(folder.glob("model*.safetensors")):
        with safe_open(shard, "pt") as tensors:
            for name in list(tensors.keys()):
                shape = tensors.get_slice(name).get_shape()
                kind = dtype if len(shape) > 1 else torch.float32  # llama.cpp computes norms and biases in fp32
                writer.add_tensor_info(
                    str(names.get_name(name, try_suffixes=(".weight", ".bias"))),
                    shape,
                    np.dtype(np.float32),
                    int(np.prod(shape)) * kind.itemsize,
                    gguf.GGMLQuantizationType[_TYPES[kind]],
                )
                stored.append((shard, name, kind))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    if config.rope_parameters["rope_type"] == "llama3":
        writer.write_tensor_data(factors)
    for shard, name, kind in stored:
        with safe_open(shard, "pt") as tensors:
            tensor = tensors.get_tensor(name).to(kind)
        if family == gguf.MODEL_ARCH.LLAMA and name.split(".")[-2] in ("q_proj", "k_proj"):
            # transformers rotates the two halves of a head against each other, and llama.cpp adjacent values
            tensor = tensor.unflatten(0, (-1, 2, _head_size(config) // 2)).transpose(1, 2).flatten(0, 2)
        elif name.split(".")[-2] == "query_key_value":
            # transformers keeps the three together for each head, and llama.cpp all heads of each
            tensor = tensor.unflatten(0, (-1, 3, _head_size(config))).transpose(0, 1).flatten(0, 2)
        writer.write_tensor_data(tensor.contiguous().view(torch.uint8).numpy())


def _rope_factors(config: Any) -> np.ndarray[Any, Any]:
    """Llama 3's scaling, as the number by which each rotary frequency is divided."""
    size = _head_size(config)
    plain = config.rope_parameters["rope_theta"] ** -(torch.arange(0, size, 2) / size)
    return np.asarray(plain / ROPE_INIT_FUNCTIONS["llama3"](config)[0], dtype=np.float32)
