"""A task with a checkable reward and one with preference pairs, and how a model is scored on their test rows."""

from __future__ import annotations

import json
import math
import random
import re
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from benches.public_tasks import task_folder
from swarm.config import RunConfig
from swarm.data.examples.answer_rows import weighted_batch
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.rewards.answers import exact_reward
from swarm.model.objectives.sampling import sample_answers
from swarm.model.objectives.training_loss import DpoLoss, predictions_of

PROMPTS_AT_ONCE = 25
GENERATED_ANSWERS, GENERATED_TOKENS = 8, 128


def said(role: str, text: str) -> dict[str, str]:
    return {"role": role, "content": text}


def percent(values: Iterable[float]) -> float:
    return round(100 * statistics.fmean(values), 1)


class _Task:
    reward: str | None = None

    def __init__(self, rows: list[dict[str, Any]], train: int, test: int) -> None:
        random.Random(0).shuffle(rows)
        self.test, self.train = rows[:test], rows[test : test + train]

    def write(self, file: Path) -> None:
        file.write_text("".join(json.dumps(row) + "\n" for row in self.train))

    def prepare(self, base: Any, tokenizer: Any, run: RunConfig) -> None:
        self._tokenizer, self._encoder, self._run = tokenizer, AnswerEncoder(tokenizer), run

    def _greedy(self, model: Any, rows: Sequence[dict[str, Any]], max_tokens: int) -> list[tuple[str, bool]]:
        """(answer, whether the model has ended it) for each row."""
        prompts = [self._encoder.template.question_ids(row["prompt"]) for row in rows]
        end = self._tokenizer.eos_token_id
        answers = [
            answer.ids
            for first in range(0, len(rows), PROMPTS_AT_ONCE)
            for (answer,) in sample_answers(
                model,
                prompts[first : first + PROMPTS_AT_ONCE],
                per_prompt=1,
                max_tokens=max_tokens,
                stops={end},
                num_tokens=len(self._tokenizer),
                generator=None,
            )
        ]
        return [(self._tokenizer.decode(ids, skip_special_tokens=True), ids[-1] == end) for ids in answers]


class ArtistTask(_Task):
    """Name the artist in a request of Snips' PlayMusic, after one example. No artist is in two rows."""

    reward = "exact"
    EXAMPLE = (
        said("system", "Name the artist."),
        said("user", "Play a song by Nina Simone"),
        said("assistant", "Nina Simone"),
    )

    def __init__(self, data: Path, train: int, test: int) -> None:
        file = task_folder(data, "snips") / "train_PlayMusic_full.json"
        rows = {
            part["text"].strip().casefold(): {
                "prompt": [*self.EXAMPLE, said("user", "".join(one["text"] for one in row["data"]).strip())],
                "answer": part["text"].strip(),
            }
            for row in json.loads(file.read_text("utf-8", errors="replace"))["PlayMusic"]
            for part in row["data"]
            if part.get("entity") == "artist"
        }
        super().__init__(list(rows.values()), train, test)

    def score(self, model: Any) -> dict[str, float]:
        """`content`: the answer contains the name. `format`: it has ended, and is a quote of at most four words from
        the request, be it the right one or not."""
        written = self._greedy(model, self.test, self._run.phases[0].max_answer_tokens)
        answers = list(zip(written, self.test, strict=True))
        return {
            "right": percent(exact_reward(text, row["answer"]) for (text, _), row in answers),
            "content": percent(row["answer"].casefold() in text.casefold() for (text, _), row in answers),
            "format": percent(
                has_ended
                and 0 < len(text.split()) <= 4
                and text.strip(' ."').casefold() in row["prompt"][-1]["content"].casefold()
                for (text, has_ended), row in answers
            ),
        }


class SlotTask(ArtistTask):
    """Name one of twelve kinds of value in a request of any intent of Snips. No value is in two rows."""

    EXAMPLE = (said("user", "Play jazz by Nina Simone\nWhich genre?"), said("assistant", "jazz"))
    SLOTS = {
        "artist": "artist",
        "playlist": "playlist",
        "track": "song",
        "album": "album",
        "city": "city",
        "country": "country",
        "timeRange": "time",
        "restaurant_name": "restaurant",
        "served_dish": "dish",
        "object_name": "title",
        "movie_name": "movie",
        "location_name": "cinema",
    }

    def __init__(self, data: Path, train: int, test: int) -> None:
        by_slot: dict[str, dict[str, dict[str, Any]]] = {name: {} for name in self.SLOTS.values()}
        for file in sorted(task_folder(data, "snips").glob("train_*_full.json")):
            (requests,) = json.loads(file.read_text("utf-8", errors="replace")).values()
            for parts in (request["data"] for request in requests):
                text = "".join(part["text"] for part in parts).strip()
                for name, value in ((self.SLOTS.get(part.get("entity")), part["text"].strip()) for part in parts):
                    if name is not None and not any(value.casefold() in rows for rows in by_slot.values()):
                        prompt = [*self.EXAMPLE, said("user", f"{text}\nWhich {name}?")]
                        by_slot[name][value.casefold()] = {"prompt": prompt, "answer": value}
        each = math.ceil((train + test) / len(by_slot))
        _Task.__init__(self, [row for rows in by_slot.values() for row in [*rows.values()][:each]], train, test)


class SolutionTask(_Task):
    """Prefer GSM8K's own solution to a wrong one by a model. Each problem has one pair, and the shortest are taken."""

    def __init__(self, data: Path, train: int, test: int) -> None:
        rows = []
        for line in (task_folder(data, "gsm8k") / "example_model_solutions.jsonl").read_text("utf-8").splitlines():
            row = json.loads(re.sub(r"<<[^<>\"]*>>", "", line))  # calls of a calculator
            wrong = [one["solution"] for one in row.values() if isinstance(one, dict) and not one["is_correct"]]
            if wrong:  # the closest in length, so that length does not give the answer away
                rejected = min(wrong, key=lambda text, row=row: abs(len(text) - len(row["ground_truth"])))
                rows.append(
                    {
                        "prompt": [said("user", row["question"])],
                        "chosen": [said("assistant", row["ground_truth"])],
                        "rejected": [said("assistant", rejected)],
                    }
                )
        rows.sort(key=lambda row: sum(len(cell[0]["content"]) for cell in row.values()))
        super().__init__(rows[: train + test], train, test)

    def prepare(self, base: Any, tokenizer: Any, run: RunConfig) -> None:
        super().prepare(base, tokenizer, run)
        pairs = [
            self._encoder.pair({"messages": prompt + chosen, "rejected": {"messages": prompt + rejected}})
            for prompt, chosen, rejected in map(dict.values, self.test)
        ]
        self._pairs = [weighted_batch(pair, [1, 1], max_length=4096, pad=0) for pair in pairs]
        with torch.no_grad():
            self._references = [predictions_of(base.eval(), batch).log_probs() for batch in self._pairs]

    @torch.no_grad()
    def score(self, model: Any) -> dict[str, Any]:
        """`right`: pairs with a positive margin. `ended` and `repeated` show whether its answers degenerate."""
        is_base = all(not parameter.any() for name, parameter in model.named_parameters() if "lora_b" in name.lower())
        margins = (
            DpoLoss(1.0).margins(replace(predictions_of(model.eval(), batch), reference_log_probs=known.clone), batch)
            for batch, known in zip(self._pairs, self._references, strict=True)
        )
        answers = self._greedy(model, self.test[:GENERATED_ANSWERS], GENERATED_TOKENS)
        texts = [text.split() for text, _ in answers]
        trigrams = [[*zip(words, words[1:], words[2:], strict=False)] for words in texts]
        return {
            **({} if is_base else {"right": percent(float(margin) > 0 for margin in margins)}),
            "ended": percent(has_ended for _, has_ended in answers),
            "answers": [text for text, _ in answers[:2]],
            "repeated": percent(1 - len({*found}) / len(found) if found else 0.0 for found in trigrams),
        }
