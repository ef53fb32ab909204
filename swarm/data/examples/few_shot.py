"""Renders tasks as few-shot prompts: solved examples, then the question, with random separators and labels.

The templates are those that GPT-JT was trained with (the loaders of https://github.com/DS3Lab/CocktailSGD). They vary
so that a model learns the task rather than the layout. A Natural-Instructions prompt starts with the task's definition
with probability 2/3, and with the list of labels, if there are only a few, with probability 1/2.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from swarm.data.base.sample import Sample

BETWEEN_EXAMPLES = ("\n", "\n\n", "\n\n", "\n\n\n", "\n###\n", "\n---\n")
BEFORE_ANSWER = ("\n", "\n", "\n\n", " ")
ANSWER_WORDS = ("Output:", "Output:", "Ans:", "A:", "Answer:", "Label:", "Label:")
INPUT_WORDS = ("Input: ", "Given: ", "Context: ", "Example: ", "Question: ", "", "", "", "", "")
"""Prefixes for Natural-Instructions questions; P3 prompts bring their own"""
DEFINITIONS, LABELS = 2 / 3, 1 / 2
"""Probabilities that a Natural-Instructions prompt includes its definition and its list of labels"""
MAX_LABELS = 10
EXAMPLES_A_LABEL = 3
"""Minimum number of examples per distinct answer for the answers to count as labels"""


class SampleGroup(NamedTuple):
    """One document, one chat, or samples of one task: few-shot examples followed by the question."""

    samples: tuple[Sample, ...]
    labels: tuple[str, ...] = ()
    """All answers of the task, sorted, if there are few"""


class Template(NamedTuple):
    """The layout of one prompt."""

    between: str
    before_answer: str
    answer_word: str
    input_word: str
    has_definition: bool
    has_labels: bool

    @classmethod
    def draw(cls, rng: np.random.RandomState) -> Template:
        """Draw the wording of a task. Positions in stored runs depend on the order of these draws."""
        return cls(
            between=_one_of(BETWEEN_EXAMPLES, rng),
            before_answer=_one_of(BEFORE_ANSWER, rng),
            answer_word=_one_of(ANSWER_WORDS, rng),
            input_word=_one_of(INPUT_WORDS, rng),
            has_definition=rng.random_sample() < DEFINITIONS,
            has_labels=rng.random_sample() < LABELS,
        )

    def lists_labels(self, group: SampleGroup) -> bool:
        return self.has_labels and bool(group.labels and group.samples[-1].definition)

    def preamble(self, group: SampleGroup) -> str:
        """What comes before the examples; it may be empty."""
        text = group.samples[-1].definition if self.has_definition else ""
        if self.lists_labels(group):
            text += "\nPossible labels:" + "".join(f"\n{n}. {label}" for n, label in enumerate(group.labels, 1))
        return text.strip("\n")

    def lead(self, sample: Sample) -> str:
        """The question, up to its answer."""
        if sample.definition:
            return self.input_word + sample.prompt.rstrip() + self.before_answer + self.answer_word
        question = sample.prompt.rstrip()
        return question if question.endswith(":") else question + self.before_answer + self.answer_word


def group_samples(
    samples: Sequence[Sample], rng: np.random.RandomState, *, shots: int, room_chars: int
) -> list[SampleGroup]:
    """Partition the samples into groups, in random order. A group never mixes tasks.

    The number of few-shot examples is drawn per group, up to `shots`. `room_chars` is the approximate maximum length of
    a group, which only a single sample may exceed."""
    made: list[SampleGroup] = []
    tasks: defaultdict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        if sample.kind == "task":
            tasks[sample.task].append(sample)
        else:
            made.append(SampleGroup((sample,)))
    for members in tasks.values():
        labels = labels_of(members)
        room = room_chars - len(members[0].definition) - sum(len(label) + 4 for label in labels)
        order = rng.permutation(len(members))
        sizes = rng.randint(1, shots + 2, size=len(members))  # more than are needed, since one draw is faster than many
        first = 0
        for size in sizes:
            if first == len(members):
                break
            taken = [members[order[first]]]
            chars = sample_chars(members[order[first]])
            for index in order[first + 1 : first + size]:
                chars += sample_chars(members[index])
                if chars > room:
                    break
                taken.append(members[index])
            first += len(taken)
            made.append(SampleGroup(tuple(reversed(taken)), labels))
    return [made[index] for index in rng.permutation(len(made))]


def labels_of(samples: Sequence[Sample], *, most: int = MAX_LABELS) -> tuple[str, ...]:
    """The answers of a task, sorted, if it has only a few different ones; otherwise none."""
    seen: set[str] = set()
    for sample in samples:
        seen.add(sample.text)
        if len(seen) > most:
            return ()
    return tuple(sorted(seen)) if 2 <= len(seen) and len(seen) * EXAMPLES_A_LABEL <= len(samples) else ()


def render_prompt_and_answer(group: SampleGroup, rng: np.random.RandomState) -> tuple[str, str]:
    """(prompt, answer), or ("", text) for plain text. The answer begins with its space, since tokenizers join the
    two."""
    *solved, asked = group.samples
    if not asked.prompt:
        return "", asked.text
    template = Template.draw(rng)
    examples = [template.lead(sample) + spaced_answer(sample.text) for sample in solved]
    parts = filter(None, [template.preamble(group), *examples, template.lead(asked)])
    return template.between.join(parts), spaced_answer(asked.text)


def spaced_answer(text: str) -> str:
    """Prefix the answer with a space, unless its first line is indented: code must keep its indentation."""
    first = text.rfind("\n", 0, len(text) - len(text.lstrip())) + 1
    answer = text[first:].rstrip()
    return answer if answer[:1].isspace() else " " + answer


def _one_of(choices: Sequence[str], rng: np.random.RandomState) -> str:
    return choices[rng.randint(len(choices))]


def sample_chars(sample: Sample) -> int:
    return len(sample.prompt) + len(sample.text) + 16  # for the words between
