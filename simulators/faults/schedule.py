"""What happens to a simulated swarm, and when: plain data that is drawn from a seed, and can be printed."""

import random
from dataclasses import dataclass, replace

from swarm.averaging.commits.history import KEPT_COMMITS
from swarm.averaging.state.contributor_history import MAX_ENTRIES
from swarm.averaging.state.policy import FEW_REDUCERS, MAX_MEMBERS

QUIET_S = 2.0
"""after the last fault has been drawn"""
WRONG_RESULTS, ZEROS, CRUMBS = LIES = "wrong results", "zeros", "crumbs"
"""see insiders.py"""


@dataclass(frozen=True)
class Crash:
    """A peer's process ends `steps` of its own steps after a moment; a new one begins from its disk, or never."""

    at_s: float
    peer: int
    steps: int
    back_s: float | None
    is_clean: bool = False
    """it is a pause: the process saves its checkpoint and its drift, and the next one continues with them"""


@dataclass(frozen=True)
class Freeze:
    """A peer's process stops at one of its steps, as with SIGSTOP."""

    at_s: float
    peer: int
    steps: int
    for_s: float


@dataclass(frozen=True)
class Cut:
    """A partition between some peers and all others. It is permanent if `for_s` is None."""

    at_s: float
    side: tuple[int, ...]
    for_s: float | None
    with_insiders: bool = False
    """all insiders are on this side; otherwise they are with the others"""
    at_commit: bool = False
    """it begins while the next commit is on its way, so that one side has contributed to it and does not hear of it.
    A side of one peer is replaced by a contributor of which that commit has used only a part, if there is one"""


@dataclass(frozen=True)
class Storm:
    """A share of all messages is lost for some time."""

    at_s: float
    loss: float
    for_s: float


@dataclass(frozen=True)
class BusyLine:
    """Everything that a peer sends waits in a queue, as during a backup. Nothing is lost, and rounds must go on."""

    at_s: float
    peer: int
    queue_s: float
    for_s: float


@dataclass(frozen=True)
class Join:
    """Another peer joins, with an empty disk."""

    at_s: float
    peer: int


@dataclass(frozen=True)
class Infiltrate:
    """A peer that lies joins like any other."""

    at_s: float
    lie: str
    honest_s: float = 0.0
    """until its results become wrong"""


@dataclass(frozen=True)
class Amend:
    """The owner, the first peer, changes the run, whether its peer is running or not."""

    at_s: float
    kind: str
    """set (which also continues a stopped run), rollback or stop"""


@dataclass(frozen=True)
class Stop:
    """A peer's user presses Ctrl+C. This and the next two are played by returns.py."""

    at_s: float
    peer: int


@dataclass(frozen=True)
class Resume:
    """A peer's user repeats the command, unless the peer is running."""

    at_s: float
    peer: int
    alone: bool = False


@dataclass(frozen=True)
class Hang:
    """A peer's next pass takes this much longer, while its network goes on. If `for_s` is None, it never ends."""

    at_s: float
    peer: int
    for_s: float | None


Fault = Crash | Freeze | Cut | Storm | BusyLine | Join | Infiltrate | Amend | Stop | Resume | Hang


@dataclass(frozen=True)
class Schedule:
    seed: int
    holds: tuple[tuple[int, ...], ...]
    """fragments of each peer, those that join later included"""
    little: tuple[bool, ...]
    """which peers keep as little of the past as they can"""
    every_s: tuple[float, ...]
    """how often each peer takes an inner step"""
    bits: int
    loss: float
    twice: float
    delay_s: float
    faults: tuple[Fault, ...]
    places: int = MAX_MEMBERS
    """in a round"""
    reducers: int = FEW_REDUCERS
    """the most that a round has"""
    large: bool = False
    """peers have room for the results of a single round, as where the model is large"""
    liar: bool = False
    """there is a stranger who lies (liar.py)"""
    kept_commits: int = KEPT_COMMITS
    """commits, and contributions of its own, that a peer keeps"""
    kept_contributors: int = MAX_ENTRIES
    """in a state's list of recent contributors"""
    rows: tuple[int, ...] = (24, 16)
    """of the matrix of each fragment, which has 40 columns"""
    round_s: float = 3.5
    """the swarm trains the tokens of a round in about this time"""
    step_tokens: int = 100
    adaptive: bool = False
    long_run: bool = False
    upload_s: tuple[float, ...] = ()
    """the time in which each peer's uplink sends one contribution; empty if bytes take no time"""
    steady_versions: int = 0
    """of each fragment, that must follow after the recovery, once all peers vote again"""
    has_owner: bool = False
    ends_with_stop: bool = False
    """the owner stops the run once it has recovered from all faults"""
    is_private: bool = False
    """the owner has invited all peers"""
    run_s: float | None = None
    """the whole swarm would train all tokens of the run in this time; None: it never does"""
    in_files: bool = False
    """Whether two of three peers keep their states in files"""
    has_spares: bool = False
    homes: bool = False
    """Whether the rules for large fragments apply, and the seed draws the size of each disk and downlink"""

    @property
    def is_exact(self) -> bool:
        """Results are plain averages of unquantized values, so the checker can say to the bit what they must be."""
        return self.bits == 32 and not self.adaptive and not any(isinstance(one, Infiltrate) for one in self.faults)

    @property
    def late(self) -> set[int]:
        return {fault.peer for fault in self.faults if isinstance(fault, Join)}

    @property
    def until_s(self) -> float:
        """The time at which all faults have ended."""
        ends = [fault.at_s + _lasts_s(fault) for fault in self.faults]
        return max(ends, default=0.0) + QUIET_S

    def text(self) -> str:
        """A readable description."""
        what = [
            f"seed {self.seed}: {self.bits} bits; {100 * self.loss:.0f} % of messages lost, "
            f"{100 * self.twice:.0f} % twice, on their way about {self.delay_s} s"
        ]
        for number, (holds, little, every_s) in enumerate(zip(self.holds, self.little, self.every_s, strict=True)):
            fragments = " and ".join(map(str, holds))
            keeps = ", keeps little of the past" if little else ""
            what.append(f"  p{number} holds fragment {fragments}, takes a step every {every_s} s{keeps}")
        if self.places < len(self.holds):
            what.append(f"  rounds have {self.places} places")
        if self.reducers < len(self.holds):
            what.append(f"  rounds have at most {self.reducers} reducers")
        if self.large:
            what.append("  all have room for the results of one round")
        if self.kept_commits < KEPT_COMMITS:
            what.append(f"  peers keep {self.kept_commits} commits")
        if self.adaptive:
            what.append("  the run is adaptive")
        if self.long_run:
            what.append("  it is a long run")
        if self.upload_s:
            what.append(f"  the uplinks need {', '.join(map(str, self.upload_s))} s for a contribution")
        if self.is_private:
            what.append("  all peers are invited")
        if self.run_s is not None:
            what.append(f"  the run has the tokens of {self.run_s:.0f} s")
        if self.ends_with_stop:
            what.append("  in the end the owner stops the run")
        if self.liar:
            what.append("  there is a liar")
        return "\n".join([*what, *(f"  {fault}" for fault in self.faults)])

    def sides(self) -> list[set[int]]:
        """Peers that can talk to each other at the end."""
        groups = [set(range(len(self.holds)))]
        for fault in self.faults:
            if isinstance(fault, Cut) and fault.for_s is None:
                groups = [part for group in groups for part in (group & set(fault.side), group - set(fault.side))]
        return [group for group in groups if group]


def _lasts_s(fault: Fault) -> float:
    if isinstance(fault, Crash):
        return fault.back_s or 0.0
    return 0.0 if isinstance(fault, (Join, Infiltrate, Amend, Stop, Resume)) else fault.for_s or 0.0


def _touches(fault: Fault, peer: int) -> bool:
    return isinstance(fault, Cut) or (isinstance(fault, (Crash, Freeze)) and fault.peer == peer)


def draw(seed: int, *, places: int = MAX_MEMBERS, liar: bool = False) -> Schedule:
    """The same seed gives the same schedule, on every machine."""
    rng = random.Random(f"schedule {seed}")
    count = rng.choices((1, 2, 3, 4, 5), (1, 8, 8, 2, 1))[0]
    late = rng.random() < 0.25
    holds: list[tuple[int, ...]] = [(0,)] * (count + late)
    if rng.random() < 0.15:
        holds = [(0, 1), *(rng.choice(((0, 1), (0,), (1,))) for _ in holds[1:])]
    start_s = rng.uniform(1.0, 4.0)
    span_s = rng.uniform(3.0, 8.0)
    faults: list[Fault] = [Join(rng.uniform(2.0, start_s + span_s), count)] if late else []
    for _ in range(rng.choices((0, 1, 2, 3, 4), (1, 5, 5, 3, 1))[0]):
        at_s = start_s + span_s * rng.random()
        peer, steps = rng.randrange(count), rng.choice((rng.randrange(8), rng.randrange(80)))
        kind = rng.random()
        if kind < 0.4:
            faults.append(Crash(at_s, peer, steps, rng.uniform(0.3, 12.0) if rng.random() < 0.6 else None))
        elif kind < 0.6:
            faults.append(Freeze(at_s, peer, steps, rng.choice((rng.uniform(0.5, 5.0), rng.uniform(5.0, 18.0)))))
        elif kind < 0.85 and count > 1:
            side = tuple(sorted(rng.sample(range(count), rng.randint(1, count - 1))))
            for_s = rng.choice((rng.uniform(1.0, 8.0), rng.uniform(8.0, 35.0)))
            faults.append(Cut(at_s, side, for_s if rng.random() < 0.85 else None))
        else:
            faults.append(Storm(at_s, rng.uniform(0.1, 0.5), rng.uniform(2.0, 8.0)))
    if liar and holds[0] == (0, 1):  # where the liar alone claims a fragment, a newcomer has to believe it
        faults = [fault for fault in faults if not _touches(fault, 0)]
    # one peer must survive, so the last one does not crash permanently
    ends = [fault for fault in faults if isinstance(fault, Crash) and fault.back_s is None]
    if len({fault.peer for fault in ends}) >= count:
        faults.remove(ends[0])
        faults = [f for f in faults if not (isinstance(f, Crash) and f.peer == ends[0].peer and f.back_s is None)]
    return Schedule(
        seed=seed,
        holds=tuple(holds),
        little=tuple(rng.random() < 0.15 for _ in holds),
        every_s=tuple(rng.choice((0.5, 0.7, 1.0, 2.0)) for _ in holds),
        bits=rng.choice((4, 4, 8, 32)),
        loss=rng.choice((0.0, 0.0, 0.02, 0.1)),
        twice=rng.choice((0.0, 0.02, 0.1)),
        delay_s=rng.choice((0.01, 0.05, 0.2, 0.5)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        places=places,
        liar=liar,
        large=random.Random(f"results {seed}").random() < 0.25,  # keeps the other random draws unchanged
    )


def with_busy_line(schedule: Schedule) -> Schedule:
    """Add a queue of seconds to one uplink, which outlasts the other faults. Only storms lose messages, since
    each loss costs a whole deadline, and a constant loss would hide whether rounds have adapted."""
    rng = random.Random(f"busy line {schedule.seed}")
    queue_s = rng.choice((1.5, 2.5, 4.0, 8.0))
    busy = BusyLine(rng.uniform(1.0, 25.0), rng.randrange(len(schedule.holds)), queue_s, for_s=45.0 + 15 * queue_s)
    return replace(schedule, loss=0.0, faults=tuple(sorted((*schedule.faults, busy), key=lambda fault: fault.at_s)))
