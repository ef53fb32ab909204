"""Events that a peer reports, as frozen dataclasses, and the bus that hands them to listeners.

Training and networking only emit events. `swarm.ui` turns them into lines, JSON and files.
Users' scripts read the JSON of `Ready`, `Progress`, `Round`, `Warning` and `Left`: fields may be added, never renamed
(`tests/unit/core/test_events.py`).
"""

import threading
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from typing import Any, ClassVar


@dataclass(frozen=True)
class Event:
    kind: ClassVar[str] = "event"

    def as_json(self) -> dict[str, Any]:
        return {"event": self.kind, **asdict(self)}


@dataclass(frozen=True)
class Check(Event):
    """One line of the checklist that a peer prints when it starts and ends. `name` is a short topic, such as files,
    device, memory, network, state or training."""

    kind: ClassVar[str] = "check"
    name: str
    """The topic of the step"""
    text: str
    """What was chosen, and why"""
    seconds: float
    """How long the step took"""


@dataclass(frozen=True)
class Ready(Event):
    """The peer has joined its run."""

    kind: ClassVar[str] = "ready"
    run_id: str
    """The run's name and the hash of its config"""
    peer_id: str
    """This peer's id"""
    maddrs: list[str]
    """This peer's addresses"""
    join: str
    """The complete join command. A private run also needs a ticket"""
    invite: str = ""
    """In a private run, the command that creates an invitation"""
    to_add: str = ""
    """What a friend must add to the join command"""
    install: str = ""
    """The join command for a friend who has not installed the program"""
    note: str = ""
    """Who cannot reach these addresses, and how to fix that"""
    model: str = ""
    """The hub id of the run's model, or the name of its folder"""
    can_invite: bool = True
    """False in a private run, unless this peer is its owner or a delegate"""


@dataclass(frozen=True)
class NewAddress(Ready):
    """The join command has changed."""

    kind: ClassVar[str] = "address"


@dataclass(frozen=True)
class Activity(Event):
    """The peer's state has changed."""

    kind: ClassVar[str] = "activity"
    state: str
    """starting, training, waiting, paused, leaving or complete; serving for a rendezvous peer without a run"""
    text: str = ""
    """The reason, and how long it will last"""


@dataclass(frozen=True)
class Operations(Event):
    """The progress of everything that has taken more than a few seconds so far, such as a step, a checkpoint or a
    transfer. It is repeated every two seconds, and once more when none is left."""

    kind: ClassVar[str] = "operations"
    running: list[dict[str, Any]]
    """Each has `what`, `done` and `total` in its `unit`, `seconds`, `seconds_left`, and all of that as `text`. A total
    of 0 and a time of null are unknown"""


@dataclass(frozen=True)
class Progress(Event):
    """The peer's current figures, once a second."""

    kind: ClassVar[str] = "progress"
    tokens: int
    """Tokens trained by this peer since it started"""
    swarm_tokens: int
    """Tokens of the whole swarm in committed rounds; the minimum over fragments"""
    loss: float
    """mean over the recent inner steps of this peer, in nats per token"""
    tokens_per_s: float
    """Training speed of the whole swarm"""
    peers: int
    """Live peers, including this one"""
    versions: list[int] = field(default_factory=list)
    """version of each fragment that this peer holds"""
    bytes_sent: int = 0
    """Bytes sent since this peer started"""
    bytes_received: int = 0
    """Bytes received since this peer started"""
    fragments: list[int] = field(default_factory=list)
    """numbers of the fragments that this peer holds"""
    data_parallel_bytes: int = 0
    """Bytes that data parallelism would have sent for the same inner steps (bf16 gradients at every step); 0 for a
    pipeline stage, for which the comparison does not apply"""
    trained_tokens: int = 0
    """`swarm_tokens` plus the tokens that await a round"""
    total_tokens: int = 0
    """Tokens at which the run is complete"""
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
    names: list[str] = field(default_factory=list)
    """Names of up to eight of the other live peers"""
    stages: list[str] = field(default_factory=list)
    """Who holds what, with one text for each stage, such as `layers 1-2: you, ada`"""
    learning_rate: float | None = None
    """Of this peer's next step. None if it does not train, or if a training script sets the rate"""
    daily_bytes: int = 0
    """Bytes sent per day, as measured after 30 minutes with other peers. Until then, a forecast for the rounds of four
    peers like this one"""
    phase: str = ""
    """Such as `phase 1 of 2: ul2r`; empty in a run with one phase"""


@dataclass(frozen=True)
class Round(Event):
    """A committed round that this peer has applied."""

    kind: ClassVar[str] = "round"
    fragment: int
    """Index of the fragment that was averaged"""
    version: int
    """Its new version"""
    digest: str
    """SHA-256 of its new state, which is the same at all peers"""
    contributors: int
    """Peers whose work is in the commit"""
    tokens: int
    """Tokens of all contributions in the commit"""
    bytes_sent: int
    """Bytes that this peer has sent since its previous `round` event, for any purpose except the DHT"""
    bytes_received: int
    """Bytes that it has received, counted in the same way"""
    seconds: float
    """Duration of the round"""
    counted: float | None = None
    """share of this peer's contribution that went into the commit, from 0 to 1; None if it contributed nothing"""


@dataclass(frozen=True)
class Warning(Event):  # users' scripts know it by this name
    """Something needs attention, but the peer continues."""

    kind: ClassVar[str] = "warning"
    text: str
    """The message for the user"""
    topic: str = ""
    """If set, the warning stays active until the next one with the same topic"""
    is_over: bool = False
    """Whether the problem of this topic is resolved"""


@dataclass(frozen=True)
class Contributors(Event):
    """Names of peers that train in this run, for the model card. Each name is reported once per start."""

    kind: ClassVar[str] = "contributors"
    names: list[str]
    """The names that have not been reported yet"""


@dataclass(frozen=True)
class Validation(Event):
    """A measurement of the swarm's model on this peer's validation set."""

    kind: ClassVar[str] = "validation"
    swarm_tokens: int
    """Tokens that the measured weights were trained on"""
    loss: float
    """Mean loss on the validation set"""
    right: int = 0
    """Generated answers that match those of the rows"""
    questions: int = 0
    """0 for plain text, for long answers, in a run in stages, and if the answers were skipped to save time"""
    samples: list[dict[str, str]] = field(default_factory=list)
    """`prompt` and `text` of generations from fixed prompts. Empty if there was no time for them"""
    targets: int = 0
    """tokens over which `loss` is the mean"""
    held_out: str = ""
    """Digest of the validation set. Only results with the same digest are comparable"""
    weights_time: float = 0.0
    """Unix time at which these were the swarm's newest weights; 0 if unknown"""
    ranks_pairs: bool = False
    """`questions` are preference pairs, `right` those with a positive margin, and `loss` is the run's own"""
    reward: float | None = None
    """mean of the greedy answers, in a run with rewards. `right` are then those with a reward of at least 1, `loss` is
    their cross-entropy, and each of the `samples` has its `reward`"""
    reward_error: float = 0.0
    """standard error of `reward`"""
    answer_tokens: float | None = None
    """mean length of those answers"""
    verdict: str = ""
    """Against the original model: better, worse, no clear change, or too few rows to tell. Empty without its scores"""
    left_out: int = 0
    """Held-out rows that were read but not measured, for lack of time or because they are too long"""
    rows: dict[str, list[float | None]] = field(default_factory=dict, compare=False)
    """The `reward`, `ranking` and summed `loss` of each row, from which verdicts are computed. May be empty"""
    bits_per_byte: float | None = None
    """The loss per byte of UTF-8, which is comparable between tokenizers. None unless all rows are plain text"""
    source_losses: dict[str, float] = field(default_factory=dict)
    """The loss on each source, if there are several"""
    general_loss: float | None = None
    """The loss on a fixed passage of English, which rises if the model forgets. None for a new model"""
    answers: int = 0
    """Generated answers, including those that cannot be right or wrong"""
    defects: dict[str, int] = field(default_factory=dict)
    """How many of the `answers` repeat themselves, do not end, or are empty"""

    @property
    def score(self) -> tuple[str, float]:
        """Name and value of the figure by which the model is judged."""
        return ("loss", self.loss) if self.reward is None else ("reward", self.reward)

    def totals(self) -> Validation:
        """A copy that tells nothing about single rows."""
        return replace(self, samples=[], rows={})


@dataclass(frozen=True)
class MemberScore(Event):
    """A member's newest validation on that member's own text. Only the owner of a private run gets it."""

    kind: ClassVar[str] = "member_score"
    peer_id: str
    """The member's id"""
    name: str
    """The member's name"""
    totals: dict[str, Any]
    """The figures of the member's `validation` event, such as `swarm_tokens`, `loss`, `right` and `questions`"""
    text: str
    """The same for the user"""


@dataclass(frozen=True)
class Complete(Event):
    """The run has trained all its tokens."""

    kind: ClassVar[str] = "complete"
    summary: list[str]
    """Lines that describe the result to the user"""
    next_steps: dict[str, str]
    """Maps each suggested next step to its command"""
    result: dict[str, Any] | None = None
    """The scorecard: original against trained, sample answers and contributors"""


@dataclass(frozen=True)
class Left(Event):
    """The last event before the peer ends or pauses."""

    kind: ClassVar[str] = "left"
    reason: str
    """Why the peer leaves, such as `told to stop`"""


@dataclass(frozen=True)
class Failed(Event):
    """The error with which the peer ends. Only `--ui json` prints it; stderr has the same as text."""

    kind: ClassVar[str] = "error"
    type: str
    """name of its class in `swarm.errors`"""
    what: str
    """What happened"""
    why: str = ""
    """Its cause"""
    do: str = ""
    """What the user can do"""


FORGETTING_TOPIC = "forgetting"
HANDOVER = "handover"
"""The name of the `Check` that says who has the newest model, and who trains next"""
TOLD_TO_STOP = "told to stop"
"""`Left.reason` after Ctrl+C or `swarm stop`"""
Listener = Callable[[Event], None]


class Bus:
    """Delivers each event to every listener, in order. Thread-safe; listeners must not block."""

    def __init__(self, *listeners: Listener) -> None:
        self._listeners = list(listeners)
        self._lock = threading.RLock()

    def listen(self, listener: Listener) -> None:
        with self._lock:
            self._listeners.append(listener)

    def emit(self, event: Event) -> None:
        with self._lock:
            for listener in self._listeners:
                listener(event)

    def warn(self, text: str) -> None:
        """Emit a warning that has no topic, and is never withdrawn."""
        self.emit(Warning(text))


UNHEARD = Bus()
"""The default for parts whose events nobody needs. Never listen to it."""
