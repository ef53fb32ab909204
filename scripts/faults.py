#!/usr/bin/env python3
"""Simulated swarms under drawn schedules of faults: the product's own averaging, a made-up network and clock.

    scripts/faults.py                    1,000 schedules on all cores; the slow tests play the same ones
    scripts/faults.py --count 100000     more
    scripts/faults.py --liar             with a stranger who tells lies
    scripts/faults.py --busy-line        with a queue of 1.5 to 8 s on one uplink
    scripts/faults.py --texts            friends with their own texts: edits, pauses, new computers, slow lines
    scripts/faults.py --returns          people stop, kill and resume their peers in any order, and passes hang
    scripts/faults.py --club             friends take turns for three days, with kills, full disks and wrong clocks
    scripts/faults.py --storage          real files: flipped bits, kills, slow disks, exports and cut deliveries
    scripts/faults.py --long             absences that outlast what peers remember, amendments, up to 40 peers;
                                         every third schedule has liars, and with --liar all have
    scripts/faults.py --long --without one-history    the same without one safeguard, until a schedule fails
    scripts/faults.py --day 1B --count 3 days of eight friends who join late and sleep, with a model of real size
    scripts/faults.py --seed 42          one, with a log of what happened

After each it is checked that all peers agree (I1), that no commit has stale work, counts a token twice or changes a
complete model (I2), and that no peer waits for ever (I3), whichever peers died (I5). A failure shows its seed.
"""

import argparse
import gc
import importlib
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for the simulators, which are not installed

from swarm.errors import ConfigError
from swarm.host.libraries.triton_leaks import hide_leak_report
from swarm.host.program import guarded, quiet_libraries, start

if TYPE_CHECKING:
    from simulators.faults.scenario import Outcome

PROGRESS_S = 10.0
MOST_PLACES = 64
AT_ONCE = 20
"""schedules that a process is given at a time"""


@dataclass(frozen=True)
class Played:
    """The result of one schedule."""

    seed: int
    problem: str
    commits: int
    tokens_trained: int
    tokens_lost: int
    simulated_s: float
    going_on_s: float
    settling_s: float
    cpu_s: float = 0.0


@dataclass
class Sum:
    """The totals of all schedules so far."""

    played: int = 0
    commits: int = 0
    tokens_trained: int = 0
    tokens_lost: int = 0
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    going_on_s: list[float] = field(default_factory=list)
    settling_s: list[float] = field(default_factory=list)
    failed: list[Played] = field(default_factory=list)

    def add(self, one: Played) -> None:
        self.played += 1
        self.commits += one.commits
        self.tokens_trained += one.tokens_trained
        self.tokens_lost += one.tokens_lost
        self.simulated_s += one.simulated_s
        self.cpu_s += one.cpu_s
        if one.problem:
            self.failed.append(one)
        else:
            self.going_on_s.append(one.going_on_s)
            self.settling_s.append(one.settling_s)

    def text(self) -> str:
        lost = 100 * self.tokens_lost / max(1, self.tokens_trained)
        return "\n".join(
            [
                f"{self.played} schedules, {self.simulated_s / 3600:.1f} simulated hours, {self.commits} commits",
                f"{self.tokens_trained} tokens trained; {self.tokens_lost} ({lost:.1f} %) died or were stale",
                f"after the last fault, until every peer had a new commit: {spread(self.going_on_s)}",
                f"then, until all that was learnt was in commits that all have: {spread(self.settling_s)}",
                f"failed: {len(self.failed)}",
            ]
        )


def spread(seconds: list[float]) -> str:
    ordered = sorted(seconds)
    if not ordered:
        return "never"
    return (
        f"median {ordered[len(ordered) // 2]:.0f} s, 99 % within {ordered[len(ordered) * 99 // 100]:.0f} s, "
        f"longest {ordered[-1]:.0f} s"
    )


def _outcome(
    seed: int,
    *,
    places: int,
    liar: bool,
    long: bool,
    busy: bool,
    in_files: bool = False,
    homes: bool = False,
    notes: bool = False,
) -> Outcome:
    from simulators.faults.long_schedule import draw_long
    from simulators.faults.scenario import outcome_of
    from simulators.faults.schedule import draw, with_busy_line

    if long:
        schedule = draw_long(seed, liar=liar or seed % 3 == 2)
    else:
        schedule = draw(seed, places=places, liar=liar)
    schedule = replace(schedule, in_files=in_files, homes=homes)
    return outcome_of(with_busy_line(schedule) if busy else schedule, notes=notes)


def play_one(
    seed: int,
    *,
    places: int = MOST_PLACES,
    liar: bool = False,
    long: bool = False,
    busy: bool = False,
    in_files: bool = False,
    homes: bool = False,
) -> Played:
    began = time.process_time()
    try:
        outcome = _outcome(seed, places=places, liar=liar, long=long, busy=busy, in_files=in_files, homes=homes)
    except Exception as error:  # one schedule must not end a run of hours; --seed shows the traceback
        return Played(seed, f"the simulation has raised {error!r}", 0, 0, 0, 0.0, 0.0, 0.0)
    return Played(
        seed,
        outcome.problem,
        outcome.commits,
        outcome.tokens_trained,
        outcome.tokens_lost,
        outcome.simulated_s,
        outcome.going_on_s,
        outcome.settling_s,
        time.process_time() - began,
    )


def play_many(
    first: int,
    count: int,
    *,
    processes: int,
    places: int,
    liar: bool = False,
    long: bool = False,
    busy: bool = False,
    in_files: bool = False,
    homes: bool = False,
) -> int:
    began = said = time.monotonic()
    total = Sum()
    context = multiprocessing.get_context("spawn")
    play = partial(play_one, places=places, liar=liar, long=long, busy=busy, in_files=in_files, homes=homes)
    flags = (f" --places {places}" if places < MOST_PLACES else "") + (" --long" if long else "")
    flags += (" --liar" if liar else "") + (" --busy-line" if busy else "")
    flags += " --in-files" if in_files else ""
    flags += " --homes" if homes else ""
    try:
        with context.Pool(processes, initializer=_start_worker) as pool:
            for one in pool.imap(play, range(first, first + count), chunksize=1 if long else AT_ONCE):
                total.add(one)
                if one.problem:
                    print(f"seed {one.seed}: {one.problem}")
                    print(f"  see it again: scripts/faults.py --seed {one.seed}{flags}", flush=True)
                if time.monotonic() - said > PROGRESS_S:
                    said = time.monotonic()
                    print(f"{total.played} of {count}, {len(total.failed)} failed, {said - began:.0f} s", flush=True)
            pool.close()
            pool.join()  # a terminated worker leaves semaphores behind, and Python complains
    finally:
        print(total.text())
        print(f"{time.monotonic() - began:.0f} s on {processes} cores, {total.cpu_s:.0f} s of CPU time")
        if total.played < count:
            rest = f"--first {first + total.played} --count {count - total.played}{flags}"
            print(f"stopped early; to continue: scripts/faults.py {rest}")
    return 1 if total.failed else 0


def play_without(name: str, first: int, count: int, **kind: Any) -> int:
    """Returns 0 if a schedule finds that the safeguard is missing."""
    from simulators.faults.reverts import REVERTS

    if name not in REVERTS:
        raise ConfigError(f"there is no safeguard {name!r}", do=f"choose one of: {', '.join(REVERTS)}")
    _quiet()
    with REVERTS[name]():
        for number in range(count):
            if problem := play_one(first + number, **kind).problem:
                print(f"without {name}, schedule {number + 1} fails (seed {first + number}): {problem}")
                return 0
    print(f"without {name}, none of {count} schedules fails")
    return 1


def play_with_log(
    seed: int,
    *,
    places: int,
    liar: bool = False,
    long: bool = False,
    busy: bool = False,
    in_files: bool = False,
    homes: bool = False,
) -> int:
    _quiet()
    outcome = _outcome(seed, places=places, liar=liar, long=long, busy=busy, in_files=in_files, homes=homes, notes=True)
    print(outcome.schedule.text())
    print("\n".join(outcome.log))
    print(f"{outcome.problem or 'all holds'}; {outcome.tokens_lost} of {outcome.tokens_trained} tokens were lost")
    return 1 if outcome.problem else 0


def play_evenings(seeds: Sequence[int], *, with_log: bool) -> int:
    from simulators.faults.evening import play_evening

    _quiet()
    outcomes = []
    for seed in seeds:
        outcome = play_evening(seed)
        outcomes.append(outcome)
        if len(outcomes) % AT_ONCE == 0:
            print(f"{len(outcomes)} of {len(seeds)}", flush=True)
        if with_log:
            print("\n".join(outcome.log))
        if outcome.problem:
            print(
                f"seed {seed}: {outcome.problem}\n  see it again: scripts/faults.py --texts --seed {seed}", flush=True
            )
    print(f"{len(outcomes)} schedules; in {sum(one.commands > 0 for one in outcomes)}, the owner ended a wait")
    epochs = sorted(value for one in outcomes for value in one.epochs.values())
    shares = sorted(value for one in outcomes for value in one.shares.values())
    for what, values in ("the run's epochs", epochs), ("their planned tokens", shares):
        if values:
            print(f"texts got {values[0]:.2f} to {values[-1]:.2f} times {what}, median {values[len(values) // 2]:.2f}")
    failed = sum(bool(one.problem) for one in outcomes)
    print(f"failed: {failed}")
    return 1 if failed else 0


def play_returns(story: str, seeds: Sequence[int], *, with_log: bool) -> int:
    from simulators.faults.club import ClubScenario, draw_club
    from simulators.faults.returns import ReturnScenario, draw_returns
    from simulators.faults.scenario import outcome_of

    draw, kind = (draw_club, ClubScenario) if story == "club" else (draw_returns, ReturnScenario)
    _quiet()
    counts = Counter[str]()
    failed = 0
    for seed in seeds:
        outcome = outcome_of(draw(seed), notes=with_log, kind=kind)
        counts.update(outcome.counts)
        if with_log:
            print(outcome.schedule.text(), *outcome.log, sep="\n")
        if outcome.problem:
            failed += 1
            again = f"scripts/faults.py --{story} --seed {seed}"
            print(f"seed {seed}: {outcome.problem}\n  see it again: {again}", flush=True)
    print(f"{len(seeds)} schedules: {', '.join(f'{count} {what}' for what, count in sorted(counts.items()))}")
    print(f"failed: {failed}")
    return 1 if failed else 0


def play_storages(seeds: Sequence[int]) -> int:
    from simulators.faults.storage import play_storage

    _quiet()
    logging.disable(logging.WARNING)  # each flipped bit causes some
    counts = Counter[str]()
    failed = 0
    for seed in seeds:
        if problem := play_storage(seed, counts):
            failed += 1
            print(f"seed {seed}: {problem}\n  see it again: scripts/faults.py --storage --seed {seed}", flush=True)
    print(f"{len(seeds)} schedules: {', '.join(f'{count} {what}' for what, count in sorted(counts.items()))}")
    print(f"failed: {failed}")
    return 1 if failed else 0


def play_days(size: str, seeds: Sequence[int], *, hours: float, halves: bool) -> int:
    from simulators.week.day import play_day
    from simulators.week.gpt_jt import play_gpt_jt_day

    _quiet()
    hide_leak_report()
    gc.freeze()
    failed = 0
    for seed in seeds:
        outcome = play_gpt_jt_day(seed) if size == "gpt-jt" else play_day(size, seed, hours=hours, halves=halves)
        print(f"seed {seed}, {outcome.text()}", *outcome.problems(), sep="\n  ", flush=True)
        failed += bool(outcome.problems())
    print(f"failed: {failed}")
    return 1 if failed else 0


def _quiet() -> None:
    import torch

    torch.set_num_threads(1)


def _start_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the main process handles Ctrl+C
    quiet_libraries(False)
    hide_leak_report()
    _quiet()
    importlib.import_module("simulators.faults.scenario")
    gc.freeze()  # or the collector would visit all objects of torch again and again


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(argv)
    if options.long and options.places != MOST_PLACES:
        parser.error("--long draws the places itself: leave out --places")
    if options.day in (None, "gpt-jt") and (options.hours or options.halves):
        parser.error("--hours and --halves need --day with a size")
    if story := next((name for name in ("texts", "day", "storage", "returns", "club") if getattr(options, name)), None):
        is_default = options.places == MOST_PLACES and not options.homes
        if options.liar or options.long or options.busy_line or options.in_files or options.without or not is_default:
            parser.error(f"--{story} takes only --count, --first and --seed")
        seeds = range(options.first, options.first + options.count) if options.seed is None else [options.seed]
        if options.returns or options.club:
            return guarded(lambda: play_returns(story, seeds, with_log=options.seed is not None))
        if options.storage:
            return guarded(lambda: play_storages(seeds))
        if options.day:
            return guarded(lambda: play_days(options.day, seeds, hours=options.hours or 24, halves=options.halves))
        return guarded(lambda: play_evenings(seeds, with_log=options.seed is not None))
    kind = {
        "places": options.places,
        "liar": options.liar,
        "long": options.long,
        "busy": options.busy_line,
        "in_files": options.in_files,
        "homes": options.homes,
    }
    if options.without is not None:
        first, count = (options.first, options.count) if options.seed is None else (options.seed, 1)
        return guarded(lambda: play_without(options.without, first, count, **kind))
    if options.seed is not None:
        return guarded(lambda: play_with_log(options.seed, **kind))
    return guarded(lambda: play_many(options.first, options.count, processes=options.processes, **kind))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=_positive, default=1000, help="schedules (1000)")
    parser.add_argument("--first", type=_natural, default=0, help="seed of the first one (0)")
    parser.add_argument("--processes", type=_positive, default=os.cpu_count() or 1, help="at a time (as many as cores)")
    parser.add_argument(
        "--places",
        type=_positive,
        default=MOST_PLACES,
        metavar="N",
        help=f"in a round; with 2 most swarms are crowds ({MOST_PLACES})",
    )
    parser.add_argument("--liar", action="store_true", help="with a stranger who tells lies")
    parser.add_argument("--busy-line", action="store_true", help="with a queue of seconds on one uplink")
    parser.add_argument("--in-files", action="store_true", help="with global states in files")
    parser.add_argument(
        "--homes", action="store_true", help="with small disks, slow downlinks and a large model's rules"
    )
    story = parser.add_mutually_exclusive_group()
    story.add_argument("--texts", action="store_true", help="friends with their own texts, on one core")
    story.add_argument("--club", action="store_true", help="friends with consecutive hours, on one core")
    story.add_argument("--returns", action="store_true", help="lone returns and hung passes, on one core")
    story.add_argument("--storage", action="store_true", help="faults of real files, on one core")
    story.add_argument("--day", choices=("124M", "370M", "1B", "gpt-jt"), help="a day with this model, on one core")
    parser.add_argument("--hours", type=_positive, help="the length of that day (24)")
    parser.add_argument("--halves", action="store_true", help="on that day, each friend holds half of the fragments")
    parser.add_argument("--long", action="store_true", help="absences that outlast what peers remember")
    parser.add_argument("--without", metavar="NAME", help="take a safeguard out, and stop at the first failure")
    parser.add_argument("--seed", type=_natural, help="only this one, with a log")
    return parser


def _natural(text: str) -> int:
    if not text.isascii() or not text.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number of 0 or more")
    return int(text)


def _positive(text: str) -> int:
    number = _natural(text)
    if number == 0:
        raise argparse.ArgumentTypeError("it must be at least 1")
    return number


if __name__ == "__main__":
    start(main)
