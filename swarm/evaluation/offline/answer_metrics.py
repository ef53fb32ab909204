"""Comparison of a model's answers with the right ones: quasi-exact match and macro-F1, as HELM measures RAFT.

Quasi-exact: articles, punctuation and case do not count ("The University." is "university"), all else must be equal
(https://arxiv.org/abs/2211.09110, appendix C; SQuAD's normal form). So an answer with more words than the right one is
wrong. It is only for RAFT, since it takes -5 for 5 and deletes the answer "A". All other answers are compared by
data/rewards/answers.py.
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Iterable, Sequence

_ARTICLES = re.compile(r"\b(?:a|an|the)\b")
_NO_MARKS = str.maketrans("", "", string.punctuation)


def normal_form(text: str) -> str:
    """Lower-case the text, delete punctuation and articles, and collapse white space."""
    return " ".join(_ARTICLES.sub(" ", text.lower().translate(_NO_MARKS)).split())


def quasi_exact_match(answer: str, right: str) -> bool:
    """Whether both are equal in normal form. An empty answer is never right."""
    found = normal_form(answer)
    return found != "" and found == normal_form(right)


def macro_f1(
    answers: Sequence[str],
    rights: Sequence[str],
    *,
    labels: Iterable[str] = (),
    normalize: Callable[[str], str] = normal_form,
) -> float:
    """Mean over the labels of their F1 (harmonic mean of precision and recall), 0 to 1.

    The labels are those in `rights` and `labels`, in normal form. A label that neither occurs nor is answered does not
    count. An answer that is not a label is a false negative for the right label, and no false positive.
    Raises ValueError if there are not as many answers as `rights`, or none.
    """
    if len(answers) != len(rights) or not rights:
        raise ValueError(f"{len(answers)} answers to {len(rights)} questions")
    pairs = [(normalize(answer), normalize(right)) for answer, right in zip(answers, rights, strict=True)]
    scores = []
    for label in {normalize(label) for label in labels} | {right for _, right in pairs}:
        hits = sum(answer == right == label for answer, right in pairs)
        named = sum((answer == label) + (right == label) for answer, right in pairs)
        if named:
            scores.append(2 * hits / named)
    return sum(scores) / len(scores)


def mean(values: Iterable[float]) -> float:
    """The mean of at least one value."""
    found = list(values)
    return sum(found) / len(found)
