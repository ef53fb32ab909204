"""A small tokenizer with words and markers, and chat templates of the kinds that models have."""

import json
import re
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from swarm.data.base.sample import CHAT, Sample, TrainingExample
from swarm.data.examples.chat_examples import ChatExamples
from swarm.data.examples.few_shot import SampleGroup

CHATML = (
    "{% for message in messages %}<|start|>{{ message.role }}: {{ message.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant:{% endif %}"
)
MARKERS = ["</s>", "<s>", "<|start|>", "<|end|>"]
TRL_TEMPLATES = Path(str(distribution("trl").locate_file("trl/chat_templates")))
TRL_MARKER = re.compile(
    r"<[|\uff5c][^<>\s']+>|<[a-z_]+\|>|</?(?:think|assistant|(?:start|end)_of_\w+)>|\[/?[A-Z_]{4,}\]"
)


def letter_tokenizer(template: str | None = CHATML, *, adds_start: bool = False) -> PreTrainedTokenizerFast:
    """A token for each byte, after the markers: </s> is 0, <s> 1, <|start|> 2, <|end|> 3."""
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE({token: number for number, token in enumerate([*MARKERS, *letters])}, []))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    core.add_special_tokens(MARKERS)
    if adds_start:
        core.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    made = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>", bos_token="<s>")
    made.chat_template = template
    return made


def trl_tokenizer(name: str) -> PreTrainedTokenizerFast:
    """With a real chat template, whose markers are special tokens, as is the label <spam>."""
    template = (TRL_TEMPLATES / f"{name}.jinja").read_text(encoding="utf-8")
    tokenizer = letter_tokenizer(template)
    tokenizer.add_tokens([*sorted({*TRL_MARKER.findall(template)}), "<spam>"], special_tokens=True)
    return tokenizer


def examples_of(
    tokenizer: PreTrainedTokenizerFast, *chats: dict[str, Any], length: int = 2000, warn: Any = lambda text: None
) -> list[TrainingExample]:
    groups = [SampleGroup((Sample("a", json.dumps(chat), CHAT),)) for chat in chats]
    return list(ChatExamples(tokenizer, length=length, end=0, warn=warn).make(groups, np.random.RandomState(0)))
