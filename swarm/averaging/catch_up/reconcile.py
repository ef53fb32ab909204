"""Finds out which of a peer's own contributions are in another history, before it switches to that one (I2).

Two histories of a fragment arise when the swarm was split, or when this peer missed some commits that no peer still
has. The peer has the tip of the new history and walks back from there, commit by commit, until it finds a digest of
its own past: up to that version both are the same. On the way it sees which of its contributions are in the new
history. Those that are only in its own commits are lost with them, and go back into the drift unless stale.

A peer that has followed the new history all the time can answer, whether it can give the state or not; a peer that has
only downloaded the state cannot. If all peers say that they cannot answer, the age of this peer's work is unknown, so
it is discarded. If some peer does not answer, it is asked again for a
while, because a guess would lose tokens. The same holds for peers that have been silent for long: after a network
failure, links come back one by one, and often to a newcomer first. And if the donors themselves have left that history,
there is no use in switching to it.
"""

from collections.abc import Iterable, Sequence

from swarm.averaging.catch_up.replay import fetch_commits_leading_to
from swarm.averaging.catch_up.tips import MAX_TIP_QUERIES, peers_with_tip
from swarm.averaging.commits import history
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.commits.messages import Commit
from swarm.averaging.context import RoundContext
from swarm.errors import BadMessage, NetworkError, PeerRefused, StateError
from swarm.network.wire.records import Status, Tip

UNANSWERED_RETRY_S, ABSENT_RETRY_S = 120.0, 45.0
"""How long to ask again: living peers that do not answer, and peers that are silent altogether, which may be dead"""


async def reconcile_with(
    context: RoundContext, applier: CommitApplier, tip: Tip, *, donors: Sequence[str], waited_s: float = 0.0
) -> Reconciliation:
    """Compare this peer's history with the one that leads to `tip`, which `donors` know. Raises StateError if they do
    not know it any more, or if a peer that may know more did not answer. `waited_s`: time since that happened first;
    after a while, silence is taken for an answer."""
    outstanding = applier.ledger.outstanding()
    recent = applier.ledger.recent()
    needed = [version for version in {*outstanding.values(), *recent.values()} if version <= tip.version]
    oldest = min([*needed, tip.version - history.KEPT_COMMITS])
    commits: dict[int, Commit] = {}
    if not (outstanding or recent or applier.ledger.pending_tokens) and applier.voters.is_newcomer:
        waited_s = UNANSWERED_RETRY_S  # this peer has nothing to lose, so silent peers must not delay its join or move
    may_retry = waited_s < UNANSWERED_RETRY_S
    version = tip.version
    digest = tip.digest
    can_tell = True
    while can_tell and version >= max(oldest, 0) and not applier.history.includes(version, digest):
        if version not in commits:
            here = Tip(version=version, digest=digest, tokens=tip.tokens)
            found = await _leading_to(context, applier, here, donors=donors, waited_s=waited_s)
            if not found and here == tip and may_retry and not await _is_known(context, applier.fragment, tip, donors):
                raise StateError(
                    f"fragment {applier.fragment}: version {tip.version} was abandoned during its download",
                    do="the version that replaced it is downloaded",
                )
            found = found or applier.history.noted(version, digest)
            applier.history.note(found, digest)
            commits |= {commit.proposal.version: commit for commit in found}
            can_tell = bool(found)
        if can_tell:
            version, digest = version - 1, commits[version].proposal.base
    me = context.keypair.peer_id

    def has(proposal_id: str, version: int) -> bool:
        commit = commits.get(version)
        return commit is not None and me in commit.contributions and commit.proposal.id == proposal_id

    absorbed = [key for key, made in outstanding.items() if made > version and has(key, made)]
    kept = {key: commits[outstanding[key]].kept_of(me) for key in absorbed}
    is_related = applier.history.includes(version, digest)
    # after a return to this history, older contributions could not be found again, and would count twice
    older = max(version, applier.ledger.state.version - history.KEPT_COMMITS)
    since = tuple(commits[number] for number in sorted(commits) if number > version)
    return Reconciliation(
        known=frozenset(recent),
        absorbed=tuple(absorbed),
        kept=kept,
        lost=tuple(key for key, made in recent.items() if made > older and not has(key, made)),
        common=version if is_related else None,
        commits=since,
        unattested=await _unattested_signers(context, applier, tip, since, donors=donors),
        is_vouched_for=context.run.is_private or bool(_known_among(applier, donors)),
    )


def _known_among(applier: CommitApplier, peers: Iterable[str]) -> frozenset[str]:
    return frozenset(peer_id for peer_id in peers if peer_id in applier.known or peer_id in applier.context.colleagues)


async def _unattested_signers(
    context: RoundContext, applier: CommitApplier, tip: Tip, commits: Sequence[Commit], *, donors: Sequence[str]
) -> frozenset[str]:
    """The known signers of `commits`, if their signatures must not count for `tip`.

    A signature covers the base of a commit and not the state that it makes, so anybody can present real commits with
    an invented state. Over authenticated links, most live signers must therefore say that they have had this state.
    If all of them are gone, the word of one known peer is enough."""
    signers = _known_among(applier, (peer_id for commit in commits for peer_id in commit.signers))
    if not signers or any(map(context.run.trusts, donors)):
        return frozenset()
    witnesses = [
        peer_id
        for peer_id, status in context.directory.alive().items()
        if peer_id in signers
        and not status.is_dormant
        and (at := status.tip(applier.fragment)) is not None
        and not applier.history.includes(at.version, at.digest)
    ][:MAX_TIP_QUERIES]
    missing = [peer_id for peer_id in witnesses if peer_id not in donors]
    if 2 * len(missing) >= len(witnesses):
        knowing = await peers_with_tip(context.endpoint, missing, fragment=applier.fragment, tip=tip)
        missing = [peer_id for peer_id in missing if peer_id not in knowing]
    is_attested = 2 * len(missing) < len(witnesses) if witnesses else bool(_known_among(applier, donors))
    return frozenset() if is_attested else signers


async def _is_known(context: RoundContext, fragment: int, tip: Tip, donors: Sequence[str]) -> bool:
    """Whether the tip is still in the history of one of the peers that named it."""
    return bool(await peers_with_tip(context.endpoint, donors, fragment=fragment, tip=tip))


async def _leading_to(
    context: RoundContext, applier: CommitApplier, tip: Tip, *, donors: Sequence[str], waited_s: float
) -> list[Commit]:
    """Commits that led to `tip`, oldest first, from any peer's history; empty: no peer has them any more. Raises
    StateError if a peer that may have them did not answer."""
    statuses = context.directory.alive()
    others = [peer_id for peer_id, status in statuses.items() if status.tip(applier.fragment) is not None]
    silent: list[str] = []
    for peer_id in dict.fromkeys([*donors, *others]):
        try:
            found = await fetch_commits_leading_to(applier, tip, peer_id)
            if found:
                return found
        except PeerRefused, BadMessage:
            continue  # it does not hold the fragment, is joining, or sends nonsense: asking again would not help
        except NetworkError:
            silent.append(peer_id)
    silent = silent if waited_s < UNANSWERED_RETRY_S else []
    if waited_s < ABSENT_RETRY_S:
        absent = context.directory.silent().items()
        silent += [p for p, status in absent if _may_hold(status, applier.fragment)]
    if silent:
        names = ", ".join(peer_id[-6:] for peer_id in silent)
        raise StateError(
            f"fragment {applier.fragment}: cannot yet determine which local work version {tip.version} includes",
            why=f"{names} did not answer",
            do="retrying",
        )
    return []


def _may_hold(status: Status, fragment: int) -> bool:
    """Whether a silent peer with this last status may hold the fragment. One that was joining may have it by now."""
    return not status.leaving and (not status.tips or status.tip(fragment) is not None)
