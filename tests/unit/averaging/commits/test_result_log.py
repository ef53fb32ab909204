"""Results are on disk only while a peer may need them, and within a limit."""

import asyncio
import hashlib
from types import SimpleNamespace

from swarm.averaging.commits.result_log import MAX_LOGGED_STATES, ResultLog
from swarm.host.hardware.write_budget import DailyAllowance
from swarm.host.spool import DiskSpool

RESULT_BYTES = 10
STATE_ROUNDS = 5


def result_of(version):
    data = bytes([version]) * RESULT_BYTES
    return hashlib.sha256(data).hexdigest(), data


def open_log(folder):
    return ResultLog(DiskSpool(folder), 0, STATE_ROUNDS * RESULT_BYTES)


def apply(log, versions, signers):
    for version in versions:
        commit = SimpleNamespace(proposal=SimpleNamespace(version=version), signers=set(signers))
        asyncio.run(log.keep_for_absent_peers(commit, dict([result_of(version)])))


def readable(log):
    return [version for version in range(40) if asyncio.run(log.read(result_of(version)[0])) == result_of(version)[1]]


def test_results_are_kept_from_an_absence_until_a_download_is_cheaper(tmp_path):
    log = open_log(tmp_path)
    apply(log, range(1, 11), "ab")
    assert not list(tmp_path.iterdir())
    apply(log, range(11, 16), "a")
    assert readable(log) == list(range(10, 16)), "it may have fallen asleep in the last round that it signed"
    apply(log, [16], "a")
    assert not list(tmp_path.iterdir())


def test_endless_catch_up_keeps_only_the_newest_results(tmp_path):
    log = open_log(tmp_path)
    for version in range(1, 31):
        log.keep()
        apply(log, [version], "a")
    assert readable(open_log(tmp_path)) == list(range(30 - MAX_LOGGED_STATES * STATE_ROUNDS, 30))
    assert not log.has_room(1, after=0) and log.has_room(RESULT_BYTES, after=20)


def test_damaged_and_foreign_files_are_not_served_after_a_restart(tmp_path):
    for version in (1, 2):
        asyncio.run(open_log(tmp_path).write(version, dict([result_of(version)])))
    next(tmp_path.glob("result-0-1-*")).write_bytes(b"torn")
    (tmp_path / "result-0-copy").touch()
    assert readable(open_log(tmp_path)) == [2]


def test_writing_ends_when_the_last_absent_peer_is_back(tmp_path):
    log = open_log(tmp_path)
    for version, signers in enumerate(["abc", "a", "ab"], 1):
        apply(log, [version], signers)
    assert readable(log) == [1, 2, 3]
    apply(log, [4], "abc")
    assert not list(tmp_path.iterdir())


def test_allowance_limits_only_the_writes_for_absent_peers(tmp_path):
    log = ResultLog(DiskSpool(tmp_path), 0, STATE_ROUNDS * RESULT_BYTES, DailyAllowance(RESULT_BYTES))
    apply(log, [1], "ab")
    apply(log, [2, 3], "a")
    assert not list(tmp_path.iterdir())
    log.keep("b")
    apply(log, [4], "a")
    assert readable(log) == [3, 4]


def test_no_request_causes_writes_beyond_the_budget(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.host.hardware.write_budget.ALL_WRITES.allows", lambda num_bytes: False)
    log = open_log(tmp_path)
    apply(log, [1], "a")
    log.keep("b")
    apply(log, [2], "a")
    assert not list(tmp_path.iterdir())
