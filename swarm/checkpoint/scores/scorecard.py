"""The scorecard of a model: its scores beside those of the original, a few answers of both, and who trained it.

A peer stores one in the run's folder when the run is complete (evaluation/online/shared_scorecard.py). It may come from
another peer, so its size is bounded and its texts are not safe to print.
"""

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from swarm.checkpoint.scores.verdict import DEGENERATED, ScoreVerdict
from swarm.config import MAX_FRAGMENTS
from swarm.home.run_store import RunStore

SCORECARD_FILE = RunStore.scorecard.path.name
"""The name of the scorecard in an export"""
MAX_TEXT_CHARS, MAX_SAMPLES, MAX_CONTRIBUTORS = 500, 3, 21
MAX_SCORECARD_BYTES = 128 * 1024
"""The largest size of a scorecard in a message"""
Text = Annotated[str, Field(max_length=MAX_TEXT_CHARS)]
Count = Annotated[int, Field(ge=0, le=2**63)]


class _ScorecardRecord(BaseModel):
    """Like the messages of network/wire/records.py, which cannot be imported without torch."""

    model_config = ConfigDict(extra="ignore", strict=True, allow_inf_nan=False, frozen=True)


class ComparedScore(_ScorecardRecord):
    name: Text
    before: float | None = None
    """The score of the original model, or None if it was not measured"""
    after: float
    rows: Count
    is_share: bool = False
    """Whether the values are shares of the rows, from 0 to 1"""
    verdict: ScoreVerdict = ""


class ComparedAnswers(_ScorecardRecord):
    prompt: Text
    expected: Text = ""
    before: Text | None = None
    after: Text
    is_chat: bool = False
    """Whether the prompt is a message, and not a text to continue"""


class ContributorShare(_ScorecardRecord):
    peer_id: Text | None
    """The contributor, or None for all others together"""
    name: Text
    tokens: Count
    share: Annotated[float, Field(ge=0, le=1)]


class Scorecard(_ScorecardRecord):
    tokens: Count = 0
    """Tokens that the measured weights were trained on"""
    digests: Annotated[list[Text], Field(max_length=MAX_FRAGMENTS)] = []
    """The digests of the measured weights, by fragment"""
    measured_by: Text = ""
    own_rows: Text = ""
    """Digest of the rows, if they are from that peer's own text"""
    scores: Annotated[list[ComparedScore], Field(max_length=16)] = []
    """The most telling one first"""
    bits_per_byte: ComparedScore | None = None
    """The loss in another unit, for plain text"""
    general_loss: ComparedScore | None = None
    """The loss on a fixed passage (evaluation/forgetting.py). It has no part in the verdict"""
    verdict: Text = ""
    """The verdict from all scores (verdict.py). It is empty without the original's scores"""
    samples: Annotated[list[ComparedAnswers], Field(max_length=MAX_SAMPLES)] = []
    warnings: Annotated[list[Text], Field(max_length=16)] = []
    contributors: Annotated[list[ContributorShare], Field(max_length=MAX_CONTRIBUTORS)] = []

    @property
    def shown_scores(self) -> list[ComparedScore]:
        return [*self.scores, *filter(None, [self.bits_per_byte, self.general_loss])]

    @property
    def degeneration(self) -> str:
        """The warning that the answers have degenerated. Empty if clearly more of them are right nevertheless."""
        if any(score.name in ("answers right", "reward") and score.verdict == "better" for score in self.scores):
            return ""
        return next((warning for warning in self.warnings if warning.startswith(DEGENERATED)), "")


def prefers_greedy(card: Scorecard | None) -> bool:
    """Whether the model mostly gives the one right answer, so that sampling would only add mistakes."""
    return card is not None and any(one.name == "answers right" and one.after >= 0.5 for one in card.scores)


def exported_scores(card: Scorecard | None) -> dict[str, bytes]:
    """The scorecard's file in an export. It has no rows and names, which a user may remove from the model card."""
    public = {"tokens", "digests", "scores", "bits_per_byte", "general_loss", "verdict"}
    return {SCORECARD_FILE: card.model_dump_json(include=public, indent=1).encode()} if card else {}


def read_scorecard(store: RunStore) -> Scorecard | None:
    """The scorecard in a run's folder. None if there is none, or if the file is damaged."""
    return store.scorecard.read(Scorecard.model_validate_json)


def write_scorecard(store: RunStore, card: Scorecard) -> None:
    """Store a scorecard, now or as soon as there is room."""
    store.scorecard.write_soon(card.model_dump_json(indent=1).encode())
