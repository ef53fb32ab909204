"""Rows that are filled with examples of one task, for sources with `fill_rows`, as in GPT-JT's training.

Tasks are drawn uniformly, whatever their size. Many answers of a row are targets, so a source of tasks weighs in the
loss about as much as in the mixture. No target is asked blindly: a definition, a list of labels or a solved example
comes before it. The prompt of a source without definitions is an instruction itself.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate, cycle, islice

import numpy as np
from transformers import PreTrainedTokenizerBase

from swarm.data.base.sample import Ids, Objective, Sample, TrainingExample
from swarm.data.examples.few_shot import MAX_LABELS, SampleGroup, Template, labels_of, sample_chars, spaced_answer
from swarm.data.examples.long_texts import TextCutter
from swarm.data.examples.objectives import AnswersObjective, PrefixLMObjective, cuts_tasks
from swarm.data.text.tokenizer import tokenize_answers, tokenize_texts, without_end

MAX_TASK_LABELS = 80
"""A task with more different answers is no classification"""
FEWEST_ROW_LABELS = 4
"""A row has from this many to `MAX_LABELS` of a task's labels, so that each of them occurs more than once"""
FILL_FACTOR = 2
"""A group has this many times the characters that surely fit a row. Its tokens decide how many examples are used"""
MOST_SEARCHED_SAMPLES = 2048


class _Task:
    def __init__(self, samples: Sequence[Sample], rng: np.random.RandomState) -> None:
        # The hub's Natural-Instructions repeats a question for each accepted answer, which would show its solution.
        first_answers = {sample.prompt.strip(): sample for sample in reversed(samples)}
        members = list(first_answers.values())
        self.chars = sum(map(sample_chars, members))
        self.labels = labels_of(members, most=MAX_TASK_LABELS)
        self._searched = min(len(members), MOST_SEARCHED_SAMPLES)
        self._order = cycle([members[index] for index in rng.permutation(len(members))])

    def draw_group(self, rng: np.random.RandomState, chars: int) -> SampleGroup:
        most_labels = len(self.labels)
        if most_labels > MAX_LABELS:
            most_labels = rng.randint(FEWEST_ROW_LABELS, MAX_LABELS + 1)
        labels: set[str] = set()
        taken = []
        for sample in islice(self._order, self._searched):
            if len(labels) < most_labels:
                labels.add(sample.text)
            if sample.text in labels or not self.labels:
                taken.append(sample)
                chars -= sample_chars(sample)
            if chars <= 0:
                break
        listed = self.labels if len(self.labels) <= MAX_LABELS else tuple(sorted(labels))
        return SampleGroup(tuple(taken[index] for index in rng.permutation(len(taken))), listed)


def draw_task_groups(
    samples: Sequence[Sample], rng: np.random.RandomState, *, room_chars: int, classification_share: float
) -> list[SampleGroup]:
    """Groups that each fill a row with one task, in random order, and with about as much text as `samples`.

    `classification_share` of them are drawn only among the tasks that have labels. A document is a group by itself."""
    groups = []
    members: defaultdict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        if sample.kind == "task":
            members[sample.task].append(sample)
        else:
            groups.append(SampleGroup((sample,)))
    tasks = [_Task(one, rng) for one in members.values()]
    classifications = [task for task in tasks if task.labels] or tasks
    for _ in range(math.ceil(sum(task.chars for task in tasks) / room_chars)):
        choices = classifications if rng.random_sample() < classification_share else tasks
        groups.append(choices[rng.randint(len(choices))].draw_group(rng, FILL_FACTOR * room_chars))
    return [groups[index] for index in rng.permutation(len(groups))]


class TaskRowExamples:
    """An ExampleMaker for the tasks of `draw_task_groups`.

    With `answers`, an answer and the token after it are targets, unless it is a label that the row has not shown yet.
    With `prefix`, all that follows a random place is a target."""

    def __init__(self, objective: Objective, tokenizer: PreTrainedTokenizerBase, *, length: int, end: int) -> None:
        self._objective = objective
        self._tokenizer = tokenizer
        self._length = length
        self._cutter = TextCutter(tokenizer, length)
        self._end = str(tokenizer.convert_ids_to_tokens(end))

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample]:
        for group in groups:
            template = Template.draw(rng)
            for tried in (template, template._replace(has_definition=False, has_labels=False)):
                if examples := self._filled(group, tried, rng):
                    yield from examples
                    break
            else:
                yield from self._single(group, template, rng)

    def _filled(self, group: SampleGroup, template: Template, rng: np.random.RandomState) -> list[TrainingExample]:
        """Empty unless two examples fit, and the preamble leaves them at least half of the row."""
        preamble = template.preamble(group)
        leads = [template.between + template.lead(sample) for sample in group.samples]
        if not preamble:
            leads[0] = leads[0].removeprefix(template.between)
        texts = [text for lead, one in zip(leads, group.samples, strict=True) for text in (lead, self._answer(one))]
        parts = [self._cutter.cut(text) for text in (preamble, *texts, template.between + "x")]
        head, *pieces, separator = self._tokenize(parts)
        ends = list(accumulate(map(len, pieces), initial=len(head)))
        answers = [span for span in zip(ends[1::2], ends[2::2], strict=True) if span[1] < self._length]
        if len(answers) < 2 or 2 * len(head) > self._length:
            return []
        ids = np.concatenate([head, *pieces[: 2 * len(answers)], separator[:1]])
        if isinstance(self._objective, PrefixLMObjective):
            introduction = len(head) if preamble else answers[0][1]
            return [TrainingExample(ids, int(rng.randint(introduction, len(ids))))]
        if not isinstance(self._objective, AnswersObjective):
            return self._objective.examples(ids[:-1], rng)
        shown = set(group.labels if template.lists_labels(group) else ())
        spans: list[tuple[int, int]] = []
        for number, (sample, (start, end)) in enumerate(zip(group.samples, answers, strict=False)):
            is_known = sample.text in shown if group.labels else bool(number or preamble)
            if is_known or (number == len(answers) - 1 and not spans):
                spans.append((start, end + 1))
            shown.add(sample.text)
        return [TrainingExample(ids, 0, tuple(spans))]

    def _single(self, group: SampleGroup, template: Template, rng: np.random.RandomState) -> list[TrainingExample]:
        sample = group.samples[0]
        preamble = template._replace(has_definition=True).preamble(group)
        asked = template.between.join(filter(None, [preamble, template.lead(sample)]))
        parts = [asked, self._answer(sample)]
        prompt, answer = self._tokenize(list(map(self._cutter.cut, parts)) if cuts_tasks(self._objective) else parts)
        return self._objective.examples(np.concatenate([prompt, answer]), rng, prompt=len(prompt))

    def _answer(self, sample: Sample) -> str:
        return without_end(spaced_answer(sample.text), self._tokenizer, self._end)

    def _tokenize(self, texts: list[str]) -> list[Ids]:
        """The tokens of the consecutive parts of one text."""
        pairs = list(zip(texts, texts[1:], strict=False))
        return tokenize_texts(texts[:1], self._tokenizer) + tokenize_answers(pairs, self._tokenizer)
