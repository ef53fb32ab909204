"""Two newcomers hear of each other from the same invitation, and dial within the time that a packet takes."""

import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.lab import lab_support as support

from benches.labpeer import popen  # isort: skip # on the path since lab_support

pytestmark = support.needs_a_lab
PROGRAM = [sys.executable, str(Path(__file__).with_name("crossing_peer.py"))]


@pytest.mark.nightly
@pytest.mark.parametrize("times", [1, 2])
def test_peers_that_dial_each_other_at_the_same_moment_meet(folder, times):
    with support.Lab(support.NAME, support.load("thin-10")) as lab:
        peers = []
        for host in lab.hosts[:2]:
            (folder / host).mkdir()
            argv = [*PROGRAM, str(folder / host), lab.ip(host), str(times)]
            peers.append(popen(lab, host, argv, stdin=PIPE, stdout=PIPE, text=True, bufsize=1))
        addresses = [peer.stdout.readline() for peer in peers]
        for peer, other in zip(peers, reversed(addresses), strict=True):
            peer.stdin.write(other)
        said = [peer.stdout.readline() for peer in peers]
        for peer in peers:
            peer.communicate()
    assert said == ["met\n", "met\n"]
