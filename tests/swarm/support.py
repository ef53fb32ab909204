"""Small runs and real peers for the tests in this folder."""

import contextlib
import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import yaml

from simulators.forked import Forked
from swarm.cli.support.local_swarm import ALL_FILES, LocalPeer, LocalSwarm
from swarm.config import PeerConfig
from swarm.events import Bus, Event
from swarm.features import run_callbacks
from swarm.home.address_key import with_key
from swarm.home.home import Home
from swarm.home.saved_run import share_local_paths
from swarm.peer.model_participant import Participant
from tests.cheap_peers import cheap_peer, cheap_peers
from tests.features import OnStep
from tests.waiting import PATIENCE
from tests.waiting import wait_until as wait_until

TEXT = "The quick brown fox jumps over the lazy dog, and the dog does not mind at all. "

GPTJ: dict[str, object] = {
    "model_type": "gptj",
    "n_layer": 2,
    "n_embd": 48,
    "n_head": 2,
    "rotary_dim": 8,
    "n_positions": 64,
    "vocab_size": 257,
    "resid_pdrop": 0.0,
    "embd_pdrop": 0.0,
    "attn_pdrop": 0.0,
    "bos_token_id": 256,
    "eos_token_id": 256,
}

QUICK = {"tokens_per_round": 1_000}
"""rounds several times a second, for tests that wait for some"""

RunPeer = Callable[..., tuple[int, str]]
"""the fixture `run_peer`: arguments of `python -m swarm.peer` -> its exit code and what it wrote to stderr"""


def write_run(folder: Path, **changes: object) -> Path:
    """A run of about 60,000 parameters on a small text; `changes` are top-level keys, merged one level deep.
    None leaves a key out."""
    text = folder / "text.txt"
    if not text.exists():
        text.write_text("".join(f"{number}. {TEXT}\n" for number in range(3000)))
    document: dict[str, object] = {
        "name": "tiny",
        "format": 10,
        "model": {"config": GPTJ},
        "fragments": 2,
        "data": {"files": [str(text)]},
        "train": {"sequence_length": 32, "batch_sequences": 4, "total_tokens": 100_000_000, "learning_rate": 0.002},
        "averaging": {"tokens_per_round": 2_000, "max_round_s": 20.0},
    }
    for key, value in changes.items():
        old = document.get(key)
        document[key] = {**old, **value} if isinstance(old, dict) and isinstance(value, dict) else value
    file = folder / "run.yaml"
    file.write_text(yaml.safe_dump({key: value for key, value in document.items() if value is not None}))
    return file


def own_ports() -> int:
    """The first of ten ports that no other worker of the tests has: peers of the lab listen on fixed ones, each on a
    machine of its own, and here two of these swarms may be on one machine at the same time."""
    return 20_000 + os.getpid() % 1_000 * 10


class PatientSwarm(LocalSwarm):
    def wait_for(self, condition: Callable[[], bool], *, timeout_s: float, what: str) -> None:
        super().wait_for(condition, timeout_s=PATIENCE * timeout_s, what=what)


class Swarm(PatientSwarm):
    """Peers that are ready give way to those that start, which took several times as long while the others trained as
    fast as they can. `autogroup`: Linux shares the processor between sessions first, and each peer is one, so
    priorities of its threads mean nothing to other peers."""

    NICENESS = 5

    def __init__(
        self,
        home: Path,
        *,
        on_event: Callable[[LocalPeer, dict[str, Any]], None] = lambda *_: None,
        forked: bool = True,
    ) -> None:
        """`forked`: peers need not import anything; else they are started as people start them."""

        def hear(peer: LocalPeer, event: dict[str, Any]) -> None:
            if event["event"] == "ready":
                self._give_way(peer)
                _HOMES[event["peer_id"]] = peer.home
            heard(peer, event)

        heard, self._forked = on_event, forked
        super().__init__(home, on_event=hear)

    def start_peer(self, *arguments: str, number: int | None = None) -> LocalPeer:
        """Who joins may read the run's text, unless the test says otherwise, and a stage may send it on."""
        may_read = ALL_FILES if "--initial-peers" in arguments and "--data" not in arguments else ()
        is_stage = any(word.startswith(("--fragments", "--max-fragments", "--max-memory")) for word in arguments)
        if may_read:
            _share_paths(arguments, self.home / f"peer-{len(self.peers) if number is None else number}")
        arguments = tuple(word.replace("/ip4/0.0.0.0/", "/ip4/127.0.0.1/") for word in arguments)  # as the demo asks
        return super().start_peer(*arguments, *may_read, *["--text-through-stages"] * is_stage, number=number)

    def _launch(self, arguments: list[str]) -> subprocess.Popen[str]:
        if not self._forked:
            return super()._launch(arguments)
        forked: Any = Forked(cheap_peer, arguments)
        return forked

    def _give_way(self, peer: LocalPeer) -> None:
        with contextlib.suppress(OSError):  # it has ended, or this is no Linux, or one without this
            Path(f"/proc/{peer.process.pid}/autogroup").write_text(str(self.NICENESS))


_HOMES: dict[str, Path] = {}
"""peer id -> home folder of each peer that has joined a run"""


def _share_paths(words: Sequence[str], home: Path) -> None:
    """A published config names no folders, so a peer gets them from those whose addresses are among `words`."""
    for peer_id, other in list(_HOMES.items()):
        if other != home and any(word.endswith(peer_id) for word in words):
            share_local_paths(other, home)


class InProcessPeer:
    """A whole peer (real p2pd, real sockets, real training) inside the test's process."""

    def __init__(
        self, home: Path, *, on_step: Callable[[float, int], None] = lambda loss, tokens: None, **config: object
    ) -> None:
        self.events: list[Event] = []
        self.bus, self._on_step = Bus(), on_step
        self.bus.listen(self.events.append)
        mine = {"home": str(home), "listen": ["/ip4/127.0.0.1/tcp/0"], "device": "cpu", "threads": 1}
        if config.get("initial_peers"):  # it may read the run's text, unless the test says otherwise
            mine["data"] = "/"
        if config.keys() & {"fragments", "max_fragments", "max_memory"}:
            mine["text_through_stages"] = True
        self.config = PeerConfig(**{**mine, **config})  # type: ignore[arg-type]
        if self.config.data == "/":
            _share_paths(self.config.initial_peers, home)
        self.home = Home.open(home)
        self._closing = contextlib.ExitStack()

    def join(self) -> None:
        participant = Participant(self.config, self.home, self.bus, [*run_callbacks(), OnStep(self._on_step)])
        participant.join()
        self.participant = participant
        _HOMES[participant.network.peer_id] = self.home.path
        self._closing.callback(self.participant.close)

    @property
    def maddrs(self) -> list[str]:
        network = self.participant.network
        return [with_key(maddr, network.membership.keys.printed) for maddr in network.maddrs]

    def tips(self) -> list[tuple[int, str]]:
        assert self.participant.run_view is not None
        return [(state.version, state.digest) for state in self.participant.run_view.states()]

    def close(self) -> None:
        self._closing.close()
        self.home.close()


@contextlib.contextmanager
def peers_in_process() -> Iterator[Callable[..., InProcessPeer]]:
    """Makes peers and closes them all at the end."""
    made: list[InProcessPeer] = []

    def make(home: Path, **config: Any) -> InProcessPeer:
        made.append(InProcessPeer(home, **config))
        return made[-1]

    try:
        with cheap_peers():
            yield make
    finally:
        for one in made:
            one.close()
