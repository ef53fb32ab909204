"""What a peer keeps of past rounds for those who are behind: bounded, and without a gap."""

import hashlib
import json
from collections.abc import Callable

from swarm.averaging.commits.history import COMMITS_AT_ONCE, KEPT_COMMITS, CommitHistory, Reconciliation, ResultStore
from swarm.averaging.commits.messages import Commit

MakeCommit = Callable[..., Commit]


def test_results_are_found_by_their_hash() -> None:
    results = ResultStore()
    key = results.put(b"bytes")
    assert key == hashlib.sha256(b"bytes").hexdigest() == results.put(b"bytes")
    assert results.get(key) == b"bytes"
    assert results.get("0" * 64) is None and results.get("None") is None


def test_results_stay_within_their_bytes_and_lose_the_oldest_first() -> None:
    results = ResultStore(kept_bytes=100)
    keys = [results.put(bytes([i]) * 30) for i in range(5)]
    assert [results.get(key) is not None for key in keys] == [False, False, True, True, True]
    for _ in range(10):
        results.put(bytes([4]) * 30)  # the same again takes no room
    assert results.get(keys[2]) is not None
    large = results.put(b"x" * 500)
    assert results.get(large) is not None, "the newest is kept, or nobody could gather it"
    assert all(results.get(key) is None for key in keys)


def test_history_leads_on_without_a_gap(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    commits = {version: signed_commit(version=version) for version in (3, 4, 5, 7)}
    for version, commit in commits.items():
        history.add(commit, f"{version:064x}")
    assert history.since(2, limit=9) == [commits[3], commits[4], commits[5]]
    assert history.since(2, limit=2) == [commits[3], commits[4]]
    assert history.since(5, limit=9) == [] == history.since(0, limit=9) == history.since(7, limit=9)
    assert history.since(6, limit=9) == [commits[7]]
    assert history.commit(4) is commits[4] and history.commit(6) is None


def test_restart_keeps_the_commits_that_led_to_the_state(signed_commit: MakeCommit) -> None:
    before, after = CommitHistory(), CommitHistory()
    digests = [f"{version:064x}" for version in range(40)]
    for version in range(1, 40):
        before.add(signed_commit(version=version, base=digests[version - 1]), digests[version])
    saved = before.leading_to(38, digests[38])
    assert [commit.proposal.version for commit in saved] == list(range(39 - COMMITS_AT_ONCE, 39))
    after.saw(38, digests[38])
    after.remember(saved, 38, digests[38])
    assert after.since(38 - COMMITS_AT_ONCE, limit=99) == saved == after.leading_to(38, digests[38])
    assert after.attests(20, digests[20]) and not after.attests(20, digests[21])


def test_commits_of_another_state_are_not_restored(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    history.saw(7, "7" * 64)
    for commits in ([], [signed_commit(version=6)], [signed_commit(version=5), signed_commit(version=7)]):
        history.remember(commits, 7, "7" * 64)
        assert history.commit(6) is None and history.commit(7) is None
    assert history.leading_to(7, "7" * 64) == history.leading_to(7, "8" * 64) == history.leading_to(9, "9" * 64) == []


def test_reported_commits_are_served_but_not_saved(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    new = tuple(signed_commit(version=version, base=base * 64) for version, base in ((4, "3"), (5, "a")))
    history.switch_history(Reconciliation(common=3, commits=new), 5, "b" * 64)
    assert history.leading_to(5, "b" * 64) == [new[1]]
    assert history.leading_to(5, "b" * 64, include_reported=True) == list(new)
    assert history.leading_to(4, "a" * 64, include_reported=True) == [], "which it did not have itself"


def test_history_is_bounded_and_keeps_the_newest(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    commit = signed_commit()
    for version in range(1, KEPT_COMMITS * 6):
        proposal = commit.proposal.model_copy(update={"version": version})
        history.add(commit.model_copy(update={"proposal": proposal}), f"{version:064x}")
    last = KEPT_COMMITS * 6 - 1
    assert len(history.since(last - KEPT_COMMITS, limit=10**6)) == KEPT_COMMITS
    assert history.since(last - KEPT_COMMITS - 1, limit=10**6) == []
    older = last - KEPT_COMMITS * 2
    assert history.attests(last, f"{last:064x}") and history.attests(older, f"{older:064x}")
    assert not history.attests(1, f"{1:064x}"), "digests are let go too, later"


def test_older_commits_are_the_same_after_packing(signed_commit: MakeCommit) -> None:
    history, commits = CommitHistory(), [signed_commit(version=version) for version in range(1, COMMITS_AT_ONCE + 4)]
    for commit in commits:
        history.add(commit, "a" * 64)
    kept = history.since(0, limit=len(commits))
    assert [(one.hash, one.document) for one in kept] == [(one.hash, one.document) for one in commits]
    assert kept[0] is not commits[0] and kept[-1] is commits[-1]


def test_commits_of_other_histories_stay_within_their_bytes(signed_commit: MakeCommit, monkeypatch) -> None:
    history, commits = CommitHistory(), [signed_commit(version=n, base=f"{n}" * 64) for n in range(1, 6)]
    monkeypatch.setattr("swarm.averaging.commits.history.SEEN_BYTES", 2.5 * len(json.dumps(commits[0].document)))
    history.note(commits, "a" * 64)
    assert [commit.proposal.version for commit in history.noted(5, "a" * 64)] == [4, 5]


def test_a_replaced_commit_is_forgotten(signed_commit: MakeCommit) -> None:
    """A peer attests only what is in its history now."""
    history = CommitHistory()
    worse, better = signed_commit(nonce=1), signed_commit(nonce=2)
    history.add(worse, "a" * 64)
    assert history.attests(4, "a" * 64)
    history.add(better, "b" * 64)
    assert history.attests(4, "b" * 64) and not history.attests(4, "a" * 64)
    assert history.since(3, limit=9) == [better]


def test_after_a_jump_nothing_of_the_old_history_is_attested(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    history.add(signed_commit(version=9), "a" * 64)
    history.switch_history(Reconciliation(), 8, "c" * 64)  # another history, fewer versions, more tokens
    assert history.attests(8, "c" * 64) and not history.attests(9, "a" * 64)
    assert history.since(8, limit=9) == [] and history.commit(9) is None


def test_switch_keeps_common_commits_and_adds_the_new_ones(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    for version in range(1, 7):
        history.add(signed_commit(version=version), f"{version}" * 64)
    new = tuple(signed_commit(version=version, base=base * 64, nonce=7) for version, base in ((4, "3"), (5, "a")))
    history.switch_history(Reconciliation(common=3, commits=new), 5, "b" * 64)
    assert history.attests(3, "3" * 64) and history.includes(4, "a" * 64) and history.attests(5, "b" * 64)
    assert not history.attests(4, "a" * 64), "what others say of the way there is not attested"
    assert not history.copy().attests(4, "a" * 64)
    assert not history.includes(4, "4" * 64) and not history.attests(6, "6" * 64) and history.commit(6) is None
    assert [commit.proposal.version for commit in history.since(0, limit=9)] == [1, 2, 3, 4, 5]
    assert history.since(3, limit=9) == list(new)


def test_switch_without_a_common_version_attests_only_the_new_tip(signed_commit: MakeCommit) -> None:
    history = CommitHistory()
    history.add(signed_commit(version=1), "1" * 64)
    new = (signed_commit(version=3, base="2" * 64),)
    history.switch_history(Reconciliation(commits=new), 3, "3" * 64)
    assert not history.attests(1, "1" * 64) and history.attests(3, "3" * 64)
    assert history.since(2, limit=9) == list(new) and history.since(0, limit=9) == []
