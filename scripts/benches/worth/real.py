"""One `swarm start` on a data set of a mock hub, and peers that join it, each behind its own line in the lab."""

import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM
from wanlab.lab import Lab
from wanlab.topology import parse

from benches import options as common
from benches.labpeer import DidNotFinish, Peer, popen
from benches.worth.corpus import DATASET, Corpus
from benches.worth.loop_clock import LoopClock
from swarm.home.saved_run import saved_runs
from swarm.plan.topology import parse_line

HOME_LINE = "20/100/80ms"
HUB_PORT = 8080
STALL_S = 400.0
BUSY_AT = 0.3
BUSY_S = 60
BUSY_QUEUE_S = 2.5
KILL_AT = 0.7


class Homes:
    def __init__(self, lab: Lab, folder: Path, step_s: float) -> None:
        self._lab = lab
        self._step_s = step_s
        self._folder = folder
        self.peers: list[Peer] = []

    def start(self, module: str, *words: str) -> Peer:
        number = len(self.peers)
        gated = ["benches.worth.gated_peer", str(self._folder / "go"), str(self._step_s), module]
        argv = self._command(number, *gated, *words, "--ui", "json", "--threads", "1")
        self.peers.append(Peer.start(self._lab, number, f"p{number}", argv, errors=self._folder / f"{number}.err"))
        return self.peers[-1]

    def ask(self, *words: str) -> dict[str, Any]:
        """Run a command of the owner with --json."""
        process = popen(self._lab, "p0", self._command(0, "swarm", *words, "--json"), stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=STALL_S)
        if process.returncode:
            raise DidNotFinish(f"swarm {words[0]} failed")
        return dict(json.loads(output))

    def wait(self, condition: Callable[[], bool]) -> None:
        while not condition():
            time.sleep(1.0)
            for peer in self.peers:
                if peer.process.poll() and not peer.may_end:
                    raise DidNotFinish(f"peer {peer.number} failed", why=peer.how_it_ended())
            owner = self.peers[0]
            if time.monotonic() - max((at for at, _ in owner.of("round")), default=owner.began) > STALL_S:
                raise DidNotFinish(f"no round for {STALL_S:.0f} s", why=owner.where())

    def disturb(self, tokens: int) -> list[int]:
        """Saturate one uplink, and later kill another peer. Returns the monitor's counts before and after."""
        owner, busy, *_, killed = self.peers
        counts = [self.ask("monitor", "--once")["peers"]]
        self.wait(lambda: owner.last("progress", "swarm_tokens") >= BUSY_AT * tokens)
        self._lab.set_link(busy.host, queue_s=BUSY_QUEUE_S)
        upload = ["iperf3", "--client", self._lab.ip("hub"), "--parallel", "4", "--time", str(BUSY_S)]
        if popen(self._lab, busy.host, upload, stdout=subprocess.DEVNULL).wait(STALL_S):
            raise DidNotFinish("iperf3 could not saturate the uplink")
        self.wait(lambda: owner.last("progress", "swarm_tokens") >= KILL_AT * tokens)
        killed.may_end = True
        self._lab.kill(killed.host)
        self.wait(lambda: owner.last("progress", "swarm_tokens") >= (1 + KILL_AT) / 2 * tokens)
        return [*counts, self.ask("monitor", "--once")["peers"]]

    def _command(self, number: int, *words: str) -> list[str]:
        hub = self._lab.ip("hub")
        variables = [f"HF_ENDPOINT=http://{hub}:{HUB_PORT}", f"NO_PROXY={hub}", f"HF_HOME={self._folder}/hf{number}"]
        variables += ["HF_UPDATE_DOWNLOAD_COUNTS=0", "HF_HUB_DISABLE_TELEMETRY=1"]
        return ["env", *variables, sys.executable, "-m", *words, "--home", str(self._folder / str(number))]


def start_options(corpus: Corpus, settings: list[str]) -> list[str]:
    return ["--full" if corpus.is_pretrained else "--from-scratch", *(f"--set={one}" for one in settings)]


def train(
    corpus: Corpus,
    *,
    peers: int,
    tokens: int,
    settings: list[str],
    line: str | None,
    step_s: float,
    faults: bool,
    loop_steps: Collection[int],
    out: Path,
) -> dict[str, Any]:
    """The plain loop is timed meanwhile, with steps of each size in `loop_steps`. `out` receives the owner's export,
    and the events and the log of each peer. Raises DidNotFinish."""
    loop_clock = LoopClock(corpus, loop_steps)
    home = parse_line(line or HOME_LINE)
    rates = {"up": f"{home.up_bits_per_s / 1e3:.0f}kbit", "down": f"{home.down_bits_per_s / 1e3:.0f}kbit"}
    link = rates | {"latency": f"{home.latency_s * 1e3:g}ms"}
    hosts = {f"p{number}": link for number in range(peers)} | {"hub": {"up": "1gbit", "down": "1gbit"}}
    out.mkdir(parents=True, exist_ok=True)
    with common.workspace() as folder, common.lab(parse({"hosts": hosts}), name=f"worth{os.getpid()}") as lab:
        corpus.write_dataset(folder / "hub")
        address = ["--host", lab.ip("hub"), "--port", str(HUB_PORT)]
        popen(lab, "hub", [sys.executable, "-m", "simulators.hub", str(folder / "hub"), *address])
        if faults:
            popen(lab, "hub", ["iperf3", "--server", "--one-off"], stdout=subprocess.DEVNULL)
        homes = Homes(lab, folder, step_s)
        try:
            owner = homes.start(
                "swarm", "start", str(corpus.model), DATASET, "--open", *start_options(corpus, settings)
            )
            homes.wait(owner.is_ready)
            for _ in range(peers - 1):
                homes.start("swarm.peer", "--initial-peers", *owner.last("ready", "maddrs"))
            homes.wait(lambda: all(peer.is_ready() for peer in homes.peers))
            (folder / "go").touch()
            with loop_clock.running():
                counts = homes.disturb(tokens) if faults else []
                homes.wait(lambda: not owner.is_running())
            if not homes.ask("export", str(out / "export"))["is_complete"]:
                raise DidNotFinish("the export is incomplete", why=owner.how_it_ended())
        finally:
            _keep_logs(homes.peers, folder, out)
        (run,) = saved_runs(folder / "0")
        wire_bytes = lab.stats()["p0"]["up_bytes"]
    model = AutoModelForCausalLM.from_pretrained(out / "export").float()
    return {
        "loss": corpus.loss_of(model),
        "tokens": [peer.last("progress", "tokens") for peer in homes.peers],
        "bytes_sent": max(peer.last("progress", "bytes_sent") for peer in homes.peers),
        "own_s": [peer.last("own_time", "seconds", {}) for peer in homes.peers],
        "loop_token_s": loop_clock.token_seconds(),
        "owner_wire_bytes": wire_bytes,
        "step_tokens": run.train.batch_sequences * run.train.sequence_length,
        "parameters": model.num_parameters(),
        "rounds": owner.last("round", "version"),
        "delay_s": round(statistics.mean(event["seconds"] for _, event in owner.of("round")), 2),
        "counted_peers": counts,
    }


def _keep_logs(peers: list[Peer], folder: Path, out: Path) -> None:
    for peer in peers:
        lines = (f"{at - peers[0].began:.1f} {json.dumps(event)}\n" for at, event in list(peer.lines))
        (out / f"{peer.number}.events").write_text("".join(lines))
    for log in folder.glob("*/peer.log"):
        shutil.copy(log, out / f"{log.parent.name}.log")
