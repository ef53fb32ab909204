"""The interface of a model for inference, and how text is generated with it, token by token.

A model from an export or a checkpoint runs on this machine (local_model.py). A live swarm computes with its peers
(swarm_model.py). Evaluation and chat use both in the same way. The prompt format of a model (prompt_format.py) depends
on its last training phase, which may have taught it to read a prompt in both directions.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from transformers import PreTrainedTokenizerBase

from swarm.data.base.batch import Batch
from swarm.data.replies.reply_parser import reply_parser
from swarm.data.text.tokenizer import start_ids
from swarm.inference.token_choice import choose_token

TokenSampler = Callable[[torch.Tensor], int]
"""Chooses a token from the logits [vocabulary] of the last position"""


class InferenceModel(Protocol):
    def loss(
        self, batch: Batch, *, on_progress: Callable[[int, int], None] = lambda done, total: None
    ) -> tuple[float, int]:
        """(mean loss in nats per token, number of tokens that were predicted). `on_progress(sequences done, all
        sequences)` is called from any thread. Raises SwarmError if a live swarm does not answer."""

    def next_logits(self, ids: Sequence[int], *, prefix: int = 0) -> torch.Tensor:
        """Logits of the token after `ids`, fp32 [vocabulary]. There must be at least one id, and the first `prefix` see
        each other. Raises SwarmError as `loss` does."""


@dataclass(frozen=True)
class PromptFormat:
    """How a prompt must look for the model of a run."""

    sequence_length: int
    """The context length in tokens, for prompt and answer together"""
    end: int
    """The token that ends a text"""
    num_tokens: int
    """The size of the tokenizer. Further rows of the vocabulary decode to no text"""
    has_bidirectional_prompt: bool = False
    """Whether the tokens of a prompt see each other, because the last phase had a prefix objective; otherwise attention
    is causal"""
    leading_ids: tuple[int, ...] = ()
    """The token ids before each prompt. After UL2, they are its mode for continuing a text"""
    end_of_turn: int | None = None
    """The token that ends an answer in the tokenizer's chat template; often it is `end`"""
    is_chat: bool = False
    """Whether the model answers messages in the tokenizer's chat template; otherwise it continues a text"""
    system_prompt: str = ""
    """The system message of chats that have none"""
    stops: frozenset[int] = frozenset()
    """Further tokens at which generation ends, such as those of the model's generation config"""
    continues_lines: bool = False
    """Whether the model has learned tasks, whose answer follows the question on the same line"""
    ends_at_newline: bool = False
    """Whether it has learned to begin the next example after an answer, instead of ending the text"""


def generate_tokens(
    model: InferenceModel, ids: Sequence[int], prompt_format: PromptFormat, *, choose: TokenSampler, max_tokens: int
) -> Iterator[int]:
    """The tokens after the prompt `ids`, until the end of the text or turn (not included) or `max_tokens`.

    With an empty prompt a new text begins. If the text gets longer than `sequence_length`, the model sees its end.
    """
    prompt = list(ids) or [prompt_format.end]
    text = list(prompt)
    room = prompt_format.sequence_length - len(prompt_format.leading_ids)
    for _ in range(max_tokens):
        seen = text[-room:]
        prompted = len(prompt_format.leading_ids) + max(0, len(prompt) - (len(text) - len(seen)))
        prefix = prompted if prompt_format.has_bidirectional_prompt else 0
        token = choose(model.next_logits([*prompt_format.leading_ids, *seen], prefix=prefix))
        if token in (prompt_format.end, prompt_format.end_of_turn, *prompt_format.stops):
            return
        text.append(token)
        yield token


def make_token_sampler(
    prompt_format: PromptFormat,
    *,
    temperature: float = 0.0,
    top_k: int = 0,
    top_p: float = 1.0,
    min_p: float = 0.0,
    seed: int = 0,
) -> TokenSampler:
    """Build the function that draws the next token. Temperature 0 is greedy. Otherwise tokens are sampled as
    `choose_token` says, reproducibly for a given seed. Rows of the vocabulary beyond the tokenizer decode to no text,
    and are never chosen."""
    generator = torch.Generator().manual_seed(seed)
    return lambda logits: choose_token(
        logits[: prompt_format.num_tokens], generator, temperature=temperature, top_k=top_k, top_p=top_p, min_p=min_p
    )


def text_to_ids(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    """Token ids of the beginning of a text, as in training."""
    return [*start_ids(tokenizer), *tokenizer.encode(text, add_special_tokens=False)]


def ids_to_text(tokenizer: PreTrainedTokenizerBase, ids: Sequence[int]) -> str:
    return reply_parser(tokenizer).text(ids)
