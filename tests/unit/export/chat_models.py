"""Tiny chat models in folders, and home folders with a run that was started from them."""

import json

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.peer.join.run_folder import STARTED_HERE
from tests.unit.data.chat_support import TRL_TEMPLATES, letter_tokenizer
from tests.unit.inference.support import make_home, make_weights

SIZES = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 264,
    "max_position_embeddings": 256,
    "initializer_range": 0.2,
    "bos_token_id": 1,
    "eos_token_id": 0,
    "pad_token_id": 0,
}
LLAMA3_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 500.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}


def chat_model(folder, family="llama", tokenizer=None, **changes):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(family, **SIZES | changes))
    model.save_pretrained(folder)
    (tokenizer or letter_tokenizer()).save_pretrained(folder)
    return model.eval()


def family_tokenizer(family):
    """A token for each byte, with the family's real chat template, which TRL ships."""
    return letter_tokenizer((TRL_TEMPLATES / f"{family}.jinja").read_text(encoding="utf-8"))


def chat_rows(file):
    file.write_text(
        "".join(
            json.dumps({"question": f"What follows {number}?", "answer": str(number + 1)}) + "\n"
            for number in range(80)
        )
    )
    return str(file)


def chat_home(folder, *, source=None, **model):
    """The home folder of a run on chats that trains all weights. `source`: further settings of the chats."""
    chat_model(base := folder / "base", **model)
    chats = {"format": "chat", "files": [chat_rows(folder / "rows.jsonl")], "held_out_percent": 40.0, **(source or {})}
    weights = make_weights(
        folder,
        model={"config": None, "source": str(base)},
        tokenizer=str(base),
        data=None,
        sources={"chats": chats},
        train={"sequence_length": 128},
    )
    (make_home(folder / "home", weights) / "data.txt").write_text(STARTED_HERE)
    return folder / "home"
