"""Measures a model example by example. Validation, the scorecard and `swarm evaluate` derive their figures from this.

A measurement is filled in place, so an interrupted one keeps its results, and a later one adds only what is missing.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, batched, chain, groupby

import torch

from swarm.data.base.batch import Batch, packed_batch, stacked_batch
from swarm.data.rewards.answers import exact_reward
from swarm.data.rewards.reward import Completion, Reward, RewardRaised
from swarm.evaluation.dataset import Dataset, Example, Row, Subset
from swarm.evaluation.free_text import overlap
from swarm.evaluation.generation import (
    CACHE_BYTES,
    FIRST_BATCH_ROWS,
    Answer,
    certain_answer,
    context_length,
    generate_answers,
    word_for_word_answer,
)
from swarm.evaluation.layerwise_model import LayerwiseModel
from swarm.inference.generation import InferenceModel, PromptFormat, ids_to_text, text_to_ids
from swarm.inference.local_model import LocalModel
from swarm.model.chunked_loss import has_chunked_loss
from swarm.model.compute.segment_attention import IGNORED, targets_of
from swarm.model.objectives.training_loss import predictions_of

PACKED_TOKENS = 256
"""A pass over one short row is bound by reading the weights. A row of this size needs less memory than a step"""


@dataclass(frozen=True)
class Measurement:
    """The outcomes of one model, by the index of the example."""

    dataset: Dataset
    log_probs: dict[int, list[list[float]]] = field(default_factory=dict)
    """The log-probabilities of the targets of each sequence"""
    answers: dict[int, Answer] = field(default_factory=dict)
    word_for_word: dict[int, Answer] = field(default_factory=dict)
    """A by-product of the losses of a `LayerwiseModel`, in case it has no time to generate answers"""

    def covered(self, subset: Subset) -> Subset:
        """The part of `subset` that has been measured."""
        return Subset(
            [i for i in subset.losses if i in self.log_probs], [i for i in subset.answers if i in self.answers]
        )

    def overlap(self, index: int) -> float | None:
        """The chrF of an answer; None unless it is free text. A reference counts as far as an answer may be long."""
        example = self.dataset.examples[index]
        tokenizer = self.dataset.tokenizer
        if not example.is_free:
            return None
        cut = [ids_to_text(tokenizer, text_to_ids(tokenizer, one)[: example.max_tokens]) for one in example.references]
        return overlap(self.answers[index].reply, cut)

    def add_losses(self, index: int, losses: Sequence[float]) -> None:
        """Record the mean loss of each sequence of an example, which is all that a pipeline reports."""
        rows = self.dataset.examples[index].sequences
        self.log_probs[index] = [[-loss] * row.num_targets for loss, row in zip(losses, rows, strict=True)]

    def measure(
        self,
        model: InferenceModel,
        prompt_format: PromptFormat,
        subset: Subset,
        *,
        reward: Reward | None = None,
        cache_bytes: float = CACHE_BYTES,
        first_batch_rows: int = FIRST_BATCH_ROWS,
        may_abort: bool = True,
        on_progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        """Add the missing outcomes of `subset`, in its order. `on_progress` is called before each forward pass, and may
        raise to abort. `may_abort`: whether that is expected, so that the first outcomes should come early. Raises
        SwarmError."""
        examples = self.dataset.examples
        total = sum(map(len, subset))
        done = sum(map(len, self.covered(subset)))

        def between() -> None:
            on_progress(done, total)

        missing = [index for index in subset.losses if index not in self.log_probs]
        rows = [row for index in missing for row in examples[index].sequences]
        tokens = min(_packed_tokens(model), context_length(model, prompt_format))
        tokenizer = self.dataset.tokenizer
        if isinstance(model, LayerwiseModel):
            outcomes = _by_layer(model, [*_packs(rows, tokens)], len(tokenizer), between, may_abort=may_abort)
        else:
            outcomes = ((values, []) for values in _log_probs(model, rows, tokens, between))
        for index in missing:
            found = [next(outcomes) for _ in examples[index].sequences]
            self.log_probs[index] = [values for values, _ in found]
            if found and examples[index].is_exact and (predicted := found[0][1][len(examples[index].prompt) :]):
                self.word_for_word[index] = word_for_word_answer(tokenizer, examples[index], predicted)
            done += 1
        missing = [index for index in subset.answers if index not in self.answers]
        certain = {
            index: certain_answer(tokenizer, prompt_format, examples[index], self.log_probs[index][0])
            for index in missing
            if index in self.log_probs and isinstance(model, LocalModel)  # a pipeline reports only a row's mean
        }
        asked = [examples[index] for index in missing if not certain.get(index)]
        answers = generate_answers(
            model,
            tokenizer,
            prompt_format,
            asked,
            cache_bytes=cache_bytes,
            first_batch_rows=first_batch_rows,
            between=between,
        )
        for index in missing:
            answer = certain.get(index) or next(answers)
            self.answers[index] = _with_reward(examples[index], answer, reward)
            done += 1


def _packed_tokens(model: InferenceModel) -> int:
    """Logits take most of the memory, unless they are computed in chunks."""
    is_chunked = isinstance(model, LocalModel) and has_chunked_loss(model.module)
    return 2 * PACKED_TOKENS if is_chunked else PACKED_TOKENS


def _log_probs(
    model: InferenceModel, rows: list[Batch], tokens: int, between: Callable[[], None]
) -> Iterator[list[float]]:
    """A local model gets rows packed up to `tokens`, so that it computes a shared system prompt once. If its context is
    too short for a pass at full speed, it gets several packs of one length together."""
    if not isinstance(model, LocalModel):
        for row in rows:
            between()
            yield [-model.loss(row)[0]] * row.num_targets
        return
    for _, alike in groupby(_packs(rows, tokens), key=lambda pack: sum(map(Batch.numel, pack))):
        for packs in batched(alike, _packed_tokens(model) // tokens, strict=False):
            between()
            with torch.no_grad():
                log_probs = predictions_of(model.module, stacked_batch([*map(packed_batch, packs)])).log_probs().cpu()
            yield from (part.tolist() for part in torch.split(log_probs, [row.num_targets for row in chain(*packs)]))


def _packs(rows: list[Batch], tokens: int) -> Iterator[list[Batch]]:
    while rows:
        pack = [rows.pop(0)]
        while rows and rows[0].segments and sum(map(Batch.numel, [*pack, rows[0]])) <= tokens:
            pack.append(rows.pop(0))
        yield pack


def _by_layer(
    model: LayerwiseModel, packs: list[list[Batch]], num_tokens: int, between: Callable[[], None], *, may_abort: bool
) -> Iterator[tuple[list[float], list[int]]]:
    """For each row, the log-probabilities of its targets, and its tokens with the likeliest one in place of each
    target. An aborted pass loses all its rows, so with `may_abort` the passes start small and double."""
    limit = 0 if may_abort else model.max_tokens
    while packs:
        totals = [*accumulate(sum(map(Batch.numel, pack)) for pack in packs)]
        group = packs[: max(1, bisect_right(totals, limit))]
        packs = packs[len(group) :]
        limit = min(model.max_tokens, 2 * max(limit, totals[0]))
        rows = [row for pack in group for row in pack]
        predicted = model.predict([*map(packed_batch, group)], num_tokens, between)
        by_row = (torch.split(values, [row.num_targets for row in rows]) for values in predicted)
        for row, log_probs, greedy_ids in zip(rows, *by_row, strict=True):
            ids = row.tokens[0].clone()
            ids[1:][targets_of(row.tokens, row.segments)[0, 1:] != IGNORED] = greedy_ids
            yield log_probs.tolist(), ids.tolist()


def _with_reward(example: Example, answer: Answer, reward: Reward | None) -> Answer:
    """Score an answer, by default with `exact`. Its reward stays None if the reward cannot use the row. Raises
    RewardError."""
    if not example.is_scored:
        return answer
    if reward is None:
        exact = (exact_reward(answer.reply, one) for one in example.references if one)
        return answer._replace(reward=max(exact, default=None))
    # a user's function reads the row's own columns
    references = example.references if reward.source.path is None else [example.reference]
    records = [{**_record(example), "answer": one} for one in references]
    try:
        rewards = reward.score([Completion(record, answer.text, answer.ids, answer.reply) for record in records])
    except RewardRaised as error:
        return answer._replace(error=error.why)
    return answer._replace(reward=max((one for one in rewards if one is not None), default=None))


def _record(example: Example) -> Row:
    """The row as a run with rewards has it. Any other row also has its right answer, unless a column has that name."""
    row = example.row
    if "asked" in row:
        return row
    messages = [{key: value for key, value in one.items() if key != "weight"} for one in row.get("messages", ())]
    asked = messages[:-1] if row.get("has_messages") else example.text
    return {"asked": asked, "row": {"answer": example.reference, **row.get("row", {})}}
