"""The held-out rows of a run as a dataset, and the part of it that validation and the scorecard measure."""

import math
import statistics
from dataclasses import replace
from itertools import chain
from pathlib import Path

import torch
from transformers import PreTrainedTokenizerBase

from swarm.checkpoint.scores.scorecard import MAX_SAMPLES
from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.base.batch import Batch
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.files.listing import listing_once
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.answers import THOUGHT_TOKENS
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.stream.concatenated_stream import held_out_windows
from swarm.data.stream.held_out_data import held_out_chats, held_out_questions, held_out_rows, scan_held_out_chats
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.evaluation.accepted_answers import rows_with_lists, with_accepted_answers
from swarm.evaluation.dataset import SPARE_TOKENS, Example, Row, Subset, make_dataset, text_example
from swarm.evaluation.forgetting import general_examples
from swarm.evaluation.generation import CACHE_BYTES
from swarm.evaluation.held_out_evaluation import held_out_tokens
from swarm.events import Validation
from swarm.inference.generation import text_to_ids
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.model.architecture import architecture, max_positions
from swarm.model.objectives.sampling import cache_values

VALIDATION_TOKENS, SCORECARD_TOKENS = (0.025, 2_048, 16_384), (0.05, 4_096, 65_536)
"""(share of the run's tokens, minimum, maximum), of all sources together"""
PROMPTS = (0.05, 32, 256)
"""The same for the prompts of a run with rewards"""
FEWEST_ROWS, MOST_ROWS, LONGEST_ROW = 32, 512, 4_096
CHARS_READ_PER_TOKEN = 32
"""Read from a continuous text, so that the rows come from more than its first document"""
SHORT_ANSWER_TOKENS = 64
"""Validation generates answers for the sources whose median answer is this short"""
SPARE_SHARE = 0.75
"""A scored answer may exceed its reference by this share. That suffices to tell that an answer does not end"""


class ValidationSet:
    """The held-out rows on which a peer validates. It is the same on all machines that have the same text.

    `is_packed`: chats are packed into sequences, as a pipeline needs. Raises SwarmError if this machine has no held-out
    text."""

    def __init__(
        self, run: RunConfig, *, files: LocalFiles, base: str | None, cache: Path | None, is_packed: bool = False
    ) -> None:
        with listing_once(files.last_found):
            self._read(run, files, base, cache, is_packed=is_packed)

    def _read(
        self, run: RunConfig, files: LocalFiles, base: str | None, cache: Path | None, *, is_packed: bool
    ) -> None:
        run = replace(run, sources=dict(sorted(run.sources.items())))  # as after a restart, and at other peers
        config = architecture(run)
        length = run.train.sequence_length
        total = run.train.total_tokens
        vocabulary = config.get_text_config().vocab_size
        has_reward = run.objective.samples_answers
        tokenizer = load_tokenizer(run, rows=vocabulary, base=base)
        self.prompt_format = prompt_format_of_run(run, tokenizer, vocabulary)
        cached = CACHE_BYTES // (torch.float32.itemsize * cache_values(config))
        longest = max(length, min(LONGEST_ROW, cached, max_positions(config) or cached))
        most = _share(total / length, *PROMPTS) if has_reward else MOST_ROWS
        rows = {} if is_packed else held_out_examples(run, most=most, files=files, cache=cache)
        dataset = make_dataset(rows, [], tokenizer, length=longest, max_tokens=answer_limit(run), has_reward=has_reward)
        tokens = _share(total, *VALIDATION_TOKENS)
        windows = held_out_sequences(
            run,
            tokenizer,
            vocabulary=vocabulary,
            sequences=max(MAX_SAMPLES, math.ceil(tokens / length / len(run.named_sources()))),
            files=files,
            cache=cache,
            with_chats=is_packed or (run.objective.is_supervised and not dataset.examples),
        )
        examples = [text_example(window, tokenizer, source) for source, window in windows] + dataset.examples
        if not examples and dataset.unusable:
            raise ConfigError(f"all held-out rows have more than {longest:,} tokens, or the chat template refuses them")
        if not examples:
            raise ConfigError("none of the text on this machine is held out")
        if not has_reward:
            examples = [_with_tight_limit(example, tokenizer) for example in examples]
        if isinstance(files, SharedFiles) and files.has_unsent_held_out:
            examples = [replace(example, is_unsent=True) for example in examples]
        self.digest = replace(dataset, examples=examples).digest
        # shuffled, so that the rows for which there is time are a fair sample
        self.dataset = replace(dataset, examples=[examples[i] for i in seeded_rng("rows").permutation(len(examples))])
        self.for_scorecard = self.for_validation = self.dataset.whole
        if not has_reward:
            self.for_scorecard = self._within(_share(total, *SCORECARD_TOKENS))
            losses, answers = self._within(tokens)
            self.for_validation = Subset(losses, self._with_short_answers(answers, run))
        self.dataset.examples.extend(general_examples(run, tokenizer))  # last, since it is in no subset or digest

    def digest_of(self, subset: Subset) -> str:
        """The digest of a subset of the rows. Results with the same digest are comparable. `subset`: the first rows of
        `for_validation`."""
        is_whole = subset == self.for_validation
        return self.digest if is_whole else f"{self.digest}-{len(subset.losses)}-{len(subset.answers)}"

    def subset_of(self, result: Validation | None) -> Subset:
        """The rows of an earlier result, or else all."""
        losses, answers = self.for_validation
        if result is None or result.held_out == self.digest:
            return self.for_validation
        _, num_losses, num_answers = result.held_out.split("-")
        return Subset(losses[: int(num_losses)], answers[: int(num_answers)])

    def _within(self, tokens: int) -> Subset:
        """All sequences of text, and as many other examples as have about this many tokens."""
        examples = self.dataset.examples
        losses, answers = self.dataset.whole
        others = [index for index, one in enumerate(examples) if not one.is_plain_text]
        count = max(FEWEST_ROWS, len(others) * tokens // max(1, sum(examples[index].length for index in others)))
        surplus = set(others[count:])
        answers = [index for index in answers if index not in surplus or not examples[index].is_scored]
        return Subset([index for index in losses if index not in surplus], answers)

    def _with_short_answers(self, indices: list[int], run: RunConfig) -> list[int]:
        """A stored run goes on counting the exact matches of free text, since its earlier results have them."""
        examples = self.dataset.examples
        lengths = dict[str, list[int]]()
        counting = {name for name, source in run.named_sources().items() if "free_text" in source.ignored_marks}
        scored = (examples[index] for index in indices if examples[index].is_scored)
        for one in (one for one in scored if not one.is_free or one.source in counting):
            tokens = len(text_to_ids(self.dataset.tokenizer, one.reference))
            lengths.setdefault(one.source, []).append(one.sequences[0].num_targets if one.sequences else tokens)
        sources = {source for source, found in lengths.items() if statistics.median(found) <= SHORT_ANSWER_TOKENS}
        return [index for index in indices if examples[index].source in sources]


def _with_tight_limit(example: Example, tokenizer: PreTrainedTokenizerBase) -> Example:
    """An untrained model answers at length, which takes far longer than scoring a trained one."""
    if not (example.is_scored and example.sequences) or example.max_tokens > THOUGHT_TOKENS:
        return example
    longest = max(example.sequences[0].num_targets, *(len(text_to_ids(tokenizer, one)) for one in example.references))
    limit = longest + max(SPARE_TOKENS, int(SPARE_SHARE * longest))
    return replace(example, max_tokens=min(example.max_tokens, limit))


def _share(total: float, share: float, least: int, most: int) -> int:
    return min(most, max(least, math.ceil(share * total)))


def answer_limit(run: RunConfig | None) -> int | None:
    """The most tokens of an answer, if the run sets that. A run with rewards has its own limit on the length of an
    answer."""
    return run.phases[0].max_answer_tokens if run and run.objective.samples_answers else None


def held_out_examples(
    run: RunConfig, *, most: int, files: LocalFiles | None, cache: Path | None = None
) -> dict[str, list[Row]]:
    """Source -> at most `most` of its held-out rows. Plain text is left out. Raises SwarmError."""
    has_tasks = any(source.format not in ("text", *CHAT_FORMATS) for source in run.named_sources().values())
    tasks = held_out_questions(run, most=most, files=files, cache=cache) if has_tasks else {}
    rows = {
        name: [{"task": one.prompt, "answer": one.answer, "sample": one.name} for one in found]
        for name, found in tasks.items()
    }
    rows |= held_out_chats(run, most=most, files=files, cache=cache)
    is_sample = any(len(found) == most for found in rows.values())
    others = {**rows, **(scan_held_out_chats(run, files=files, cache=cache) if is_sample else {})}
    return {
        name: with_accepted_answers(found, chain(others[name], rows_with_lists(run.named_sources()[name], files)))
        for name, found in rows.items()
    }


def held_out_sequences(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    sequences: int,
    files: LocalFiles | None,
    cache: Path | None = None,
    with_chats: bool = False,
) -> list[tuple[str, Batch]]:
    """Take up to `sequences` single sequences of each source, with its name, cut and packed as in training.

    Raises SwarmError."""
    names = {
        name
        for name, source in run.named_sources().items()
        if with_chats or source.documents or source.format not in CHAT_FORMATS
    }
    if not (names and sequences):
        return []
    if run.is_mixture:
        objective = "prefix" if run.objective.has_prefix else "answers"
        batches = held_out_rows(
            run,
            tokenizer,
            vocabulary=vocabulary,
            cache=cache,
            files=files,
            sequences=sequences,
            objective=objective,
            with_chats=with_chats,
        )
        rows = [(name, row) for name, batch in batches.items() if name in names for row in batch.split(1)]
        return [(name, _without_padding(row)) for name, row in rows if row.num_targets]
    length = run.train.sequence_length
    max_chars = CHARS_READ_PER_TOKEN * sequences * length
    tokens = held_out_tokens(run, tokenizer, files=files, cache=cache, max_chars=max_chars)
    if len(tokens) < 2:
        return []
    windows = held_out_windows(tokens, sequence_length=min(length, len(tokens)), num_sequences_max=sequences)
    return [("data", window) for window in windows.split(1)]


def _without_padding(row: Batch) -> Batch:
    if row.segments is None:
        return row
    *texts, (prefix, length) = row.segments[0]
    return Batch(row.tokens[:, :-length], (tuple(texts),)) if prefix == length else row
