"""Three homes behind routers, and a rendezvous peer that was started before their run."""

import functools
import time

import pytest

from simulators.forked import Forked
from swarm.cli import run as run_command
from swarm.cli.support.local_swarm import ALL_FILES, agree
from tests.cheap_peers import cheap_peer
from tests.lab import lab_support as support
from tests.lab.homes import enter
from tests.lab.test_nat import established
from tests.swarm.support import PatientSwarm, write_run

pytestmark = [*support.needs_a_lab, pytest.mark.timeout(900)]
IN_ROUNDS_S = 60.0


class HomesWithRendezvous(PatientSwarm):
    """Peers get no flag for addresses. Each one runs on the next host."""

    def __init__(self, lab, folder):
        super().__init__(folder, on_event=self._note)
        self._lab, self.full_rounds = lab, set()

    def _note(self, one, event):
        if event["event"] == "round" and event["contributors"] == 3:
            self.full_rounds.add(one.number)

    def _launch(self, arguments):
        at, host = arguments.index("--listen"), self._lab.hosts[len(self.peers)]
        namespace = f"{self._lab.name}.{host}"
        return Forked(cheap_peer, arguments[:at] + arguments[at + 2 :], enter=functools.partial(enter, namespace))

    def line_of(self, one):
        """The options of the command that this peer prints for others."""
        self.wait_for(lambda: "ready" in one.newest, timeout_s=120, what="its line")
        assert not one.last("ready", "note"), "everybody can use it"
        return one.last("ready", "join").split()[3:]

    def start_run(self):
        """Starts the rendezvous peer, and a run with the line that it prints. Returns the starter."""
        public = self.start_peer("--role", "rendezvous")
        return self.start_peer(*self.line_of(public), "--run", str(write_run(self.home, format=None)))


def homes_behind(nat, *homes):
    return support.Lab(
        support.NAME,
        support.parse(
            {
                "network": "192.52.193.0/24",
                "defaults": {"up": "100mbit", "down": "100mbit", "latency": "20ms"},
                "hosts": {"public": None, **{name: {"nat": nat} for name in homes}},
            }
        ),
    )


@pytest.mark.nightly
def test_a_run_behind_routers_that_change_ports_completes(folder):
    with homes_behind("symmetric", "starter", "whole", "half") as lab, HomesWithRendezvous(lab, folder) as swarm:
        starter = swarm.start_run()
        line, began = swarm.line_of(starter), time.monotonic()
        whole, half = (
            swarm.start_peer(*line, *ALL_FILES, "--text-through-stages", "--fragments", part) for part in ("0:2", "0:1")
        )
        trainers = [starter, whole, half]
        swarm.wait_for(lambda: len(swarm.full_rounds) == 3, timeout_s=IN_ROUNDS_S, what="rounds of all three")
        print(f"in rounds after {time.monotonic() - began:.0f} s")
        swarm.wait_for(lambda: half.last("progress", "tokens") > 0, timeout_s=30, what="microbatches through stages")
        assert half.last("progress", "fragments") == [0]
        for host in lab.hosts[1:]:
            assert set(established(lab, host)) == {lab.ip("public")}
        total = starter.last("progress", "swarm_tokens") + 20_000  # so that it is short on a machine of any speed
        assert run_command.main(["set", "--total-tokens", str(total), "--home", str(starter.home)]) == 0
        swarm.wait_for(lambda: swarm.running() == swarm.peers[:1], timeout_s=120, what="the end of the run")
        print(f"complete after {time.monotonic() - began:.0f} s")
        swarm.finish()
        assert all("complete" in one.newest for one in trainers) and agree(trainers)
        assert [one.process.returncode for one in swarm.peers] == [0] * 4
        assert not (swarm.peers[0].home / "runs").exists()


@pytest.mark.nightly
def test_routers_that_keep_ports_get_a_direct_link(folder):
    with homes_behind("cone", "starter", "friend") as lab, HomesWithRendezvous(lab, folder) as swarm:
        swarm.start_peer(*swarm.line_of(swarm.start_run()), *ALL_FILES)
        swarm.wait_for(
            lambda: lab.public_ip("friend") in established(lab, "starter"), timeout_s=90, what="a hole in both routers"
        )
