"""The RAFT benchmark: eleven classification tasks with 50 labeled examples each, with the protocol of HELM.

RAFT: https://arxiv.org/abs/2109.14076; HELM: https://arxiv.org/abs/2211.09110, scenario `raft`. The test labels are
secret, so HELM divides the 50 labeled rows: 10 are examples, 40 are questions. Each of three trials shows 5 of the 10,
with as many of each label as possible. The answer is the line that the model writes, at most 30 tokens.

Rows come from the data set as it is published (raft_benchmark_files.py). The instructions that open each prompt are
published beside it, in `prompt_construction_settings.jsonl` of github.com/oughtinc/raft-baselines: two lines of JSON,
the order of the fields and the instructions, by task. Without that file prompts open with the labels only, and the
score is not HELM's.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle

import numpy as np

FIELDS: Mapping[str, tuple[str, ...]] = {
    "ade_corpus_v2": ("Sentence",),
    "banking_77": ("Query",),
    "neurips_impact_statement_risks": ("Impact statement", "Paper title"),
    "one_stop_english": ("Article",),
    "overruling": ("Sentence",),
    "semiconductor_org_types": ("Organization name", "Paper title"),
    "systematic_review_inclusion": ("Title", "Abstract", "Journal"),
    "tai_safety_research": ("Title", "Abstract Note", "Publication Title", "Item Type", "Publication Year"),
    "terms_of_service": ("Sentence",),
    "tweet_eval_hate": ("Tweet",),
    "twitter_complaints": ("Tweet text",),
}
"""The columns of each task, in the order in which prompts show them"""
TASKS = tuple(FIELDS)
LABEL, UNLABELED = "Label", "Unlabeled"

SHOWN_MAX, TRIALS, ANSWER_TOKENS_MAX = 5, 3, 30
SPLIT_SEED, ASKED_SHARE = 42, 0.8

OVERLAP = (
    "P3 and Natural-Instructions hold examples of tasks that RAFT and HELM test (banking77, tweet_eval_hate and others)"
    ": a model that was trained on them has seen some of what it is asked here"
)


@dataclass(frozen=True)
class RaftRow:
    text: str
    """Lines of the form `Field: value`"""
    label: str


@dataclass(frozen=True)
class RaftTask:
    name: str
    rows: tuple[RaftRow, ...]
    """The rows, in the order of the data set"""
    labels: tuple[str, ...]
    """All labels of the task, in their order"""
    instructions: str = ""
    """The published instructions, or an empty string if the file with them is missing"""


@dataclass(frozen=True)
class RaftPrompt:
    """A prompt in parts, so that examples can be left out if it is too long."""

    preamble: str
    examples: tuple[str, ...]
    asked: str

    def text(self, num_examples: int | None = None) -> str:
        """The prompt with the first `num_examples` of its examples, or all."""
        return "\n".join([self.preamble, *self.examples[:num_examples], self.asked])


@dataclass(frozen=True)
class RaftQuestion:
    prompt: RaftPrompt
    right: str
    trial: int


def split_shown_and_asked(task: RaftTask) -> tuple[list[RaftRow], list[RaftRow]]:
    """(examples, questions), divided as by HELM, which is `datasets`' `train_test_split(test_size=0.8, seed=42)`."""
    asked = int(np.ceil(ASKED_SHARE * len(task.rows)))
    order = np.random.default_rng(SPLIT_SEED).permutation(len(task.rows))
    return [task.rows[index] for index in order[asked:]], [task.rows[index] for index in order[:asked]]


def draw_shown_rows(rows: Sequence[RaftRow], trial: int) -> list[RaftRow]:
    """Draw up to five examples for a trial, as HELM does: one of each label in turn, the most common label first."""
    rng = random.Random(trial)
    by_label: defaultdict[str, list[RaftRow]] = defaultdict(list)
    for row in rows:
        by_label[row.label].append(row)
    by_count: defaultdict[int, list[str]] = defaultdict(list)
    for label in sorted(by_label):
        by_count[len(by_label[label])].append(label)
    order: list[str] = []
    for count in sorted(by_count, reverse=True):
        rng.shuffle(by_count[count])
        order += by_count[count]
    found: list[RaftRow] = []
    for label in cycle(order):
        if len(found) == min(SHOWN_MAX, len(rows)):
            break
        if by_label[label]:
            found.append(by_label[label].pop(rng.randrange(len(by_label[label]))))
    return found


def questions(task: RaftTask) -> Iterator[RaftQuestion]:
    """The questions of a task: 40 in each of three trials, if it has 50 rows."""
    examples, asked = split_shown_and_asked(task)
    for trial in range(TRIALS):
        before = tuple(f"{row.text}\n{LABEL}: {row.label}\n" for row in draw_shown_rows(examples, trial))
        for row in asked:
            yield RaftQuestion(RaftPrompt(preamble(task), before, f"{row.text}\n{LABEL}:"), row.label, trial)


def commonest_label_score(task: RaftTask, questions_max: int | None = None) -> float:
    """The accuracy of the best constant answer to the task's first `questions_max` questions."""
    labels = [row.label for row in split_shown_and_asked(task)[1][:questions_max]]
    return max(Counter(labels).values()) / len(labels)


def preamble(task: RaftTask) -> str:
    """The beginning of a prompt: instructions and the numbered labels, which HELM's copy of the instructions has
    already."""
    listed = "Possible labels:\n" + "".join(f"{number}. {label}\n" for number, label in enumerate(task.labels, start=1))
    # raft-baselines has spaces at the ends of some lines, and HELM's copy does not
    published = "\n".join(line.rstrip(" ") for line in task.instructions.rstrip().split("\n"))
    if "Possible labels:" in published:
        return published + "\n"
    return f"{published}\n{listed}" if published else listed


def row_text(fields: Sequence[str], values: Mapping[str, object]) -> str:
    """A row as prompts show it. None becomes an empty value."""
    return "\n".join(f"{field}: {'' if values[field] is None else values[field]}" for field in fields)
