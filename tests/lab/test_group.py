"""Friends behind routers are invited once, and take part in the owner's runs without touching anything."""

import functools
import json
import shutil
import subprocess
import sys
import time

import psutil
import pytest

from simulators.forked import Forked
from swarm.cli import invite
from swarm.cli import run as run_command
from swarm.host.own_process import environment
from tests.cheap_peers import cheap_peer
from tests.lab import lab_support
from tests.lab.homes import enter
from tests.lab.lab_support import Lab, parse
from tests.swarm.support import PatientSwarm, write_run

pytestmark = [*lab_support.needs_a_lab, pytest.mark.timeout(600)]
HOSTS = {"public": {}, "stranger": {}, "owner": {"nat": "cone"}, "ada": {"nat": "cone"}, "bo": {"nat": "symmetric"}}
TOPOLOGY = {"network": "192.52.193.0/24", "defaults": {"up": "20mbit", "latency": "20ms"}, "hosts": HOSTS}
WATCHED_S = 15.0


class Friends(PatientSwarm):
    """Each host has one home folder. Members are real commands; other peers are forked, which saves their imports."""

    def __init__(self, lab, folder):
        super().__init__(folder)
        self.lab = lab

    def start(self, host, *arguments):
        self._host = host
        return self.start_peer(*arguments, number=list(HOSTS).index(host))

    def _launch(self, arguments):
        at = arguments.index("--listen")
        common, own = arguments[:at] + arguments[at + 2 : at + 4], arguments[at + 4 :]
        if own[0].startswith("--"):
            return Forked(cheap_peer, common + own, enter=self.entering(self._host))
        return subprocess.Popen(
            self.command(self._host, *own, *common),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(),
        )

    def entering(self, host):
        return functools.partial(enter, f"{self.lab.name}.{host}")

    def command(self, host, *words):
        return self.lab.command(host, [sys.executable, "-m", "swarm", *words])

    def until(self, condition, what):
        self.wait_for(condition, timeout_s=120, what=what)

    def start_run(self, host, name, *options, **train):
        file = write_run(self.home, name=name, access={"join": "invite"}, share_text=True, train=train)
        started = self.start(host, "--new-swarm", "--run", str(file), *options)
        self.until(lambda: "ready" in started.newest, f"the run {name}")
        return started


def usage(processes):
    return sum(sum(one.cpu_times()[:2]) for one in processes), sum(one.memory_info().rss for one in processes)


@pytest.mark.nightly
def test_two_friends_follow_their_owner_from_run_to_run(folder, capsys):
    with Lab(lab_support.NAME, parse(TOPOLOGY)) as lab, Friends(lab, folder) as friends:

        def report(text):
            with capsys.disabled():
                print(text, flush=True)

        def group(*words):
            command = friends.command("owner", "group", *words, "--home", str(owner.home))
            return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment()).stdout

        def states():
            return {member["name"]: member["state"] for member in json.loads(group("--json"))["members"]}

        def contribute(*members):
            began, run_id = time.monotonic(), owner.last("ready", "run_id")
            friends.until(lambda: owner.last("round", "contributors") == 1 + len(members), f"a round in {run_id}")
            report(f"{run_id}: a round with {len(members)} members {time.monotonic() - began:.1f} s after its start")
            friends.until(lambda: all(one.last("ready", "run_id") == run_id for one in members), "the members' events")

        def end_run(*members):
            stop = Forked(run_command.main, ["stop", "--home", str(owner.home)], enter=friends.entering("owner"))
            assert stop.wait(120) == 0, stop.stderr.read()
            friends.until(lambda: owner.process.poll() == 0, "the end of the run")
            friends.until(lambda: all("next run" in one.last("activity", "text", "") for one in members), "waiting")

        rendezvous = friends.start("public", "--role", "rendezvous")
        friends.until(lambda: "ready" in rendezvous.newest, "the rendezvous peer")
        through = rendezvous.last("ready", "join").split()[4:]
        owner = friends.start_run("owner", "first", *through)
        for name in ("ada", "bo"):
            assert invite.main([name, "--group", "--home", str(owner.home)]) == 0
        lines = [line.split() for line in capsys.readouterr().out.splitlines()]
        report(f"invitations of {len(' '.join(lines[0]))} characters")
        ada, bo = (friends.start(name, *line[1:], "--follow") for name, line in zip(("ada", "bo"), lines, strict=True))
        contribute(ada, bo)
        end_run(ada, bo)

        # one member restarts, and a stranger who knows all members announces a run at the same rendezvous peer
        bo.process.terminate()
        assert bo.process.wait(60) == 0
        bo = friends.start("bo", "follow")
        shutil.copytree(owner.home / "group", folder / "peer-1" / "group")
        stranger = friends.start_run("stranger", "strange", "--stay", total_tokens=1000)
        waiting = [own := psutil.Process(ada.process.pid), *own.children(recursive=True)]
        began, (cpu_before_s, _) = time.monotonic(), usage(waiting)
        friends.until(lambda: time.monotonic() > began + WATCHED_S, "the measurement")
        friends.until(lambda: "next run" in bo.last("activity", "text", ""), "the restarted member")
        (cpu_s, rss), watched_s = usage(waiting), time.monotonic() - began
        report(f"waiting: {(cpu_s - cpu_before_s) / watched_s:.2%} of a core, {rss / 1e6:.0f} MB resident")
        assert rss < 300e6 and "p2pd" in [one.name() for one in waiting]
        assert states() == {"ada": "online", "bo": "online"}
        stranger.process.kill()

        owner = friends.start_run("owner", "second")
        contribute(ada, bo)
        owner.process.terminate()  # this run is abandoned, and the members continue it
        assert owner.process.wait(60) == 0
        owner = friends.start_run("owner", "third")
        contribute(ada, bo)

        friends.peers.remove(bo)  # it will end with an error
        group("remove", "bo")
        assert bo.process.wait(120) == 77
        friends.until(lambda: "removed you from the group" in "".join(bo.stderr), "the reason")
        end_run(ada)
        owner = friends.start_run("owner", "fourth")
        bo = friends.start("bo", "follow")
        friends.peers.remove(bo)
        contribute(ada)
        assert bo.process.wait(60) == 77 and states() == {"ada": "online", "bo": "removed"}
        runs = [sorted(path.name.partition("-")[0] for path in (one.home / "runs").iterdir()) for one in (ada, bo)]
        assert runs == [["first", "fourth", "second", "third"], ["first", "second", "third"]]
        subprocess.run(friends.command("ada", "stop", "--home", str(ada.home)), check=True, env=environment())
        assert ada.process.wait(60) == 0
