"""A corpus with its tokenizer and a small Llama, and the plain PyTorch loop with which swarms are compared."""

import functools
import json
import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, LlamaConfig, PreTrainedTokenizerFast

from swarm.config import TrainConfig
from swarm.errors import one_line
from swarm.train.optim.muon import Muon

DATASET = "bench/corpus"
DOCUMENT_CHARS = 4000
ROW_TOKENS = 128
VOCABULARY = 1024
TEST_ROWS = 800
COMPILED_STEPS = 200
EMBEDDING_RATE = 2.0


class Loop(NamedTuple):
    """The settings of the plain loop."""

    tokens: int
    rate: float
    step_tokens: int
    decay_per_run: float = 0.5
    """Learning rate times weight decay times steps"""

    @classmethod
    def parse(cls, text: str) -> Loop:
        tokens, rate, step_tokens, *decay = text.split(":")
        return cls(int(tokens), float(rate), int(step_tokens), *map(float, decay))


@functools.cache
def can_compile() -> bool:
    """Whether `torch.compile` works here. It needs a C++ compiler and Python's headers."""
    try:
        torch.compile(lambda values: values + 1)(torch.ones(2))
    except RuntimeError as error:
        print(f"warning: the single process runs without torch.compile: {one_line(error)}", file=sys.stderr)
        return False
    return True


def documents(file: Path) -> list[str]:
    text = file.read_text(encoding="utf-8")
    return [text[start : start + DOCUMENT_CHARS] for start in range(0, len(text), DOCUMENT_CHARS)]


def write_tokenizer(folder: Path, train: Path, size: int) -> None:
    pairs = ByteLevelBPETokenizer()
    pairs.train_from_iterator(documents(train), vocab_size=size, special_tokens=["<|end|>"], show_progress=False)
    PreTrainedTokenizerFast(tokenizer_object=pairs._tokenizer, eos_token="<|end|>").save_pretrained(folder)


def write_architecture(folder: Path, train: Path, *, width: int, layers: int, vocabulary: int = VOCABULARY) -> None:
    """Write a model folder without weights."""
    write_tokenizer(folder, train, vocabulary)
    LlamaConfig(
        hidden_size=width,
        intermediate_size=width * 11 // 4,
        num_hidden_layers=layers,
        num_attention_heads=width // 32,
        vocab_size=vocabulary,
        max_position_embeddings=ROW_TOKENS,
        bos_token_id=0,
        eos_token_id=0,
    ).save_pretrained(folder)


def split_parameters(model: torch.nn.Module) -> tuple[list[torch.nn.Parameter], list[torch.nn.Parameter]]:
    """The matrices of the blocks, which Muon trains, and all other parameters."""
    named = dict(model.named_parameters())
    matrices = [named.pop(name) for name, one in list(named.items()) if one.ndim == 2 and any(map(str.isdigit, name))]
    return matrices, list(named.values())


@dataclass(frozen=True)
class Corpus:
    train: Path
    test: Path
    model: Path
    is_pretrained: bool
    row_tokens: int = ROW_TOKENS
    test_rows: int = TEST_ROWS

    def write_dataset(self, hub: Path) -> Path:
        """Write the training text as `DATASET` of a mock hub, and return its file."""
        file = hub / "datasets" / DATASET / "main" / "train.jsonl"
        file.parent.mkdir(parents=True)
        file.write_text("".join(json.dumps({"text": text}) + "\n" for text in documents(self.train)))
        return file

    @functools.cached_property
    def train_rows(self) -> torch.Tensor:
        return self._rows(self.train)

    def _rows(self, file: Path) -> torch.Tensor:
        tokenizer = AutoTokenizer.from_pretrained(self.model)
        ids = [token for one in tokenizer(documents(file)).input_ids for token in [*one, tokenizer.eos_token_id]]
        return torch.tensor(ids).unfold(0, self.row_tokens, self.row_tokens)

    @torch.no_grad()
    def loss_of(self, model: Any) -> float:
        """The loss on test rows that lie within one document. A peer's documents do not attend to each other, so its
        model has never seen text after a separator."""
        rows = self._rows(self.test)
        rows = rows[(rows != AutoTokenizer.from_pretrained(self.model).eos_token_id).all(dim=1)]
        rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))[: self.test_rows]]
        model.eval()
        return sum(model(batch, labels=batch).loss.item() * len(batch) for batch in rows.split(16)) / len(rows)

    def first_model(self) -> Any:
        torch.manual_seed(0)
        if self.is_pretrained:
            return AutoModelForCausalLM.from_pretrained(self.model).float().train()
        return AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(self.model))

    def train_alone(self, loop: Loop, *, out: Path) -> float:
        """The test loss of one process. `out` gets the model."""
        model = self.first_model()
        for _ in self.steps(model, loop):
            pass
        model.save_pretrained(out)
        AutoTokenizer.from_pretrained(self.model).save_pretrained(out)
        return self.loss_of(model)

    def steps(self, model: Any, loop: Loop) -> Iterator[None]:
        """Take one step for each item, with Muon, a warm-up of 3 %, and a decay over the last 60 %.

        The settings are independent of swarm's defaults, which have to tolerate late results."""
        matrices, others = split_parameters(model)
        steps = loop.tokens // loop.step_tokens
        weight_decay = min(0.1, loop.decay_per_run / steps / loop.rate)
        muon = Muon(matrices, TrainConfig(weight_decay=weight_decay), bits=32)
        groups = [{"params": [one for one in others if one.ndim == ndim]} for ndim in (1, 2)]
        adamw = torch.optim.AdamW(groups, betas=(0.8, 0.998), weight_decay=0.0, fused=True)
        norms, embeddings = adamw.param_groups
        rows = self.train_rows
        order = torch.cat([torch.randperm(len(rows)) for _ in range(math.ceil(loop.tokens / rows.numel()))])
        forward = torch.compile(model, dynamic=False) if steps >= COMPILED_STEPS and can_compile() else model
        for step, batch in enumerate(order.split(loop.step_tokens // self.row_tokens)[:steps]):
            forward(rows[batch], labels=rows[batch], use_cache=False).loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scheduled = loop.rate * min((step + 1) / (0.03 * steps), 1.0, (1 - step / steps) / 0.6)
            muon.step([one.grad for one in matrices], scheduled)
            norms["lr"] = scheduled
            embeddings["lr"] = scheduled * EMBEDDING_RATE
            adamw.step()
            model.zero_grad()
            yield
