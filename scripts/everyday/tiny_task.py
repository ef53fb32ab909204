"""A two-layer model with random weights, and a task that adapters can teach it in a few hundred steps.

Answers are walks on a fixed random graph of words, so the loss falls towards the entropy of a step and never to zero.
"""

import random
from pathlib import Path

import torch
from benches.public_tasks import Pair, Task
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

WORDS = [consonant + vowel for consonant in "bdgk" for vowel in "aeiou"]
ANSWER_WORDS, SUCCESSORS, TRAIN_ROWS, TEST_ROWS = 16, 4, 800, 1000
HEAD_SCALE = 15.0
"""Adapters leave the head and the last norm as they are, and a random head allows only nearly uniform predictions"""


def tiny_task() -> Task:
    rng = random.Random(0)
    successors = {word: rng.sample(WORDS, SUCCESSORS) for word in WORDS}

    def pair() -> Pair:
        walk = rng.sample(WORDS, 3)
        for _ in range(ANSWER_WORDS):
            walk.append(rng.choice(successors[walk[-1]]))
        return " ".join(walk[:3]), " ".join(walk[3:])

    return Task([pair() for _ in range(TRAIN_ROWS)], [pair() for _ in range(TEST_ROWS)], by_loss=True)


def write_tiny_model(folder: Path) -> str:
    vocabulary = {word: number for number, word in enumerate(["</s>", "?", "Q:", "A:", *WORDS])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>", unk_token="?").save_pretrained(folder)
    config = AutoConfig.for_model(
        "llama",
        vocab_size=len(vocabulary),
        hidden_size=48,
        intermediate_size=96,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=256,
        bos_token_id=0,
        eos_token_id=0,
    )
    with torch.random.fork_rng(), torch.no_grad():
        torch.manual_seed(0)
        model = AutoModelForCausalLM.from_config(config)
        model.lm_head.weight.mul_(HEAD_SCALE)
    model.save_pretrained(folder)
    return str(folder)
