"""The result of a complete run: which weights every peer exports, and how peers choose between two proposals.

Each complete peer proposes the result that it has. The owner signs one once it has the weights on disk, and that one is
final until the owner changes the run. The exception is a run that was stopped early: a friend who was away may have
trained further, and that work is not given up for an older copy.
"""

import json
from typing import Annotated

from pydantic import Field

from swarm.config import MAX_FRAGMENTS, RunConfig
from swarm.errors import BadMessage
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import Strict, Tip

MAX_RESULT_BYTES = 512 * 1024


class RunResult(Strict):
    amendment: Annotated[int, Field(ge=0, le=2**40)]
    """Number of the owner's newest change to the run. A later change makes the result obsolete"""
    rollback: Annotated[int, Field(ge=0, le=2**40)] = 0
    """Number of the newest rollback that the final states have undergone"""
    final: Annotated[list[Tip | None], Field(min_length=1, max_length=MAX_FRAGMENTS)]
    """The last state of each fragment; None while no holder has reported it"""
    best: Annotated[list[Tip], Field(max_length=MAX_FRAGMENTS)] = []
    """Earlier states that did clearly better on held-out text, and are exported instead"""
    final_score: Validation | None = None
    best_score: Validation | None = None
    signature: Annotated[str, Field(pattern=r"^([0-9a-f]{128})?$")] = ""
    """The owner's, of `amendment`, `final` and `best`"""

    @property
    def is_whole(self) -> bool:
        return None not in self.final

    @property
    def tokens(self) -> int:
        return min((tip.tokens for tip in self.final if tip is not None), default=0)

    @property
    def weights(self) -> tuple[list[str], list[str]]:
        """The digests of the final and of the best states."""
        return [tip.digest if tip else "" for tip in self.final], [tip.digest for tip in self.best]

    def signed_by(self, owner: Keypair, run: RunConfig) -> RunResult:
        return self.model_copy(update={"signature": owner.sign(self._message(run)).hex()})

    def check(self, run: RunConfig) -> None:
        """Raise BadMessage unless it fits the run and its signature, if any, is the owner's."""
        if len(self.final) != run.fragments or len(self.best) not in (0, run.fragments):
            raise BadMessage("a result that does not fit the run")
        owner = run.access.owner if run.access is not None else None
        if self.signature and not (owner and verify(owner, self._message(run), bytes.fromhex(self.signature))):
            raise BadMessage("a result that the owner of this run did not sign")

    def _message(self, run: RunConfig) -> bytes:
        return b"swarm result\0" + json.dumps([run.run_id, self.amendment, *self.weights]).encode()


def parse_result(text: bytes, run: RunConfig) -> RunResult:
    """Parse and check a run's result. Raises BadMessage."""
    try:
        result = RunResult.model_validate_json(text)
    except ValueError as error:
        raise BadMessage("a malformed result", why=str(error).splitlines()[0][:200]) from None
    result.check(run)
    scores = {"final_score": result.final_score, "best_score": result.best_score}  # samples are not passed on
    return result.model_copy(update={key: score.totals() for key, score in scores.items() if score is not None})


def is_preferred(offer: RunResult, own: RunResult, *, is_trusted: bool) -> bool:
    """Whether a peer replaces its own result by another peer's. `is_trusted`: whether the run trusts that peer.

    The owner's signature decides. Without one, the final states with the newer rollback win, then those with more
    tokens, and for the same final states the better checkpoint.
    Scores on different texts are not compared."""
    if offer.amendment != own.amendment or own.signature or not offer.is_whole:
        return False
    if offer.signature or not is_trusted:
        return bool(offer.signature)
    if offer.final != own.final:
        return (offer.rollback, offer.tokens, offer.weights[0]) > (own.rollback, own.tokens, own.weights[0])
    if offer.final_score is None or own.final_score is None:
        return offer.final_score is not None
    return offer.final_score.held_out == own.final_score.held_out and _rank(offer) > _rank(own)


def overtakes(further: RunResult, signed: RunResult, *, total_tokens: int) -> bool:
    """Whether `signed` is the result of an early stop, and `further` has more training than the owner knew of."""
    is_comparable = further.is_whole and further.amendment == signed.amendment and further.rollback >= signed.rollback
    return bool(signed.signature) and is_comparable and signed.tokens < min(further.tokens, total_tokens)


def _rank(result: RunResult) -> tuple[bool, float, list[str]]:
    score = result.best_score
    if score is None:
        return False, 0.0, []
    return True, -score.loss if score.reward is None else score.reward, result.weights[1]


def load_result(store: RunStore, run: RunConfig, *, even_obsolete: bool = False) -> RunResult | None:
    """The result in a run's folder. None if there is none, or if the owner has changed the run since."""
    result = store.result.read(lambda content: parse_result(content, run))
    if result is None or even_obsolete:
        return result
    return result if result.amendment >= store.schedule().number else None


def save_result(store: RunStore, result: RunResult) -> None:
    """Store a run's result. Raises HomeError."""
    store.result.write(result.model_dump_json())
