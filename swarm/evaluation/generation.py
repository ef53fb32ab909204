"""Generates a model's answers to examples, in batches where the model allows it."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from swarm.data.replies.reply_parser import reply_parser
from swarm.evaluation.dataset import Example
from swarm.host.hardware.device import is_out_of_memory
from swarm.inference.generation import InferenceModel, PromptFormat, generate_tokens, ids_to_text, make_token_sampler
from swarm.inference.local_model import LocalModel
from swarm.model.architecture import max_positions
from swarm.model.objectives.sampling import SampledAnswer, cache_values, sample_answers
from swarm.model.structure import longest_packed_row

FIRST_BATCH_ROWS, BATCH_ROWS, PROMPT_TOKENS = 8, 48, 2_048
"""An interrupted batch is lost, so the first one is small. The prompts of a batch share one forward pass"""
CACHE_BYTES = 2**28
"""For keys and values, unless the caller knows how much memory is free"""
TEXT_TEMPERATURE = 0.7
"""Greedy continuations of plain text repeat themselves in most small models"""


class Answer(NamedTuple):
    text: str
    reply: str
    """The text without a thought"""
    ids: tuple[int, ...] = ()
    """Including the token that ends it"""
    is_cut: bool = False
    nats: float = 0.0
    reward: float | None = None
    """The answer's reward, or None if it is not scored"""
    error: str = ""
    """What a user's reward function has raised for it"""


def context_length(model: InferenceModel, prompt_format: PromptFormat) -> int:
    """The most tokens that a prompt and its answer may have. It can exceed the sequence length of the training."""
    positions = max_positions(model.module.config) if isinstance(model, LocalModel) else prompt_format.sequence_length
    return (positions or 2**31) - len(prompt_format.leading_ids)


def generate_answers(
    model: InferenceModel,
    tokenizer: PreTrainedTokenizerBase,
    prompt_format: PromptFormat,
    examples: Sequence[Example],
    *,
    cache_bytes: float = CACHE_BYTES,
    first_batch_rows: int = FIRST_BATCH_ROWS,
    between: Callable[[], None] = lambda: None,
) -> Iterator[Answer]:
    """The greedy answer to each example. A prompt that leaves no room for an answer loses its beginning.

    `between` is called before each forward pass, and may raise to abort."""
    length = context_length(model, prompt_format)
    tokens = 0.0
    prompt_format = replace(prompt_format, sequence_length=length + len(prompt_format.leading_ids))
    stops = _stop_ids(prompt_format)
    # batches are padded, and recurrent layers would read the padding
    if isinstance(model, LocalModel) and _is_causal(prompt_format) and longest_packed_row(model.module) != 0:
        tokens = cache_bytes / (torch.float32.itemsize * cache_values(model.module.config))
    for batch in _batches([_fit(one, length) for one in examples], length, tokens, first_batch_rows):
        between()
        found = []
        if len(batch) > 1 and isinstance(model, LocalModel):
            try:
                found = sample_answers(
                    model.module,
                    [one.prompt for one in batch],
                    per_prompt=1,
                    max_tokens=max(one.max_tokens for one in batch),
                    stops=stops,
                    num_tokens=prompt_format.num_tokens,
                    generator=None,
                    between=between,
                )
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
        for index, example in enumerate(batch):
            answer = found[index][0] if found else _generate_alone(model, tokenizer, prompt_format, example, between)
            yield _decode(tokenizer, example, answer, stops)


def certain_answer(
    tokenizer: PreTrainedTokenizerBase, prompt_format: PromptFormat, example: Example, log_probs: Sequence[float]
) -> Answer | None:
    """The reference, if its `log_probs` prove that it is the greedy answer: no token can beat one whose probability
    is above a half. So a model that has learned its task is scored almost without generating."""
    if example.is_plain_text or not _is_causal(prompt_format):
        return None
    ids = example.sequences[0].tokens[0, len(example.prompt) :].tolist()
    stops = _stop_ids(prompt_format)
    # some templates continue after the stop token, for example with a newline
    length = next((position for position, token in enumerate(ids, 1) if token in stops), 0)
    if not (length and len(ids) == len(log_probs) and all(value > math.log(0.5) for value in log_probs[:length])):
        return None
    return _decode(tokenizer, example, SampledAnswer(ids[:length], -sum(log_probs[:length])), stops)


def word_for_word_answer(tokenizer: PreTrainedTokenizerBase, example: Example, predicted: Sequence[int]) -> Answer:
    """The greedy answer up to its first difference from the reference. `predicted`: the likeliest token at each
    position of the reference."""
    reference = example.sequences[0].tokens[0, len(example.prompt) :].tolist()
    if ids_to_text(tokenizer, reference[-1:]).isspace():  # some templates add a newline after the stop token
        reference.pop()
    for position, wanted in enumerate(reference):
        if predicted[position] != wanted:
            ids = tuple(predicted[: position + 1])
            text = ids_to_text(tokenizer, ids) + "..."
            return Answer(text, text, ids, reward=0.0)
    return Answer(example.reference, example.reference, tuple(reference), reward=1.0)


def _stop_ids(prompt_format: PromptFormat) -> set[int]:
    return {prompt_format.end, prompt_format.end_of_turn or prompt_format.end, *prompt_format.stops}


def _is_causal(prompt_format: PromptFormat) -> bool:
    return not prompt_format.has_bidirectional_prompt and not prompt_format.leading_ids


def _fit(example: Example, length: int) -> Example:
    limit = max(min(example.max_tokens, length - len(example.prompt)), min(example.max_tokens, length // 4), 1)
    return replace(example, prompt=example.prompt[limit - length :], max_tokens=limit)


def _batches(examples: Sequence[Example], length: int, tokens: float, first_rows: int) -> Iterator[list[Example]]:
    """Consecutive examples whose cache has at most `tokens`."""
    batch: list[Example] = []
    most = min(first_rows, BATCH_ROWS)
    for example in examples:
        larger = [*batch, example]
        prompt = max(len(one.prompt) for one in larger)
        width = prompt + max(one.max_tokens for one in larger)
        fits = width <= length and len(larger) <= min(most, tokens / width, PROMPT_TOKENS / max(1, prompt))
        if batch and (example.is_plain_text or not fits):
            yield batch
            batch, most = [], BATCH_ROWS
        batch.append(example)
    if batch:
        yield batch


def _generate_alone(
    model: InferenceModel,
    tokenizer: PreTrainedTokenizerBase,
    prompt_format: PromptFormat,
    example: Example,
    between: Callable[[], None],
) -> SampledAnswer:
    answer = SampledAnswer()
    temperature = TEXT_TEMPERATURE if example.is_plain_text else 0.0
    sample = make_token_sampler(prompt_format, temperature=temperature, seed=sum(example.prompt))

    def choose(logits: torch.Tensor) -> int:
        answer.ids.append(token := sample(logits.nan_to_num()))
        answer.nats -= float(logits[: prompt_format.num_tokens].log_softmax(0)[token])
        return token

    for token in generate_tokens(model, example.prompt, prompt_format, choose=choose, max_tokens=example.max_tokens):
        if example.ends_with_line and "\n" in ids_to_text(tokenizer, [token]):
            break
        between()
    return answer


def _decode(tokenizer: PreTrainedTokenizerBase, example: Example, answer: SampledAnswer, stops: set[int]) -> Answer:
    ids = tuple(answer.ids[: example.max_tokens])
    written = [token for token in ids if token not in stops]
    parser = reply_parser(tokenizer)
    text = parser.whole(example.prompt, written)
    if example.ends_with_line and "\n" in text:
        line = text.partition("\n")[0]
        return Answer(line, line.strip(), ids, False, answer.nats)
    return Answer(
        text, parser.answer(example.prompt, written, tools=example.tools), ids, ids[-1] not in stops, answer.nats
    )
