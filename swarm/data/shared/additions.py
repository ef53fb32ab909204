"""Text that the owner has added to a live run, and how often it is read.

An amendment has the SHA-256 of one `TextAdditions`, which lists all parts that were added so far. The first manifest,
and with it the held-out text, never changes.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from swarm.config import RunConfig
from swarm.data.shared.manifest import ManifestRecord, SharedSource, TextManifest
from swarm.errors import ConfigError

MAX_ADDED_PARTS = 256
MAX_REPLAY_SHARE = 1 / 3
"""Cap on replayed text, as a share of the tokens trained so far: one more pass in a run of three passes"""
MIN_REMAINING_ROUNDS = 4


class AddedPart(ManifestRecord):
    source: str
    text: SharedSource


class CatchUp(ManifestRecord):
    """The mixture of one source while its newest part makes up for the passes that it has missed."""

    weights: list[Annotated[float, Field(ge=0, allow_inf_nan=False)]]
    """Mixture weights of the first text and of each part of this source, in this order"""
    until_tokens: int


class TextAdditions(ManifestRecord):
    parts: Annotated[list[AddedPart], Field(max_length=MAX_ADDED_PARTS)] = []
    catch_ups: dict[str, CatchUp] = {}

    def of_source(self, name: str) -> list[SharedSource]:
        return [part.text for part in self.parts if part.source == name]

    def shares(self, manifest: TextManifest, name: str, tokens: int) -> list[float]:
        """The share of a source's rows that its first text and each of its parts get when the run has `tokens`. After
        the catch-up they follow the sizes, so all samples are read equally often."""
        weights: Sequence[float] = [text.train_bytes for text in (manifest.sources[name], *self.of_source(name))]
        catch_up = self.catch_ups.get(name)
        if catch_up and tokens < catch_up.until_tokens and len(catch_up.weights) == len(weights):
            weights = catch_up.weights if any(catch_up.weights) else weights
        return [weight / math.fsum(weights) for weight in weights]


@dataclass(frozen=True)
class AdditionPlan:
    additions: TextAdditions
    total_tokens: int
    """The new length of the run"""
    share: float
    """Share of the source's future rows that come from the new part"""


def plan_addition(
    run: RunConfig,
    manifest: TextManifest,
    before: TextAdditions,
    part: AddedPart,
    *,
    tokens: int,
    total_tokens: int,
    shared_share: float = 1.0,
) -> AdditionPlan:
    """Lengthen the run so that `part` gets as many passes as the run config gives the first text.

    The earlier text keeps the tokens that were left for it. Near or after the end these are too few to keep the model
    from forgetting it, so it is then read along at up to half of the rows. `tokens` and `total_tokens`: the run's
    progress and its present length. `shared_share`: the part of the rest that the shared text has beside the members'
    own texts. Raises ConfigError."""
    name = part.source
    phases = run.all_phases()
    if name not in phases[-1].mixture:
        raise ConfigError(
            f"text cannot be added to the source {name!r}",
            why="the last phase of the run does not read it",
            do=f"choose another source with --source: {', '.join(phases[-1].mixture)}",
        )
    if len(before.parts) >= MAX_ADDED_PARTS:
        raise ConfigError(
            f"text was added to this run {MAX_ADDED_PARTS} times", do="export the model, and start a new run from it"
        )
    lengths = [phase.tokens or 0 for phase in phases[:-1]]
    lengths.append(run.train.total_tokens - sum(lengths))
    source_tokens = sum(length * phase.mixture.get(name, 0.0) for length, phase in zip(lengths, phases, strict=True))
    new = source_tokens * part.text.train_bytes / manifest.sources[name].train_bytes / phases[-1].mixture[name]
    left = max(0, total_tokens - tokens)
    shortest = MIN_REMAINING_ROUNDS * run.averaging.tokens_per_round
    earlier = max(left, min(new, MAX_REPLAY_SHARE * tokens), shortest - new)
    planned = before.shares(manifest, name, tokens)
    by_size = before.shares(manifest, name, 2**62)
    weights = [left * old + (earlier - left) * even for old, even in zip(planned, by_size, strict=True)]
    until = tokens + math.ceil(earlier + new)
    catch_ups = before.catch_ups | {name: CatchUp(weights=[*weights, new / shared_share], until_tokens=until)}
    return AdditionPlan(TextAdditions(parts=[*before.parts, part], catch_ups=catch_ups), until, new / (earlier + new))
