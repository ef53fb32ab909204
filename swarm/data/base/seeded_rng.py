"""Random number generators that are seeded by a string and give the same numbers on every machine."""

import hashlib
from typing import Any

import numpy as np


def seeded_rng(key: str, *position: object) -> np.random.RandomState:
    """A generator seeded by `key` and the parts of `position`, joined by "/".

    RandomState and not default_rng: numpy promises never to change its draws, so checkpoints outlive upgrades."""
    text = "/".join([key, *map(str, position)])
    return np.random.RandomState(np.frombuffer(hashlib.sha256(text.encode()).digest(), dtype="<u4"))


def shuffled_numbers(count: int, rng: np.random.RandomState) -> np.ndarray[Any, np.dtype[np.uint32]]:
    """A random permutation, with the same result as `rng.permutation(count)` in half the memory."""
    numbers = np.arange(count, dtype=np.uint32)
    rng.shuffle(numbers)
    return numbers
