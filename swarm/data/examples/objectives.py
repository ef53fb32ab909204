"""What a model learns from a text: how a document becomes training examples.

causal      every token is predicted from those before it
answers     the same, but of a task only the answer is predicted
prefix      prefix-LM: a text is split at a random place, a task after its prompt. The tokens of the first part see each
            other, and only the second part is predicted
ul2, ul2r   hidden spans, and prefix-LM (denoising.py)

A document that is longer than a row is cut into several examples. The last one ends with end-of-text.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from swarm.config.data import OBJECTIVES
from swarm.data.base.sample import Ids, Objective, TrainingExample, truncate_task
from swarm.data.examples.denoising import UL2, UL2R, DenoisingObjective
from swarm.data.text.special_tokens import SpecialTokens
from swarm.errors import ConfigError

DENOISERS_BY_OBJECTIVE = {"ul2": UL2, "ul2r": UL2R}
MIN_LENGTH = 8
MIN_SENTINELS = 8
"""Fewer sentinels would limit windows to a few words"""


@dataclass(frozen=True)
class CausalObjective:
    length: int
    """Maximum length of an example, in tokens"""
    end: int
    """The token id that ends a text"""

    def examples(self, text: Ids, rng: np.random.RandomState, *, prompt: int = 0) -> list[TrainingExample]:
        return [TrainingExample(window, 0) for window in _windows(text, self.end, self.length)]


@dataclass(frozen=True)
class AnswersObjective:
    length: int
    end: int

    def examples(self, text: Ids, rng: np.random.RandomState, *, prompt: int = 0) -> list[TrainingExample]:
        if prompt and len(text):
            tokens, given = _task(text, prompt, self.end, self.length)
            return [TrainingExample(tokens, 0, ((given, len(tokens)),))]
        return [TrainingExample(window, 0) for window in _windows(text, self.end, self.length)]


@dataclass(frozen=True)
class PrefixLMObjective:
    length: int
    end: int

    def examples(self, text: Ids, rng: np.random.RandomState, *, prompt: int = 0) -> list[TrainingExample]:
        if prompt and len(text):
            return [TrainingExample(*_task(text, prompt, self.end, self.length))]
        windows = _windows(text, self.end, self.length)
        return [TrainingExample(window, int(rng.randint(1, len(window)))) for window in windows]


PLAIN_OBJECTIVES: dict[str, Callable[[int, int], Objective]] = {
    "causal": CausalObjective,
    "answers": AnswersObjective,
    "prefix": PrefixLMObjective,
}


def make_objective(name: str, *, sequence_length: int, special: SpecialTokens) -> Objective:
    """Create the objective `name` (see `OBJECTIVES` in config/data.py). Raises ConfigError if the name is unknown, the
    sequences are too short, or the vocabulary has no room for the special tokens."""
    if name not in OBJECTIVES:
        raise ConfigError(f"no objective {name!r}", why=f"there are {', '.join(OBJECTIVES)}", do="correct `objective`")
    if sequence_length < MIN_LENGTH:
        raise ConfigError(
            f"sequences of {sequence_length} tokens are too short",
            why=f"examples need {MIN_LENGTH}",
            do="set a longer train.sequence_length",
        )
    if name not in DENOISERS_BY_OBJECTIVE:
        return PLAIN_OBJECTIVES[name](sequence_length, special.end)
    if not special.modes or len(special.sentinels) < MIN_SENTINELS:
        raise ConfigError(
            f"the vocabulary has no room for the special tokens of {name}",
            why=f"it needs 3 modes and {MIN_SENTINELS} or more sentinels (64 are good) on rows of the embedding that no"
            f" token uses; there are {len(special.modes) + len(special.sentinels)}",
            do="set a larger vocab_size in model.config, or another objective",
        )
    return DenoisingObjective(DENOISERS_BY_OBJECTIVE[name], length=sequence_length, special=special)


def cuts_tasks(objective: Objective) -> bool:
    """Whether a long task keeps only the end of its prompt and the start of its answer, and has no further rows."""
    return isinstance(objective, (AnswersObjective, PrefixLMObjective))


def _task(text: Ids, prompt: int, end: int, length: int) -> tuple[Ids, int]:
    """Return (prompt, answer and end token in at most `length` tokens, the length of the prompt)."""
    text, prompt, ends = truncate_task(text, prompt, length - 1)
    return _ended(text, end) if ends else text.astype(np.int32), prompt


def _windows(text: Ids, end: int, length: int) -> list[Ids]:
    """Split the text and its end token into int32 windows. A last window with only the end token is dropped."""
    if not len(text):
        return []
    whole = _ended(text, end)
    pieces = [whole[first : first + length] for first in range(0, len(whole), length)]
    return pieces if len(pieces[-1]) > 1 else pieces[:-1]


def _ended(text: Ids, end: int) -> Ids:
    whole = np.empty(len(text) + 1, dtype=np.int32)
    whole[:-1], whole[-1] = text, end
    return whole
