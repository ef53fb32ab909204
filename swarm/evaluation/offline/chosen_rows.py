"""The rows on which `swarm evaluate` asks or compares models: the held-out ones of a run, or those of a file."""

import contextlib
import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from swarm.checkpoint.scores.scorecard import Scorecard
from swarm.config import SourceConfig
from swarm.config.data import SourceWithColumns
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.reward import Reward, RewardError
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.row_reader import COLUMNS
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.data.text.chat_rows import as_json
from swarm.errors import ConfigError, SwarmError
from swarm.evaluation.accepted_answers import SEARCHED_ROWS
from swarm.evaluation.comparison import compare
from swarm.evaluation.dataset import Dataset, Row, Subset, make_dataset, spread, translate_dataset
from swarm.evaluation.generation import context_length
from swarm.evaluation.held_out_evaluation import Loss, overall, target_bytes
from swarm.evaluation.metrics import row_scores
from swarm.evaluation.offline import task_accuracy
from swarm.evaluation.offline.card_note import CardNote
from swarm.evaluation.offline.given_text import GivenText
from swarm.evaluation.validation_set import answer_limit, held_out_examples, held_out_sequences
from swarm.inference.opened_model import OpenedModel

LONGEST_WINDOW = 1_024
"""The longest window of a model that is not from a run"""
OnProgress = Callable[[str, int, int], None]


@dataclass(frozen=True)
class ChosenRows:
    model: OpenedModel
    rows: dict[str, list[Row]]
    windows: list[Batch]
    max_tokens: int | None
    """A limit for all answers"""
    warn: Callable[[str], None]
    sources: Mapping[str, SourceConfig] = field(default_factory=dict)
    """Where the `rows` are from"""
    files: LocalFiles | None = None

    @classmethod
    def of_run(
        cls,
        model: OpenedModel,
        files: LocalFiles,
        *,
        most: int,
        sequences: int,
        max_tokens: int | None,
        warn: Callable[[str], None],
    ) -> ChosenRows:
        """Choose a run's held-out text: at most `most` rows and `sequences` sequences of each source. Raises
        SwarmError."""
        run = model.run
        assert run is not None
        rows = held_out_examples(run, most=most, files=files)
        if any(len(found) == most for found in rows.values()):
            warn(CardNote(f"a sample of {most:,} held-out rows was asked; --examples sets its size"))
        windows = held_out_sequences(
            run, model.tokenizer, vocabulary=model.vocabulary, sequences=sequences, files=files
        )
        limit = max_tokens or answer_limit(run)
        return cls(model, rows, [window for _, window in windows], limit, warn, run.named_sources(), files)

    @classmethod
    def of_file(
        cls,
        model: OpenedModel,
        text: GivenText,
        *,
        most: int | None,
        sequences: int | None,
        max_tokens: int | None,
        warn: Callable[[str], None],
    ) -> ChosenRows:
        length = model.prompt_format.sequence_length
        rows = text.rows()
        windows = text.windows(model.tokenizer, length if model.run else min(length, LONGEST_WINDOW))
        some_rows = spread(rows, most or len(rows))
        some_windows = spread(windows, sequences or len(windows))
        if (left := len(some_rows) + len(some_windows)) < (total := len(rows) + len(windows)):
            warn(CardNote(f"only {left:,} of the {total:,} rows were used"))
        chosen = {text.name: some_rows} if rows else {}
        sources = {text.name: dataclasses.replace(text.source, eval_files=text.source.files)}
        return cls(model, chosen, some_windows, max_tokens or answer_limit(model.run), warn, sources)

    def loss_report(self, source: str, on_progress: OnProgress) -> dict[str, Any]:
        """Measure the loss of each row's last answer, or of the text, as `held_out_report` does. Empty for rows without
        answers."""
        dataset = self._dataset()
        if not (subset := Subset(dataset.whole.losses, [])).losses:
            return {}
        measured = task_accuracy.measure_model(self.model, dataset, subset, None, partial(on_progress, "loss"))
        rows = [dataset.examples[index].sequences[0] for index in subset.losses]
        nats = sum(filter(None, row_scores(measured, subset)["loss"]))
        targets = sum(row.num_targets for row in rows)
        num_bytes = max(1, sum(target_bytes(row, dataset.tokenizer) for row in rows))
        loss = Loss(source, "answers" if self.rows else "causal", nats / targets, nats / num_bytes, targets, len(rows))
        return {**overall([loss]), "held_out": [dataclasses.asdict(loss)]}

    def ask(self, reward: Reward | None, on_progress: OnProgress) -> tuple[list[task_accuracy.Score], list[Row]]:
        """Generate and score the answers to these rows, with `ask_questions`."""
        dataset = self._dataset(reward, is_scored=True)
        scores, answers = task_accuracy.ask_questions(self.model, dataset, reward=reward, on_progress=on_progress)
        self._report_errors(reward, [one.get("error", "") for one in answers])
        if unscored := [one for one in answers if one["reward"] is None and "error" not in one]:
            share = f"{len(unscored):,} of {len(answers):,} rows"
            self.warn(CardNote(f"{share} have no answer that can be compared, and are left out"))
            self.warn(f"the first row without such an answer is {unscored[0]['prompt'][-60:]!r}")
        if cut := sum(one["is_cut"] for one in answers):
            share = f"{cut:,} of {len(answers):,} answers"
            self.warn(CardNote(f"{share} did not end and were cut off; --max-tokens sets the limit"))
        return scores, answers

    def compare_with(
        self,
        other: OpenedModel,
        reward: Reward | None,
        on_progress: OnProgress,
        *,
        is_scored: bool,
        is_original: bool = False,
    ) -> Scorecard:
        """Score the model beside another one. `other` takes the place of the original; `is_original`: it is that of the
        model's run. Raises SwarmError."""
        whole = self._dataset(reward, is_scored=is_scored)
        length = context_length(other.model, other.prompt_format)
        own, translated = translate_dataset(whole, other.tokenizer, length=length, max_tokens=self.max_tokens)
        if not own.examples:
            raise ConfigError(
                "there are no rows on which both models can be measured",
                why="none are held out, or they are too long for one of the models",
                do="name others with --data",
            )
        if translated.unusable:
            share = f"{translated.unusable:,} of {len(whole.examples):,} rows"
            self.warn(CardNote(f"{share} do not fit the other model, and are left out"))
        before, after = (
            task_accuracy.measure_model(model, dataset, own.whole, reward, partial(on_progress, model.what))
            for model, dataset in ((other, translated), (self.model, own))
        )
        for measured in before, after:
            self._report_errors(reward, [answer.error for answer in measured.answers.values()])
        run = self.model.run if is_original else None
        has_own_rows = (
            run is not None
            and not run.objective.samples_answers
            and all(len(one.sequences) == 1 + run.objective.compares_pairs for one in own.examples if one.sequences)
        )
        return compare(before, after, own.whole, run if has_own_rows else None)

    def _report_errors(self, reward: Reward | None, errors: list[str]) -> None:
        """`errors`: what the reward has raised for each answer, if anything. Raises RewardError if it has for all."""
        if reward is None or not (raised := [*filter(None, errors)]):
            return
        if len(raised) == len(errors):
            raise RewardError(f"{reward.source.name} failed on every row", why=raised[0], do="correct the function")
        self.warn(CardNote(f"the reward failed on {len(raised):,} of {len(errors):,} rows, which are left out"))
        self.warn(f"the first error of {reward.source.name}: {raised[0]}")

    def _with_columns(self) -> dict[str, list[Row]]:
        rows = {name: with_columns(found, self.sources[name], self.files) for name, found in self.rows.items()}
        if lacking := sum("row" not in row for found in rows.values() for row in found):
            self.warn(f"{lacking:,} rows have only the column `answer`, since no table on this machine has them")
        return rows

    def _dataset(self, reward: Reward | None = None, *, is_scored: bool = False) -> Dataset:
        length = context_length(self.model.model, self.model.prompt_format)
        dataset = make_dataset(
            self._with_columns() if reward and reward.source.path else self.rows,
            self.windows,
            self.model.tokenizer,
            length=length,
            max_tokens=self.max_tokens,
            is_scored=is_scored,
            has_reward=reward is not None,
        )
        total = sum(map(len, self.rows.values()))
        if left_out := dataset.unusable:
            why = f"they are longer than the model's {length:,} tokens, or its chat template refuses them"
            self.warn(CardNote(f"{left_out:,} of {total:,} rows are left out: {why}"))
        return dataset


def with_columns(rows: list[Row], source: SourceConfig, files: LocalFiles | None) -> list[Row]:
    """Give rows the columns of their files, which a user's metric reads. A sample keeps only what is learned.

    They get the keys `row` and `has_messages`, as far as their files are on this machine or on the hub."""
    wanted = {_key(row) for row in rows if "row" not in row}
    found = dict[str, Row]()
    with contextlib.suppress(SwarmError):
        for key, cells in _cells(source, files) if wanted else ():
            if key in wanted:
                found.setdefault(key, cells)
            if len(found) == len(wanted):
                break
    return [{**row, **found.get(_key(row), {})} for row in rows]


def _key(row: Row) -> str:
    """Return the name of a task's sample, or the text of a chat's."""
    return row.get("sample") or as_json({key: value for key, value in row.items() if key != "accepted"})


def _cells(source: SourceConfig, files: LocalFiles | None) -> Iterator[tuple[str, Row]]:
    if isinstance(files, SharedFiles) and (files := files.local) is None and source.hub is None:
        return
    source = SourceWithColumns(**vars(source))
    shards = find_eval_shards(source, files=files) or find_shards(source, files=files)
    samples = (sample for shard in shards for sample in shard.samples() if sample.prompt == COLUMNS)
    for sample in islice(samples, SEARCHED_ROWS if source.streaming else None):
        cells = json.loads(sample.text)
        yield cells.pop("key"), cells
