"""One passage of general text. It was written for swarm, so it needs no download and is in no user's data."""

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import BYTES, start_ids

GENERAL_TEXT = (
    "Most of the water on Earth is in the oceans. When the sun heats the surface, some of it rises into the air, where"
    " it cools and forms clouds. The rain that falls on the land flows into rivers, and people have built their towns"
    " along these rivers for thousands of years. Farmers needed the water for their crops, and merchants used boats to"
    " carry goods to the market. My grandmother grew up in such a town. She once told me that the bridge was destroyed"
    " by a flood when she was ten years old, and that the children could not go to school for a month."
)
MAX_TOKENS = 128


def general_row(run: RunConfig, tokenizer: PreTrainedTokenizerBase) -> Batch:
    ids = [*start_ids(tokenizer), *tokenizer.encode(GENERAL_TEXT, add_special_tokens=False)]
    return Batch(torch.tensor([ids[: min(MAX_TOKENS, run.train.sequence_length)]]))


def is_pretrained(run: RunConfig) -> bool:
    """Whether the model is pretrained, unless it is known to start from random weights."""
    return not run.model.from_scratch and (run.model.source is not None or run.tokenizer != BYTES)
