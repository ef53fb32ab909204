"""The rows on which `swarm evaluate` asks or compares models: the held-out ones of a run, or those of a file."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.reward import Reward
from swarm.errors import ConfigError
from swarm.evaluation import task_accuracy
from swarm.evaluation.comparison import Taken, compare
from swarm.evaluation.exam import Exam, answer_limit, held_out_windows, make_exam, take_exam, translate_exam
from swarm.evaluation.given_text import GivenText
from swarm.evaluation.held_out_evaluation import Loss, overall
from swarm.evaluation.questions import Row, context_length, held_out_examples, spread
from swarm.inference.opened_model import OpenedModel
from swarm.train.storage.scorecard import Scorecard

LONGEST_WINDOW = 1_024
"""For a model that is not from a run"""
OnProgress = Callable[[str, int, int], None]


@dataclass(frozen=True)
class ChosenRows:
    model: OpenedModel
    rows: dict[str, list[Row]]
    windows: list[Batch]
    max_tokens: int | None
    """A limit for all answers"""
    warn: Callable[[str], None]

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
        """At most `most` rows and `sequences` sequences of each source. Raises SwarmError."""
        run = model.run
        assert run is not None
        rows = held_out_examples(run, most=most, files=files)
        if any(len(found) == most for found in rows.values()):
            warn(f"a sample of {most:,} held-out rows was asked; --examples sets its size")
        windows = (
            held_out_windows(run, model.tokenizer, vocabulary=model.vocabulary, sequences=sequences, files=files)
            if sequences
            else []
        )
        return cls(model, rows, windows, max_tokens or answer_limit(run), warn)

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
        rows, windows = text.rows(), text.windows(model.tokenizer, length if model.run else min(length, LONGEST_WINDOW))
        some_rows, some_windows = spread(rows, most or len(rows)), spread(windows, sequences or len(windows))
        if (left := len(some_rows) + len(some_windows)) < (total := len(rows) + len(windows)):
            warn(f"only {left:,} of the {total:,} rows of {text.name} were used")
        chosen = {text.name: some_rows} if rows else {}
        return cls(model, chosen, some_windows, max_tokens or answer_limit(model.run), warn)

    def loss_report(self, source: str, on_progress: OnProgress) -> dict[str, Any]:
        """As `held_out_report`: the loss of each row's last answer, or of the text. Empty for rows without answers."""
        exam, nats = self._exam(), 0.0
        references = exam.references
        for number, row in enumerate(references, 1):
            nats += self.model.model.loss(row)[0] * row.num_targets
            on_progress("loss", number, len(references))
        if not references:
            return {}
        targets, objective = sum(row.num_targets for row in references), "answers" if exam.questions else "causal"
        loss = Loss(source, objective, nats / targets, nats / max(1, exam.reference_bytes()), targets, len(references))
        return {**overall([loss]), "held_out": [dataclasses.asdict(loss)]}

    def ask(self, reward: Reward | None, on_progress: OnProgress) -> tuple[list[task_accuracy.Score], list[Row]]:
        """See `ask_questions`."""
        questions = self._exam().questions
        scores, answers = task_accuracy.ask_questions(self.model, questions, reward=reward, on_progress=on_progress)
        if unscored := [one for one in answers if one["reward"] is None]:
            self.warn(
                f"{len(unscored):,} of {len(answers):,} rows have no answer that can be compared, and are left out."
                f" The first is {unscored[0]['prompt'][-60:]!r}"
            )
        if cut := sum(one["is_cut"] for one in answers):
            self.warn(f"{cut:,} of {len(answers):,} answers did not end and were cut off; --max-tokens sets the limit")
        return scores, answers

    def compare_with(
        self, other: OpenedModel, reward: Reward | None, on_progress: OnProgress, *, is_scored: bool
    ) -> Scorecard:
        """`other` takes the place of the original. Raises SwarmError."""
        whole = self._exam(is_scored=is_scored)
        length = context_length(other.model, other.prompt_format)
        exams = translate_exam(whole, other.tokenizer, length=length, max_tokens=self.max_tokens)
        total, left = len(whole.questions), len(exams[0].questions)
        if not (left or exams[0].windows):
            raise ConfigError(
                "there are no rows on which both models can be measured",
                why="none are held out, or they are too long for one of the models",
                do="name others with --data",
            )
        if left < total:
            self.warn(f"{total - left:,} of {total:,} rows do not fit {other.what}, and are left out")

        def take(exam: Exam, model: OpenedModel) -> Taken:
            return Taken(
                exam,
                take_exam(
                    exam,
                    model.model,
                    model.prompt_format,
                    reward=reward,
                    on_progress=lambda done, rows: on_progress(model.what, done, rows),
                ),
            )

        return compare(take(exams[1], other), take(exams[0], self.model))

    def _exam(self, *, is_scored: bool = False) -> Exam:
        length = context_length(self.model.model, self.model.prompt_format)
        exam = make_exam(
            self.rows,
            self.windows,
            self.model.tokenizer,
            length=length,
            max_tokens=self.max_tokens,
            is_scored=is_scored,
        )
        total = sum(map(len, self.rows.values()))
        if left_out := total - len(exam.questions):
            self.warn(
                f"{left_out:,} of {total:,} rows are left out: they are longer than the model's {length:,} tokens, or"
                " its chat template refuses them"
            )
        return exam
