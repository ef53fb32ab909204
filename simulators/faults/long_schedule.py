"""Long schedules: absences and partitions that outlast everything that peers remember, amendments, and liars.

Peers keep 12 commits and 48 digests instead of 256 and 1,024, so a minute or two of simulated time passes every limit.
One peer starts the run and the others join through it, as in a real swarm. A round costs its members times its parts,
so most swarms are small and most fragments have two blocks. Some small swarms have fewer places or reducers than peers,
as large ones do.
"""

import random
from dataclasses import replace

from simulators.faults.schedule import (
    CRUMBS,
    LIES,
    Amend,
    Crash,
    Cut,
    Fault,
    Freeze,
    Infiltrate,
    Join,
    Schedule,
    Storm,
)

KEPT_COMMITS = 12
ROUND_S, CROWD_ROUND_S = 1.5, 5.0
FIRST_FAULT_S = 18.0
"""by then every peer has joined and contributed"""
MAX_PEERS = 40
STEP_TOKENS = 10_000
"""so that one token is next to nothing"""


def draw_long(seed: int, *, liar: bool = False) -> Schedule:
    """The same seed gives the same schedule, on every machine. `liar`: a stranger (liar.py), or peers that lie
    (insiders.py)."""
    rng = random.Random(f"long schedule {seed}")
    lie = rng.choice(("stranger", *LIES)) if liar else ""
    count = rng.choices((2, 3, 4, 5, 8, 20, MAX_PEERS), (30, 40, 20, 6, 2.5, 0.75, 0.75))[0]
    if lie in LIES:
        count = min(max(count, 2 if lie == CRUMBS else 3), 8)
    is_crowd = count > 8
    faults: list[Fault] = [Join(rng.uniform(2.0, 6.0), peer) for peer in range(1, count)]
    if lie in LIES:
        keys = count + 1 if lie == CRUMBS else max(1, count * 3 // 7)
        faults += [Infiltrate(rng.uniform(7.0, 12.0), lie, rng.uniform(5.0, 40.0)) for _ in range(keys)]
    is_amended, at_s = rng.random() < 0.5, FIRST_FAULT_S
    for _ in range(1 if is_crowd else rng.choice((1, 1, 1, 2, 2, 3))):
        for_s = 20.0 if is_crowd else rng.uniform(*rng.choices(((5, 20), (20, 45), (75, 90)), (3, 3, 1))[0])
        faults += _episode(rng, count, at_s, for_s, has_insiders=lie in LIES)
        if is_amended:
            faults += _amendments(rng, at_s + rng.uniform(-3.0, for_s + 5.0))
        at_s += for_s + rng.uniform(10.0, 40.0)
    schedule = Schedule(
        seed=seed,
        holds=((0,),) * count,
        little=tuple(rng.random() < 0.1 for _ in range(count)),
        every_s=tuple(rng.choice((0.1, 0.5, 0.5, 1.0, 1.0, 3.0)) for _ in range(count)),
        bits=rng.choice((4, 8, 32, 32)),
        loss=0.0 if is_crowd else rng.choice((0.0, 0.0, 0.0, 0.005)),
        twice=rng.choice((0.0, 0.02)),
        delay_s=rng.choice((0.01, 0.05)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        liar=lie == "stranger",
        large=rng.random() < 0.25,
        kept_commits=KEPT_COMMITS,
        round_s=ROUND_S,
        rows=(rng.choice((6, 6, 6, 24)),),
        step_tokens=STEP_TOKENS,
        has_owner=is_amended,
        ends_with_stop=is_amended and rng.random() < 0.5,
        adaptive=rng.random() < 0.4,
    )
    if not is_crowd and not liar and random.Random(f"early {seed}").random() < 0.12:
        schedule = _with_early_crash(schedule)
    if not is_crowd and not liar:
        schedule = _like_a_default_run(schedule, random.Random(f"end {seed}"))
        schedule = _like_a_long_run(schedule, random.Random(f"long run {seed}"))
    if not is_crowd:
        return _scaled_down(schedule, random.Random(f"scale {seed}"), has_insiders=lie in LIES)
    if count < MAX_PEERS:  # all are members, and the fragment has parts for eight of them
        return replace(schedule, rows=(104,), round_s=CROWD_ROUND_S)
    return replace(schedule, places=8, kept_contributors=16, round_s=CROWD_ROUND_S)  # like 320 peers with 64 places


def _like_a_default_run(schedule: Schedule, rng: random.Random) -> Schedule:
    """Most runs are private, adaptive and have several fragments, as those of `swarm start`. Some are complete before,
    during or soon after their faults."""
    if rng.random() < 0.85:
        fragments = rng.choice((2, 2, 3))
        holds, rows = (tuple(range(fragments)),) * len(schedule.holds), schedule.rows * fragments
        schedule = replace(schedule, has_owner=True, is_private=True, adaptive=True, holds=holds, rows=rows)
    return replace(schedule, run_s=rng.uniform(FIRST_FAULT_S, schedule.until_s)) if rng.random() < 0.4 else schedule


def _like_a_long_run(schedule: Schedule, rng: random.Random) -> Schedule:
    """Some adaptive runs have outer momentum, and uplinks that limit their rounds."""
    if not schedule.adaptive or rng.random() >= 0.4:
        return schedule
    return replace(schedule, long_run=True, upload_s=tuple(rng.choice((0.1, 0.2, 0.2, 1.0)) for _ in schedule.holds))


def _with_early_crash(schedule: Schedule) -> Schedule:
    """The founder crashes while its checkpoint names no other contributor, and is back before its network is."""
    early = Crash(9.0, 0, 0, 30.0), Cut(38.0, (0,), 12.0)
    later = [one if isinstance(one, Join) else replace(one, at_s=one.at_s + 45.0) for one in schedule.faults]
    return replace(schedule, faults=tuple(sorted([*early, *later], key=lambda fault: fault.at_s)))


def _scaled_down(schedule: Schedule, rng: random.Random, *, has_insiders: bool) -> Schedule:
    """Gives some schedules the proportions of a large swarm, and starts half of the partitions at the worst moment."""
    count = len(schedule.holds)
    slowest = max(range(count), key=schedule.every_s.__getitem__)

    def worsened(cut: Cut) -> Cut:
        side = (slowest,) if cut.with_insiders and len(cut.side) == 1 else cut.side  # they back the shortest history
        return replace(cut, side=side, at_commit=rng.random() < 0.5)

    faults = tuple(worsened(fault) if isinstance(fault, Cut) else fault for fault in schedule.faults)
    schedule = replace(schedule, faults=faults)
    if has_insiders or count < 3 or rng.random() < 0.6:
        if count >= 4 and not schedule.is_exact:  # reducers use only a part of some work
            missed = Cut(schedule.until_s + 10.0, (0,), 12.0, at_commit=True)  # enough to fork, and not to forget
            return replace(schedule, faults=(*faults, missed))
        return schedule
    if count >= 4 and rng.random() < 0.7:
        return replace(schedule, places=count // 2, steady_versions=4)
    return replace(schedule, reducers=1, rows=(24,) * len(schedule.rows))


def _episode(rng: random.Random, count: int, at_s: float, for_s: float, *, has_insiders: bool) -> list[Fault]:
    """Some peers are away for `for_s`. Half of the time the founder is among them."""
    away = set(rng.sample(range(count), rng.randint(1, max(1, count // 2))))
    if rng.random() < 0.5 and 0 not in away:
        away = {0, *sorted(away)[1:]}
    side = tuple(sorted(away))
    kind = rng.choice(("partition", "partition", "off", "paused", "paused", "asleep", "storm"))
    if has_insiders and rng.random() < 0.6:  # they make a history of their own, or join the smaller side
        return [Cut(at_s, rng.choice(((), side, side)), for_s, with_insiders=True)]
    if kind == "partition":
        return [Cut(at_s, side, for_s)]
    if kind == "storm":  # rounds fail half-way as the partition begins
        return [Storm(at_s, rng.uniform(0.1, 0.4), 4.0), Cut(at_s + 3.0, side, for_s)]
    faults: list[Fault] = [
        Freeze(at_s, peer, rng.randrange(80), for_s)
        if kind == "asleep"
        else Crash(at_s, peer, rng.randrange(80), for_s, is_clean=kind == "paused")
        for peer in side
    ]
    if rng.random() < 0.6:  # they are back before their network is
        faults.append(Cut(at_s + for_s - 1.0, side, rng.uniform(10.0, 25.0)))
    return faults


def _amendments(rng: random.Random, at_s: float) -> list[Fault]:
    """One change, often followed by another before all peers can have heard of it. A stopped run is continued."""
    kind, later_s = rng.choice(("set", "rollback", "rollback", "stop")), at_s + rng.choice((0.5, 3.0, 10.0))
    if kind == "stop":
        return [Amend(at_s, kind), Amend(later_s, "set")]
    return [Amend(at_s, kind), *([Amend(later_s, rng.choice(("set", "rollback")))] if rng.random() < 0.3 else [])]
