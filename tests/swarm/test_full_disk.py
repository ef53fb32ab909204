"""A whole peer's life, from its command to its exit code, with the disk full at each write in turn.

It resumes a run that it had left last, meets a friend, trains and is stopped. Or it starts a run and completes it.
`FULL_DISK_WRITES=40:80` chooses the writes of the nightly tests.
"""

import functools
import math
import os
import resource
import shutil
import sys
import time

import pytest

from simulators.forked import Forked
from swarm.home.home import Home
from swarm.home.saved_run import saved_runs
from swarm.peer.join.company_file import load_company
from swarm.peer.result import run_ending
from swarm.store.models import stored_progress
from tests.cheap_peers import cheap_peer
from tests.full_disk import FullDisk
from tests.seeds import slow
from tests.swarm.support import QUICK, Swarm, write_run
from tests.waiting import PATIENCE

FAILED = "the disk is full at"
MOST_WRITES = 400
TOTAL_TOKENS = 1500
WRITES = range(*map(int, os.environ.get("FULL_DISK_WRITES", f"0:{MOST_WRITES}").split(":")))
EVERY_WRITE = [pytest.param(WRITES, count, marks=pytest.mark.nightly, id=f"{count}-writes") for count in (math.inf, 1)]


class FullForThePeer(FullDisk):
    def on_failure(self, path):
        """A disk that stays full also refuses the bytes that are never synced, such as those of the logs."""
        if self.num_failing == math.inf:
            resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
        print(FAILED, path, file=sys.stderr, flush=True)


def peer_on_full_disk(num_free, num_failing, arguments):
    run_ending.DISK_RETRY_S = run_ending.DISK_GRACE_S = 0.1
    with FullForThePeer(arguments[arguments.index("--home") + 1], num_free, num_failing):
        return cheap_peer(arguments)


class Lives(Swarm):
    disk = None

    def _launch(self, arguments):
        return Forked(functools.partial(peer_on_full_disk, *self.disk) if self.disk else cheap_peer, arguments)

    def live(self, *arguments, disk=None, until=lambda peer: False):
        """Run peer 0 to its end. It is stopped once `until` holds, or if it waits for room."""
        self.disk = disk
        peer = self.start_peer(*arguments, "--no-validation", number=0)
        self.disk = None
        deadline = time.monotonic() + PATIENCE * 60
        while peer.process.poll() is None:
            if time.monotonic() > deadline:
                peer.process.kill()
            self.pump()
            if until(peer) or "disk space" in peer.last("activity", "text", ""):
                peer.process.terminate()
        while self.pump():
            pass
        self.peers.remove(peer)
        said = "".join(peer.stderr)
        assert peer.process.returncode in (0, 1) and "unexpected" not in said and "Traceback" not in said, (
            said,
            peer.newest.get("activity"),
        )
        assert not peer.process.returncode or FAILED in said, said
        return peer


def stored(home):
    """The run's folder and its verified progress, if there is a run."""
    for run in saved_runs(home):
        store = Home.open(home, exclusive=False).run_store(run.run_id)
        return store, stored_progress(store, run)
    return None, None


def try_each(writes, check_life):
    """`check_life(num_free)` returns its peer. All writes are tried, so that one run shows every failure."""
    failures = {}
    for num_free in writes:
        try:
            peer = check_life(num_free)
        except AssertionError as error:
            failures[num_free] = str(error)
            print(num_free, "FAILED", error, flush=True)
            continue
        failed = [line.strip() for line in peer.stderr if FAILED in line]
        print(num_free, "exit code", peer.process.returncode, *failed[:1], flush=True)
        if not failed:
            break
    assert not failures and num_free < MOST_WRITES - 1


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("writes", "num_failing"), EVERY_WRITE)
def test_new_run_is_complete_if_its_peer_says_so_and_otherwise_once_there_is_room(tmp_path, writes, num_failing):
    file = write_run(tmp_path, train={"total_tokens": TOTAL_TOKENS}, averaging=QUICK, access={"join": "invite"})
    command = "--new-swarm", "--run", str(file)

    def check_life(num_free):
        shutil.rmtree(tmp_path / "peer-0", ignore_errors=True)
        peer = swarm.live(*command, disk=(num_free, num_failing))
        if peer.process.returncode:
            assert swarm.live(*command).process.returncode == 0
        store, progress = stored(peer.home)
        assert progress.is_complete and store.result_signature(), (peer.stderr[:3], peer.warnings)
        return peer

    with Lives(tmp_path) as swarm:
        try_each(writes, check_life)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("writes", "num_failing"), [slow([20], math.inf), *EVERY_WRITE])
def test_owner_who_meets_a_friend_keeps_her_model_and_waits_for_him_afterwards(tmp_path, writes, num_failing):
    def check_life(num_free):
        shutil.rmtree(first.home)
        shutil.copytree(original, first.home)
        peer = swarm.live(disk=(num_free, num_failing), until=lambda peer: peer.tips)
        assert stored(peer.home)[1].tokens >= before.tokens, peer.stderr
        assert load_company(store).peers or "ready" not in peer.newest, peer.stderr
        assert bob.process.poll() is None
        return peer

    with Lives(tmp_path) as swarm:
        file = write_run(tmp_path, averaging=QUICK, access={"join": "open"})
        first = swarm.start_peer("--new-swarm", "--run", str(file), "--no-validation", number=0)
        swarm.wait_for(lambda: first.tips, timeout_s=60, what="a round")
        bob = swarm.start_peer("--initial-peers", *first.last("ready", "maddrs"), "--no-validation", number=1)
        swarm.wait_for(lambda: bob.tips, timeout_s=60, what="the friend's round")
        first.process.terminate()
        swarm.wait_for(lambda: first.process.poll() == 0, timeout_s=60, what="the owner to leave")
        store, before = stored(first.home)
        store.company.write('{"peers": {}}')  # as if he had come only after her next start
        original = shutil.copytree(first.home, tmp_path / "original")
        try_each(writes, check_life)
