"""Chooses between two histories of a fragment, in one pure function. docs/reference/protocol.md lists its rules.

`Voters.view_of` (commits/voters.py) describes what a peer sees, `choose` decides, and follow.py acts on the decision.
"""

import enum
import math
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field

from swarm.averaging.commits import long_forks
from swarm.averaging.commits.long_forks import Sides


class Rule(enum.Enum):
    """Lists the rules in the order in which they are tried. The value says what decides."""

    F1 = "it is the same version"
    F2 = "the history with the owner's newest rollback wins"
    F3 = "a final version is not continued"
    F4 = "a finished history wins against an unfinished one"
    F5 = "a peer goes back only if half the voters have ended their training at an earlier version"
    F6 = "invited peers choose between two finished or rolled-back histories by rank"
    F7 = "without votes, the history with the higher rank wins"
    F8 = "a longer history wins if most of the newest committee has it"
    F9 = "a peer without a commit follows those through whom it joined"
    F10 = "a continuation needs half of the votes"
    F11 = "after a short fork, the side with more votes wins"
    F12 = "after a long fork, the higher rank wins unless its peers are few or unknown"


@dataclass(frozen=True)
class ForkChoice:
    switches: bool
    rule: Rule

    @property
    def reason(self) -> str:
        return f"{self.rule.name}: {self.rule.value}"


@dataclass(frozen=True)
class Branch:
    """Describes the newest state of one of the two histories."""

    version: int
    tokens: int
    digest: str
    rollback: int = 0
    """This is the number of the newest signed rollback that it contains, or 0 if there is none."""
    rollback_tokens: int = 0
    """It had this many tokens at that rollback."""
    is_finished: bool = False
    """Whether it has trained all tokens of the run."""
    finisher: tuple[bool, str] = (False, "")
    """This says whether the owner has contributed to its last commit, and gives the highest id of those who have."""
    supporters: Set[str] = frozenset()
    """These peers are at this state, or have signed its commits since the fork."""


@dataclass(frozen=True)
class ForkView:
    """Has all that one peer knows when it compares another history with its own."""

    own: Branch
    other: Branch
    common: int | None
    """This is the newest version in both histories, or None if it is unknown."""
    sides: Sides
    weights: Mapping[str, float] = field(default_factory=dict)
    """The voters had these weights at the common version, or at the run's start if that is unknown. Without any, all
    peers count alike."""
    remembers_voters: bool = True
    """Whether the peer still has the commits that name those voters."""
    has_votes: bool = True
    """It is false for a peer that is still joining or returning, and for a fragment that was just rebuilt."""
    is_invite_only: bool = False
    is_owner_there: bool = False
    is_final: bool = False
    """Whether `own` is the fragment's final version (decisions/finality.py)."""
    fresh_tokens: float = math.inf
    """A larger difference in tokens makes a fork among invited peers long (decisions/staleness.py)."""
    is_outvoted: bool = False
    """Whether half the voters have ended their training at `other` (`Voters.is_outvoted_at`)."""
    is_confirmed: bool = False
    """Whether most of the newest committee has been at `other`."""
    has_half_of_votes: bool = False
    """Whether the supporters of `other` have half of the live votes at `own`."""
    is_model_outranked: bool | None = None
    """Whether the other side's whole model has more tokens, or None if only this fragment can decide
    (model_rank.py)."""


def choose(view: ForkView) -> ForkChoice:
    """Decide whether a peer leaves its own history for the other one.

    Args:
        view: The two histories, and the peers that support each.

    Returns:
        Whether the peer switches, and the first rule that applies.
    """
    own = view.own
    other = view.other
    is_ancestor = view.common == other.version
    is_continuation = view.common == own.version
    is_outranked = _is_outranked(view)
    is_credible = _is_credible(view)

    # What the owner has signed, and the end of the run, come before any votes.
    if own.digest == other.digest:
        return ForkChoice(False, Rule.F1)
    if own.rollback > other.rollback:
        return ForkChoice(False, Rule.F2)
    if own.rollback < other.rollback and is_credible:
        return ForkChoice(True, Rule.F2)
    if is_continuation and view.is_final:
        return ForkChoice(False, Rule.F3)
    if own.is_finished and not other.is_finished:
        return ForkChoice(False, Rule.F4)
    if other.is_finished and not own.is_finished and is_credible:
        return ForkChoice(True, Rule.F4)

    # Votes and ranks decide the rest.
    if is_ancestor:
        return ForkChoice(view.is_outvoted, Rule.F5)
    if _only_rank_counts(view):
        return ForkChoice(is_outranked, Rule.F6)
    if not view.has_votes:
        return ForkChoice(is_outranked, Rule.F7)
    if view.is_confirmed and is_outranked:
        return ForkChoice(True, Rule.F8)
    if view.common is None and not own.tokens:
        return ForkChoice(_follows_from_start(view), Rule.F9)
    if is_continuation:
        return ForkChoice(view.has_half_of_votes, Rule.F10)
    if _is_short(view):
        return ForkChoice(_has_fewer_votes(view, is_outranked=is_outranked), Rule.F11)
    return ForkChoice(long_forks.yields(view.sides, is_shorter=is_outranked), Rule.F12)


def weigh(weights: Mapping[str, float], peers: Iterable[str]) -> float:
    """Return the sum of these peers' weights."""
    return math.fsum(weights.get(peer_id, 0.0) for peer_id in set(peers))


def votes_of(weights: Mapping[str, float], peers: Collection[str]) -> float:
    """Return the votes of these peers. Where nobody has contributed before, all peers weigh the same."""
    if not weights:
        return float(len(set(peers)))
    return weigh(weights, peers)


def _is_credible(view: ForkView) -> bool:
    """Return whether the other side is believed if it claims a rollback or the end of the run."""
    if view.is_invite_only or view.is_owner_there:
        return True
    return not view.has_votes or long_forks.is_known(view.sides)


def _only_rank_counts(view: ForkView) -> bool:
    """Return whether invited peers compare two finished histories, or two that were rolled back at different times."""
    if not view.is_invite_only or not _has_full_rank(view):
        return False
    return _are_both_finished(view) or view.own.rollback_tokens != view.other.rollback_tokens


def _are_both_finished(view: ForkView) -> bool:
    return view.own.is_finished and view.other.is_finished


def _are_siblings(view: ForkView) -> bool:
    """Return whether they are two commits of one version. `Voters.prefers` also chooses between those, and must
    agree."""
    return view.common is not None and view.own.version == view.other.version == view.common + 1


def _has_full_rank(view: ForkView) -> bool:
    """Return whether more than tokens enter the rank, which takes a real fork."""
    is_fork = view.common not in (view.own.version, view.other.version)
    return is_fork and not _are_siblings(view)


def _ranks_models(view: ForkView) -> bool:
    """Return whether the tokens of the whole models decide, instead of those of this fragment."""
    if view.is_model_outranked is None or not _has_full_rank(view):
        return False
    return view.own.rollback_tokens == view.other.rollback_tokens and not view.own.is_finished


def _is_outranked(view: ForkView) -> bool:
    if _ranks_models(view):
        return bool(view.is_model_outranked)
    return _rank(view.other, view) > _rank(view.own, view)


def _rank(branch: Branch, view: ForkView) -> tuple[tuple[bool, str], int, int]:
    """Rank a history by its finisher, then by its tokens, and then by its digest.

    Tokens from before a rollback do not count. Two finished histories have nearly the same tokens, which would choose
    each fragment at random and so mix two models. Their finishers choose all fragments alike."""
    finisher = (False, "")
    tokens = branch.tokens
    if _has_full_rank(view):
        if _are_both_finished(view):
            finisher = branch.finisher
        if view.own.rollback == view.other.rollback:
            tokens -= branch.rollback_tokens
    return finisher, tokens, -int(branch.digest, 16)


def _follows_from_start(view: ForkView) -> bool:
    """Return whether a peer without a commit follows the other side.

    This peer's own vote does not make a tie: it could then neither follow nor get a majority for a commit."""
    here = view.own.supporters
    there = view.other.supporters
    if view.weights:
        return weigh(view.weights, there) > weigh(view.weights, here)
    return len(there) > len(here) + 1


def _is_short(view: ForkView) -> bool:
    if view.common is None or not view.remembers_voters:
        return False
    gap_tokens = abs(view.own.tokens - view.other.tokens)
    if view.is_invite_only and _has_full_rank(view) and gap_tokens > view.fresh_tokens:
        return False  # a few rounds of a lone peer are a large part of the run
    return max(view.own.version, view.other.version) - view.common <= long_forks.SHORT_FORK_VERSIONS


def _has_fewer_votes(view: ForkView, *, is_outranked: bool) -> bool:
    if _ranks_models(view) and len(view.own.supporters) == len(view.other.supporters):
        return is_outranked  # their weights differ slightly, and differently in each fragment
    weights = view.weights
    if not weigh(weights, view.other.supporters):
        if weigh(weights, view.own.supporters):
            return False
        weights = {}  # all voters are gone, and the survivors must still agree
    ours = votes_of(weights, view.own.supporters)
    theirs = votes_of(weights, view.other.supporters)
    if theirs == ours:
        return is_outranked
    return theirs > ours
