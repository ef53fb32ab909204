"""Events that a peer reports, as frozen dataclasses, and the bus that hands them to listeners.

Training and networking only emit events. `swarm.ui` turns them into lines, JSON and files.
Users' scripts read the JSON of `Ready`, `Progress`, `Round`, `Warning` and `Left`: fields may be added, never renamed
(`tests/unit/test_events.py`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from typing import Any, ClassVar


@dataclass(frozen=True)
class Event:
    kind: ClassVar[str] = "event"

    def as_json(self) -> dict[str, Any]:
        return {"event": self.kind, **asdict(self)}


@dataclass(frozen=True)
class Check(Event):
    """One line of the checklist of a peer's start and end. `name`: files, run file, page, device, memory, network,
    reachable, state, text, training, leaving."""

    kind: ClassVar[str] = "check"
    name: str
    text: str
    """what was chosen, and why"""
    seconds: float


@dataclass(frozen=True)
class Ready(Event):
    kind: ClassVar[str] = "ready"
    run_id: str
    peer_id: str
    maddrs: list[str]
    join: str
    """the whole command to send to a friend; in a run for invited people it needs a ticket, too"""
    invite: str = ""
    """in such a run: the command that makes an invitation"""
    to_add: str = ""
    """what a friend has to add to the join command"""
    install: str = ""
    """the join command for a friend who does not have the program yet"""
    note: str = ""
    """who cannot use these addresses, and what helps"""


@dataclass(frozen=True)
class NewAddress(Ready):
    """The line for friends has changed."""

    kind: ClassVar[str] = "address"


@dataclass(frozen=True)
class Activity(Event):
    """What the peer does from now on."""

    kind: ClassVar[str] = "activity"
    state: str
    """starting, training, waiting, paused, leaving or complete"""
    text: str = ""
    """why, and until when"""


@dataclass(frozen=True)
class Progress(Event):
    kind: ClassVar[str] = "progress"
    tokens: int
    """trained by this peer since it started"""
    swarm_tokens: int
    """trained by the whole swarm: tokens in committed rounds, of the fragment with the fewest"""
    loss: float
    """mean over the recent inner steps of this peer, in nats per token"""
    tokens_per_s: float
    peers: int
    versions: list[int] = field(default_factory=list)
    """version of each fragment that this peer holds"""
    bytes_sent: int = 0
    bytes_received: int = 0
    fragments: list[int] = field(default_factory=list)
    """numbers of the fragments that this peer holds"""
    data_parallel_bytes: int = 0
    """bytes that data parallelism would have sent for the same inner steps (bf16 gradients at every step); 0 for
    a peer that holds only a part of the model, where the comparison means nothing"""
    trained_tokens: int = 0
    """`swarm_tokens`, and those that wait for a round"""
    total_tokens: int = 0
    """at which the run is complete"""
    seconds_left: float | None = None
    """None while nothing trains"""
    memory_bytes: int = 0
    """main memory that this process takes"""
    download_bytes_sent: int = 0
    """the part of `bytes_sent` that others downloaded to join or catch up: weights, tokenizer and shared text"""
    reward: float | None = None
    """mean of this peer's recent samples. This and the next two are None in a run without rewards"""
    answer_tokens: float | None = None
    """their mean length"""
    no_signal: float | None = None
    """share of their groups whose rewards were all equal"""


@dataclass(frozen=True)
class Round(Event):
    """A committed round that this peer has applied."""

    kind: ClassVar[str] = "round"
    fragment: int
    version: int
    digest: str
    contributors: int
    tokens: int
    bytes_sent: int
    bytes_received: int
    seconds: float
    counted: float | None = None
    """share of this peer's contribution that went into the commit, from 0 to 1; None if it contributed nothing"""


@dataclass(frozen=True)
class Warning(Event):  # users' scripts know it by this name
    kind: ClassVar[str] = "warning"
    text: str
    topic: str = ""
    """of a warning that holds until the next one with the same topic"""
    is_over: bool = False
    """the topic needs no more attention"""


@dataclass(frozen=True)
class Contributors(Event):
    """Names of peers that train in this run, for the model card. Each name is reported once per start."""

    kind: ClassVar[str] = "contributors"
    names: list[str]


@dataclass(frozen=True)
class Validation(Event):
    """How the swarm's model does on this peer's held-out text."""

    kind: ClassVar[str] = "validation"
    swarm_tokens: int
    loss: float
    right: int = 0
    """answers of which the model gives every token"""
    questions: int = 0
    """0 for plain text"""
    samples: list[dict[str, str]] = field(default_factory=list)
    """`prompt` and `text`: what the model writes after the same prompts each time. Empty if there was no time"""
    targets: int = 0
    """tokens over which `loss` is the mean"""
    held_out: str = ""
    """digest of the text; only results with the same one can be compared"""
    weights_time: float = 0.0
    """seconds since 1970 at which these were the swarm's newest weights; 0 if that is not known"""
    ranks_pairs: bool = False
    """`questions` are preference pairs, `right` those that are ranked right, and `loss` is DPO's"""
    reward: float | None = None
    """mean of the greedy answers, in a run with rewards. `right` are then those with a reward of at least 1, `loss` is
    their cross-entropy, and each of the `samples` has its `reward`"""
    reward_error: float = 0.0
    """standard error of `reward`"""
    answer_tokens: float | None = None
    """mean length of those answers"""

    @property
    def score(self) -> tuple[str, float]:
        """Name and value of the figure by which the model is judged."""
        return ("loss", self.loss) if self.reward is None else ("reward", self.reward)


@dataclass(frozen=True)
class Complete(Event):
    """The run has trained all its tokens."""

    kind: ClassVar[str] = "complete"
    summary: list[str]
    next_steps: dict[str, str]
    """what one can do -> the command"""


@dataclass(frozen=True)
class Left(Event):
    kind: ClassVar[str] = "left"
    reason: str


@dataclass(frozen=True)
class Failed(Event):
    """The error with which the peer ends. Only `--ui json` prints it; stderr has the same as text."""

    kind: ClassVar[str] = "error"
    type: str
    """name of its class in `swarm.errors`"""
    what: str
    why: str = ""
    do: str = ""


Listener = Callable[[Event], None]


class Bus:
    """Hands each event to every listener, in the order of emission. Safe from any thread; listeners must not block."""

    def __init__(self) -> None:
        self._listeners: list[Listener] = []
        self._lock = threading.RLock()

    def listen(self, listener: Listener) -> None:
        with self._lock:
            self._listeners.append(listener)

    def emit(self, event: Event) -> None:
        with self._lock:
            for listener in self._listeners:
                listener(event)
