"""Quantizes a GGUF file of any model family with the `gguf` library, which can write Q8_0 and Q4_0."""

import contextlib
import re
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from gguf import GGMLQuantizationType

BLOCK_SIZE = 32
ROWS_AT_A_TIME = 1024
_MATRICES = re.compile(
    r"(token_embd|output|blk\.\d+\.(attn_(q|k|v|qkv|output|gate|q_[ab]|kv_a_mqa|kv_b)|ssm_(in|out)"
    r"|ffn_(up|gate|gate_up|down)(_exps|_shexp)?))\.weight"
)
"""Others, such as routers, convolutions and position embeddings, are small, and llama.cpp may need them as floats"""


def write_quantized(source: Path, target: Path, type_name: str) -> None:
    """Copy an unquantized file, one tensor at a time, with its matrices in the named type. Raises OSError."""
    reader = gguf.GGUFReader(source)
    keys = gguf.Keys.General
    names = {tensor.name for tensor in reader.tensors}
    head = "output.weight" if "output.weight" in names else "token_embd.weight"
    # rounding errors in the LM head change the logits directly
    types = [_stored_type(tensor, "Q8_0" if tensor.name == head else type_name) for tensor in reader.tensors]
    with contextlib.closing(gguf.GGUFWriter(target, reader.fields[keys.ARCHITECTURE].contents())) as writer:
        replaced = (keys.ARCHITECTURE, keys.ALIGNMENT, keys.FILE_TYPE, keys.QUANTIZATION_VERSION)
        for name, field in reader.fields.items():
            if name not in replaced and not name.startswith("GGUF."):
                writer.add_key_value(name, _contents(field), *field.types[:2])
        writer.add_file_type(gguf.LlamaFileType[f"MOSTLY_{type_name}"])
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        for tensor, kind in zip(reader.tensors, types, strict=True):
            block_size, block_bytes = gguf.GGML_QUANT_SIZES[kind]
            size = tensor.n_elements // block_size * block_bytes
            writer.add_tensor_info(tensor.name, tensor.shape[::-1].tolist(), np.dtype(np.float32), size, kind)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        for tensor, kind in zip(reader.tensors, types, strict=True):
            writer.write_tensor_data(tensor.data if kind == tensor.tensor_type else _quantize(tensor, kind))


def _contents(field: gguf.ReaderField) -> Any:
    if field.types == [gguf.GGUFValueType.ARRAY, gguf.GGUFValueType.STRING]:  # tokens need not be valid UTF-8
        return [field.parts[index].tobytes() for index in field.data]
    return field.contents()


def _stored_type(tensor: gguf.ReaderTensor, type_name: str) -> GGMLQuantizationType:
    is_float = tensor.tensor_type.name in ("F32", "F16", "BF16")
    if is_float and _MATRICES.fullmatch(tensor.name) and tensor.shape[0] % BLOCK_SIZE == 0:
        return GGMLQuantizationType[type_name]
    return tensor.tensor_type


def _quantize(tensor: gguf.ReaderTensor, kind: GGMLQuantizationType) -> np.ndarray[Any, Any]:
    rows = np.asarray(tensor.data).reshape(-1, tensor.data.shape[-1])
    parts = (rows[start : start + ROWS_AT_A_TIME] for start in range(0, len(rows), ROWS_AT_A_TIME))
    return np.concatenate([gguf.quantize(gguf.dequantize(part, tensor.tensor_type), kind) for part in parts])
