"""Caches the greedy answers of a run's global weights.

The scorecard asks mostly the same questions as the validation of the same weights, and the owner waits for it.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Hashable, Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path

CACHED_MODELS = 16
"""The scorecard may be that of the best checkpoint, which was measured several validations ago"""
AnswerCache = dict[Hashable, list[int]]
"""The token ids of the answer to each question"""

_active: ContextVar[AnswerCache] = ContextVar("answer_cache")


@contextlib.contextmanager
def cached_answers(run_folder: Path, digests: Iterable[str]) -> Iterator[None]:
    """Within this context, the calling thread must generate only with the weights that have these digests."""
    token = _active.set(_cache_of(run_folder, tuple(digests)))
    try:
        yield
    finally:
        _active.reset(token)


def active_cache() -> AnswerCache:
    """Outside of `cached_answers`, each call returns a new, empty cache."""
    return _active.get({})


@functools.lru_cache(maxsize=CACHED_MODELS)
def _cache_of(run_folder: Path, digests: tuple[str, ...]) -> AnswerCache:
    return {}
