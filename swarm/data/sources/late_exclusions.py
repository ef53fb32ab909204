"""Keeps a stored run from training on what a new run would not read: further access tokens, and hidden text.

The run reads its files as it always has, since a sample's content decides whether it is held out. These parts are
therefore left out late, from the samples on the training side.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence

from swarm.config import SourceConfig
from swarm.config.data import HIDDEN_TEXT
from swarm.data.base.sample import Sample
from swarm.data.files.credentials import ALL_FORMS, MORE_TOKENS, without_tokens
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.hidden_text import HiddenText


class LateExclusions:
    """What one source has to lose of its training samples. `warn` is told once of each kind."""

    def __init__(
        self, source: SourceConfig, shards: Sequence[Shard], warn: Callable[[str], None] = lambda text: None
    ) -> None:
        is_local = source.hub is None and not source.stdlib
        self._marks = [mark for mark in (MORE_TOKENS, HIDDEN_TEXT) if is_local and mark in source.ignored_marks]
        self._shards = shards
        self._warn = functools.cache(warn)

    @property
    def stamps(self) -> list[str]:
        """What a prepared copy of the training text depends on. One from before these exclusions is out of date."""
        return [*(shard.stamp for shard in self._shards), *self._marks]

    def trained(self, samples: Iterable[Sample]) -> Iterator[Sample]:
        return (sample for sample in map(self.remainder, samples) if sample.text)

    def remainder(self, sample: Sample) -> Sample:
        """What may be trained on of a sample. It is empty if nothing is."""
        shown = self._hidden.shown(sample) if HIDDEN_TEXT in self._marks else sample
        kept = without_tokens(shown) if MORE_TOKENS in self._marks else shown
        if kept != shown and ALL_FORMS.occur_in_sample(shown):
            self._warn("rows and lines with an access token are no longer trained on")
        return kept

    @functools.cached_property
    def _hidden(self) -> HiddenText:
        hidden = HiddenText(self._shards)
        if hidden:
            self._warn(hidden.summary)
        return hidden
