"""The models and cards of the GPU benchmarks. They have the shapes of published models, some with fewer layers."""

import random
from dataclasses import dataclass, replace
from typing import Any

from swarm.config import DataConfig, LoraConfig, ModelConfig, PhaseConfig, RunConfig, TrainConfig


@dataclass(frozen=True)
class Case:
    title: str
    config: dict[str, Any]
    base: str | None = None
    """format of the frozen base; None: all weights are trained"""
    sequences: int = 2
    length: int = 1024
    is_packed: bool = False
    gpu_bytes: int = 8_000_000_000
    capability: int = 8
    fragments: int = 2
    optimizer: str = "adamw"
    recomputes_baseline: bool = False
    """whether transformers needs gradient checkpointing to fit the largest card"""

    def run(self) -> RunConfig:
        return RunConfig(
            "bench",
            ModelConfig(config=self.config, lora=self.base and LoraConfig(base=self.base)),
            DataConfig(stdlib=True),
            fragments=self.fragments,
            phases=[PhaseConfig(objective="prefix")] * self.is_packed,
            train=TrainConfig(sequence_length=self.length, batch_sequences=self.sequences, optimizer=self.optimizer),
        )

    def chats(self) -> tuple[tuple[tuple[int, int], ...], ...]:
        """The segments of rows with chats of 30 to 500 tokens, of which a third is the prompt."""
        dice = random.Random(0)
        rows = []
        for _ in range(self.sequences):
            row = []
            left = self.length
            while (size := min(500, max(30, int(dice.lognormvariate(5, 0.6))))) <= left:
                row += [(0, 1), (-(size // 3), size - 1)]
                left -= size
            rows.append(tuple(row + [(left, left)] * bool(left)))
        return tuple(rows)


def _shape(family: str, layers: int, width: int, inner: int, heads: int, vocabulary: int, **more: Any) -> Any:
    return {
        "model_type": family,
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": inner,
        "num_attention_heads": heads,
        "vocab_size": vocabulary,
        **more,
    }


SMOL = _shape("llama", 30, 576, 1536, 9, 49152, num_key_value_heads=3)
MEMORY_CASES = {
    "smol": Case("12 layers of SmolLM2-135M, LoRA", {**SMOL, "num_hidden_layers": 12}, "nf4"),
    "pythia": Case(
        "4 layers of Pythia-160M, all weights", _shape("gpt_neox", 4, 768, 3072, 12, 50304), gpu_bytes=2_600_000_000
    ),
    "qwen": Case(
        "4 layers of Qwen2.5-0.5B, LoRA, packed",
        _shape("qwen2", 4, 896, 4864, 14, 151936, num_key_value_heads=2),
        "nf4",
        is_packed=True,
        capability=7,
        gpu_bytes=3_000_000_000,
    ),
    "gemma": Case(
        "2 layers of Gemma-2-2B, LoRA",
        _shape("gemma2", 2, 2304, 9216, 8, 256000, num_key_value_heads=4),
        "bf16",
        sequences=1,
        length=128,
    ),
    "llama": Case(
        "2 layers of Llama-3-8B, LoRA",
        _shape("llama", 2, 4096, 14336, 32, 128256, num_key_value_heads=8),
        "nf4",
        sequences=1,
        gpu_bytes=3_250_000_000,
    ),
}
_STEP = Case("", {**SMOL, "num_hidden_layers": 4}, sequences=1)
STEP_CASES = {
    "lora": replace(_STEP, title="4 layers of SmolLM2-135M, LoRA on bfloat16", base="bf16"),
    "qlora": replace(_STEP, title="4 layers of SmolLM2-135M, LoRA on NF4", base="nf4"),
    "all": replace(_STEP, title="4 layers of SmolLM2-135M, all weights, bfloat16"),
    "all-fp16": replace(_STEP, title="4 layers of SmolLM2-135M, all weights, float16", capability=7),
}

_QWEN3 = _shape("qwen3", 28, 1024, 3072, 16, 151936, num_key_value_heads=8, head_dim=128, tie_word_embeddings=True)
_GEMMA3 = _shape("gemma3_text", 26, 1152, 6912, 4, 262144, num_key_value_heads=1, head_dim=256, sliding_window=512)
_QWEN3_5 = _shape("qwen3_5_text", 24, 1024, 3584, 8, 248320, num_key_value_heads=2, linear_num_value_heads=16)
_SMOL_LARGE = Case("", _shape("llama", 24, 2048, 8192, 32, 49152, tie_word_embeddings=True), sequences=4)
_GPT_J = Case("", {"model_type": "gptj", "vocab_size": 50400}, sequences=4, fragments=28, recomputes_baseline=True)
_NEW = Case("", _shape("llama", 12, 768, 2048, 12, 32768), sequences=16, gpu_bytes=24_000_000_000, fragments=4)
CARD_CASES = {
    "readme": Case(
        "SmolLM2-135M, LoRA, README's chats", SMOL | {"tie_word_embeddings": True}, "bf16", 1, 256, is_packed=True
    ),
    "new": replace(_NEW, title="A new model of 135M, AdamW"),
    "new-muon": replace(_NEW, title="A new model of 135M, Muon", optimizer="muon"),
    "qwen3": Case("Qwen3-0.6B, LoRA, chats", _QWEN3, "bf16", is_packed=True),
    "gemma3": Case("Gemma 3 1B, LoRA, chats", _GEMMA3, "bf16", is_packed=True),
    "qwen3.5": Case("Qwen3.5-0.8B, LoRA, chats", _QWEN3_5 | {"tie_word_embeddings": True}, "bf16", is_packed=True),
    "smol": replace(_SMOL_LARGE, title="SmolLM2-1.7B, LoRA", base="bf16", gpu_bytes=24_000_000_000),
    "smol-8gb": replace(_SMOL_LARGE, title="SmolLM2-1.7B, LoRA", base="bf16"),
    "smol-all": replace(_SMOL_LARGE, title="SmolLM2-1.7B, all weights", gpu_bytes=80_000_000_000),
    "smol-all-8gb": replace(_SMOL_LARGE, title="SmolLM2-1.7B, all weights"),
    "gptj": replace(_GPT_J, title="GPT-J-6B, LoRA", base="bf16", gpu_bytes=80_000_000_000),
    "gptj-8gb": replace(_GPT_J, title="GPT-J-6B, LoRA on NF4", base="nf4"),
    "gptj-all-24gb": replace(_GPT_J, title="GPT-J-6B, all weights", gpu_bytes=24_000_000_000),
    "gptj-all": replace(_GPT_J, title="GPT-J-6B, all weights", length=2048, gpu_bytes=140_000_000_000),
    "gpt-jt": replace(_GPT_J, title="GPT-J-6B, GPT-JT's steps", sequences=16, length=2048, gpu_bytes=24_000_000_000),
}
"""For a real card, of whose memory they use `gpu_bytes`"""
STEP_CASES |= {
    name: replace(case, title=f"4 layers of {case.title}", config=case.config | {"num_hidden_layers": 4})
    for name, case in CARD_CASES.items()
    if case.is_packed and name != "readme"
}
