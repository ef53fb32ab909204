"""Tiny runs for the tests of the training step."""

import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch

RATE = 0.01
STEPS = 4
LLAMA = {
    "model_type": "llama",
    "num_hidden_layers": 4,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_attention_heads": 2,
    "vocab_size": 1024,
}
GPT2 = {"model_type": "gpt2", "n_layer": 4, "n_embd": 32, "n_head": 2, "vocab_size": 257}
GPT2 |= {"bos_token_id": 0, "eos_token_id": 0}
GPTJ = GPT2 | {"model_type": "gptj", "rotary_dim": 4}
TOKENS = torch.randint(256, (4, 16), generator=torch.Generator().manual_seed(0))
PLAIN = Batch(TOKENS)
PREFIXES = Batch(TOKENS, (((5, 16),), ((3, 9), (2, 7)), ((16, 16),), ((0, 16),)))
CHAT = ((0, 1), (-3, 7), (0, 1), (-2, 5), (2, 2))
CHATS = Batch(TOKENS[:, :8].repeat(1, 2), (CHAT, ((0, 10), (6, 6)), ((16, 16),), CHAT))


def run_of(config=LLAMA, lora=None, **train):
    train = TrainConfig(**{"sequence_length": 16, "batch_sequences": 4, "ramp_steps": 1, "clip_norm": 0.1} | train)
    return RunConfig("test", ModelConfig(config, lora=lora), DataConfig(stdlib=True), fragments=3, train=train)


# (run, batch, rows of a microbatch). Several microbatches would draw their dropout masks in different orders.
CASES = {
    "adamw": (run_of(), PLAIN, 3),
    "muon": (run_of(optimizer="muon", embedding_epsilon=1.0), PLAIN, 2),
    "lora": (run_of(lora=LoraConfig(rank=4)), CHATS, 2),
    "dropout": (run_of(GPT2), PLAIN, 4),
    "prefix": (run_of(GPTJ), PREFIXES, 1),
}
