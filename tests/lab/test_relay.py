"""Homes behind routers that change ports, which only an iroh relay connects. iroh never runs outside the lab."""

import json
import subprocess
import sys

import pytest
from benches.systems.relay_cost import homes, transfer
from wanlab.relay import running_relay

from simulators.forked import Forked
from swarm.cli import invite, join, monitor
from swarm.cli import run as run_command
from swarm.errors import NobodyAnswers, NotAdmitted
from swarm.home.address_key import without_key
from swarm.host.own_process import environment
from swarm.network.wire.relay_address import is_relayed, through_relay
from swarm.peer.options.verbs import line_arguments
from tests.lab import lab_support
from tests.lab.lab_support import Lab
from tests.lab.test_group import Friends
from tests.swarm.support import write_run
from tests.waiting import PATIENCE

pytestmark = [*lab_support.needs_a_lab, pytest.mark.timeout(900)]
SCRIPT = """
import json, select, sys, torch, swarm
model, options = torch.nn.Linear(4, 4), json.loads(sys.argv[1])
inner = torch.optim.SGD(model.parameters(), 0.01)
with swarm.Optimizer(model, inner, steps=10**6, steps_per_round=20, **options) as sgd:
    print("" if "join" in options else sgd.invite(), flush=True)
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        sgd.zero_grad()
        model(torch.randn(4)).square().sum().backward()
        sgd.step()
"""


class Households(Friends):
    def __init__(self, lab, folder, capsys):
        super().__init__(lab, folder)
        self._capsys = capsys

    def start(self, host, *arguments, person=None):
        self._host = host
        return self.start_peer(*arguments, number=self.lab.hosts.index(person or host))

    def invitation(self, owner, *options):
        assert invite.main(["--short", "--home", str(owner.home), *options]) == 0
        return self._capsys.readouterr().out.split()[2]

    def type(self, host, command, home, *words):
        """The exit code, output and errors of a command."""
        process = Forked(command.main, [*words, "--home", str(home)], enter=self.entering(host))
        return process.wait(PATIENCE * 120), process.stdout.read(), process.stderr.read()

    def together(self, *peers):
        for one in peers:
            seen = one.newest.get("round")
            self.until(
                lambda one=one, seen=seen: (
                    one.newest.get("round") != seen and one.last("round", "contributors") == len(peers)
                ),
                f"a new round of {len(peers)} peers",
            )


@pytest.fixture
def people(folder, capsys):
    topology = homes("owner", "ada", "bo", "elsewhere", up="20mbit", down="100mbit")
    with Lab(lab_support.NAME, topology) as lab, Households(lab, folder, capsys) as households:
        yield households


@pytest.mark.nightly
def test_a_run_outlasts_a_move_of_its_owner_and_a_restart_of_the_relay(people):
    with running_relay(people.lab, "relay") as url:
        owner = people.start_run("owner", "tiny", "--relay", url)
        ada = people.start("ada", *line_arguments(people.invitation(owner)))
        people.together(owner, ada)
        for_bo = people.invitation(owner)
        owner.process.terminate()
        assert owner.process.wait(PATIENCE * 60) == 0
        bo = people.start("bo", *line_arguments(for_bo))
        people.together(ada, bo)
    with running_relay(people.lab, "relay"):
        owner = people.start("elsewhere", "--name", "moved", person="owner")
        people.together(owner, ada, bo)
        code, output, errors = people.type("ada", monitor, ada.home, "--once", "--json", "--min-peers", "3")
        assert code == 0 and "moved" in [one["name"] for one in json.loads(output)["peer_list"]], errors
        assert people.type("elsewhere", run_command, owner.home, "stop")[0] == 0
        people.until(lambda: not people.running(), "the end of the run")
    results = {next(one.home.glob("runs/*/result.json")).read_text() for one in (owner, ada, bo)}
    assert len(results) == 1


def test_the_relay_needs_consent_and_admits_only_members(people, folder):
    def fails_to_join(*words):
        code, _, errors = people.type("bo", join, folder / "bo", *words, "--join-timeout-s", "1")
        assert code == NobodyAnswers.exit_code
        return " ".join(errors.split())

    with running_relay(people.lab, "relay") as url:
        owner = people.start_run("owner", "tiny")
        address, local = through_relay(owner.last("ready", "peer_id"), url), people.invitation(owner)
        assert "ask them for a new one from swarm invite --relay" in fails_to_join(local)
        assert f"add --relay {url}" in fails_to_join(address, "--relay", "off")
        assert people.lab.stats()["relay"]["down_pkts"] == 0

        ada = people.start("ada", "join", people.invitation(owner, "--group", "--relay", url), "--follow")
        people.together(owner, ada)
        assert f"the relay at {url}" in (ada.home / "peer.log").read_text()
        code, _, errors = people.type("elsewhere", join, folder / "stranger", address)
        assert code == NotAdmitted.exit_code and not list(folder.glob("stranger/runs/*/*")), errors
        ada.process.terminate()
        assert ada.process.wait(PATIENCE * 120) == 0

        people.together(owner, people.start("owner", *line_arguments(local), person="bo"))
    assert "this machine cannot reach the relay" in fails_to_join(address, "--relay", url)


@pytest.mark.nightly
def test_the_printed_line_of_an_open_run_admits_through_the_relay_only_with_its_key(people, folder):
    with running_relay(people.lab, "relay") as url:
        owner = people.start("owner", "--new-swarm", "--run", str(write_run(folder, share_text=True)), "--relay", url)
        people.until(lambda: "ready" in owner.newest, "the join command")
        [address] = filter(is_relayed, owner.last("ready", "join").split())
        people.together(owner, people.start("ada", "--initial-peers", address))
        count = ("--initial-peers", address, "--once", "--min-peers", "2")
        assert people.type("bo", monitor, folder / "bo", *count)[0] == 0
        code, _, errors = people.type("elsewhere", join, folder / "stranger", without_key(address))
        assert code == NotAdmitted.exit_code and not list(folder.glob("stranger/runs/*/*")), errors


@pytest.mark.nightly
def test_training_scripts_meet_through_the_relay(people, folder):
    def script(host, **options):
        options = json.dumps({"home": str(folder / host), **options})
        command = people.lab.command(host, [sys.executable, "-c", SCRIPT, options])
        return subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment(),
        )

    with running_relay(people.lab, "relay") as url:
        owner = script("owner", relay=url)
        ada = script("ada", join=next(line for line in owner.stdout if line.startswith("swarm join")))
        assert any("2 peers train together" in line for line in ada.stdout)
        assert "Traceback" not in ada.communicate(timeout=PATIENCE * 120)[0] and ada.returncode == 0
        owner.kill()
        owner.communicate()


@pytest.mark.nightly
def test_peers_at_different_relays_connect_and_then_leave_them_for_a_direct_path(folder):
    topology = homes("a", "b", "far", up="100mbit", down="100mbit", nat=None)
    with Lab(lab_support.NAME, topology) as lab, running_relay(lab, "relay") as near, running_relay(lab, "far") as far:
        transfer(lab, folder, 20, of_sender=far, of_receiver=f"{near},{far}")
        sent = {host: counters.get("up_bytes") for host, counters in lab.stats().items()}
    assert sent["far"] + sent["relay"] < sent["a"] / 2
