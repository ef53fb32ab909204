#!/usr/bin/env python3
"""Plays everyday stories with 2 to 4 real peers, and judges each by the model that the owner exports.

    scripts/stories.py --count 30                  seeds 0 to 29, with a tiny model
    scripts/stories.py --commands --count 40       stories about the owner's commands
    scripts/stories.py --story long-split shift --model EleutherAI/pythia-14m --data FOLDER

People type README's commands, and stop, kill, suspend or disconnect their peers. A story passes if all exports are
equal, and the owner's scores within 3 % of the loss (or 3 points) of an undisturbed run of the same people,
on rows that no peer has seen. The same must hold for the final weights, if the export is an earlier checkpoint.

With --commands, a friend trains through the night, and the owner then stops, changes, exports or deletes the run,
removes the friend, or starts another run. Such a story passes if every process ends, and the owner can export the
furthest model that they have not discarded.
"""

import argparse
import contextlib
import dataclasses
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for the simulators, which are not installed

import transformers
from benches.public_tasks import Score, banking77, task_folder
from everyday.command_play import play_commands
from everyday.command_story import NAMED_COMMAND_STORIES, draw_command_story
from everyday.patches import adding_stale_work, trusting_stale_copies
from everyday.person import StoryFailed
from everyday.play import Outcome, Setting, play
from everyday.story import NAMED_STORIES, Story, draw_story
from everyday.tiny_task import tiny_task, write_tiny_model

from swarm.host.program import HelpFormatter, guarded

MAX_LOSS_RATIO, MAX_LOST_POINTS = 1.03, 3.0
TINY_STEP_S = 0.06


def tiny_setting(folder: Path) -> Setting:
    return Setting(write_tiny_model(folder / "tiny"), tiny_task(), step_s=TINY_STEP_S)


def faults_of(outcome: Outcome, reference: Outcome, *, by_loss: bool) -> list[str]:
    def is_worse(score: Score, usual: Score) -> bool:
        return score.loss > MAX_LOSS_RATIO * usual.loss if by_loss else score.right < usual.right - MAX_LOST_POINTS

    faults = {
        "the export is worse": is_worse(outcome.score, reference.score),
        "the final weights are worse": is_worse(outcome.newest_score, reference.newest_score),
        "the exports differ": not outcome.exports_are_equal,
    }
    return [fault for fault, applies in faults.items() if applies]


def run(options: argparse.Namespace, folder: Path) -> int:
    transformers.logging.disable_progress_bar()
    if options.model:
        task = banking77(task_folder(options.data, "banking77"))
        setting = Setting(options.model, task, step_s=TINY_STEP_S, patience_s=900.0)
    else:
        setting = tiny_setting(folder)
    seeds = options.seed or (range(options.count) if not options.story else [])
    began = time.monotonic()
    verdicts = (_play_commands if options.commands else _play_absences)(options, seeds, setting, folder)
    print(f"{sum(verdicts)} of {len(verdicts)} stories passed in {time.monotonic() - began:.0f} s")
    return int(not all(verdicts))


def _play_commands(options: argparse.Namespace, seeds: Sequence[int], setting: Setting, folder: Path) -> list[bool]:
    stories = {name: NAMED_COMMAND_STORIES[name] for name in options.story}
    stories |= {f"seed-{seed}": draw_command_story(seed) for seed in seeds}
    played = dataclasses.replace(setting, patch=trusting_stale_copies) if options.revert else setting

    def judge(name: str) -> bool:
        try:
            exports = " and ".join(f"{tokens:,}" for tokens in play_commands(stories[name], played, folder / name))
        except StoryFailed as error:
            print(f"FAILED {name} ({stories[name]}): {error}", flush=True)
            return False
        print(f"passed {name} ({stories[name]}): the owner exports {exports} tokens", flush=True)
        return True

    with ThreadPoolExecutor(options.jobs) as pool:
        return list(pool.map(judge, stories))


def _play_absences(options: argparse.Namespace, seeds: Sequence[int], setting: Setting, folder: Path) -> list[bool]:
    stories = {name: NAMED_STORIES[name] for name in options.story} | {f"seed-{n}": draw_story(n) for n in seeds}
    played = dataclasses.replace(setting, patch=adding_stale_work) if options.revert else setting

    def judge(name: str) -> bool:
        try:
            outcome = play(stories[name], played, folder / name)
        except StoryFailed as error:
            print(f"FAILED {name} ({stories[name]}): {error}", flush=True)
            return False
        reference = references[stories[name].undisturbed()].result()
        faults = faults_of(outcome, reference, by_loss=setting.task.by_loss)
        change = f"{outcome.score.loss / reference.score.loss - 1:+.1%}"
        verdict = f"FAILED, {' and '.join(faults)}:" if faults else "passed"
        print(f"{verdict} {name} ({stories[name]}): {_describe(outcome)}, loss {change}", flush=True)
        return not faults

    with ThreadPoolExecutor(options.jobs) as pool:
        undisturbed = dict.fromkeys([*(story.undisturbed() for story in stories.values()), Story(people=1)])
        references = {
            story: pool.submit(play, story, setting, folder / f"undisturbed-{number}")
            for number, story in enumerate(undisturbed)
        }
        verdicts = list(pool.map(judge, stories))
    for story, outcome in references.items():
        print(f"undisturbed ({story}): {_describe(outcome.result())}")
    return verdicts


def _describe(outcome: Outcome) -> str:
    return f"loss {outcome.score.loss:.4f}, {outcome.score.right:.1f} % right, {outcome.trained_tokens:,} tokens"


def main(argv: list[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(argv)
    if (options.model is None) != (options.data is None):
        parser.error("--model and --data go together")
    if not set(options.story) <= set(named := NAMED_COMMAND_STORIES if options.commands else NAMED_STORIES):
        parser.error(f"--story takes {', '.join(named)}")
    with contextlib.ExitStack() as stack:
        folder = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarm-")))
        return guarded(lambda: run(options, folder.absolute()))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--count", type=int, default=6, metavar="N", help="play the seeds 0 to N - 1 (6)")
    parser.add_argument("--seed", type=int, nargs="+", metavar="N", help="play these seeds")
    parser.add_argument("--story", nargs="+", default=[], metavar="NAME", help="play these fixed stories")
    parser.add_argument("--commands", action="store_true", help="play stories about the owner's commands")
    parser.add_argument("--model", help="a pretrained model to train on 3,000 rows of banking77 (a tiny one)")
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="folder with the public data sets")
    parser.add_argument("--revert", action="store_true", help="remove the safeguards under test; stories should fail")
    parser.add_argument("--jobs", type=int, default=2, metavar="N", help="stories that are played at once (2)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the home folders and logs in this new folder")
    return parser


if __name__ == "__main__":
    sys.exit(main())
