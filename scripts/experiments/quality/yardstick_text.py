"""The yardstick's data: Python's standard library mixed with solved tasks. The tokenizer is a byte-pair tokenizer
trained on this text, or that of a pretrained model."""

from __future__ import annotations

import random
from collections.abc import Sequence

import torch
from make_small_data import INSTRUCTIONS, P3, different_pairs
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoTokenizer

from swarm.data.files.stdlib import standard_library
from swarm.data.sources.held_out_split import is_held_out
from swarm.data.stream.concatenated_stream import held_out_windows
from swarm.model.loss import held_out_loss
from swarm.model.model_builder import CausalModel

TASKS = P3 | {name: make for name, (_, make) in INSTRUCTIONS.items()}
EXAMPLES_EACH, ASKED_SHARE = 200, 0.2
"""of a task at most, and the part of them that is never trained on"""
CHARS_PER_EXAMPLE = 200
"""of the text, so that about a fifth of the tokens are tasks"""
HELD_OUT_PERCENT = 4.0


class TextAndTasks:
    def __init__(
        self, *, vocabulary: int | str, sequence_length: int, sequences: int, documents: int | None = None
    ) -> None:
        """`vocabulary`: its size, or the model that has one. `sequences`: of held-out text. `documents`: that are read;
        default: all."""
        sides: tuple[list[str], list[str]] = ([], [])
        for name, text in standard_library():
            sides[is_held_out(name, held_out_percent=HELD_OUT_PERCENT)].append(text)
        texts, held_out = (side[:documents] for side in sides)
        self.asked: list[tuple[str, str]] = []
        self.solved: list[str] = []
        for name, make in TASKS.items():
            made = different_pairs(name, make, 0, EXAMPLES_EACH)
            pairs = [(f"Q: {given}\nA:", f" {answer}") for given, answer in made]
            count = round(ASKED_SHARE * len(pairs))
            self.asked += pairs[:count]
            self.solved += [question + answer for question, answer in pairs[count:]]
        rng = random.Random(0)
        texts += ["\n".join(rng.choices(self.solved, k=len(text) // CHARS_PER_EXAMPLE)) for text in texts]
        if isinstance(vocabulary, str):
            self._tokenizer = AutoTokenizer.from_pretrained(vocabulary).backend_tokenizer
        else:
            self._tokenizer = ByteLevelBPETokenizer()
            self._tokenizer.train_from_iterator(texts, vocab_size=vocabulary, show_progress=False)
        self.tokens = self._encode(texts)
        self._held_out = held_out_windows(
            self._encode(held_out), sequence_length=sequence_length, num_sequences_max=sequences
        )

    def loss(self, model: CausalModel) -> float:
        return held_out_loss(model, self._held_out)

    @torch.no_grad()
    def right_percent(self, model: CausalModel) -> float:
        """Score the held-out questions. An answer is right if each of its tokens is the most likely one."""
        right = 0
        for pair in self.asked:
            ids, length = self._encode(pair).to(model.device), len(self._encode(pair[1:]))
            right += model(input_ids=ids[None, :-1]).logits[0, -length:].argmax(1).equal(ids[-length:])
        return 100 * right / len(self.asked)

    def _encode(self, texts: Sequence[str]) -> torch.Tensor:
        encoded = self._tokenizer.encode_batch(list(texts), add_special_tokens=False)
        return torch.tensor([token for found in encoded for token in found.ids])
