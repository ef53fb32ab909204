#!/usr/bin/env python3
"""Plays everyday stories with 2 to 4 real peers, and judges each by the model that the owner exports.

    scripts/stories.py --count 30                  seeds 0 to 29, with a tiny model
    scripts/stories.py --story long-split turns --model EleutherAI/pythia-14m --data FOLDER

People type README's commands, and stop, kill, suspend or disconnect their peers. A story passes if all exports are
equal, and the owner's scores within 3 % of the loss (or 3 points) of an undisturbed run of the same people,
on rows that no peer has seen. The same must hold for the final weights, if the export is an earlier checkpoint.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import transformers
from benches.public_tasks import Score, banking77, task_folder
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
    stories = {name: NAMED_STORIES[name] for name in options.story} | {f"seed-{n}": draw_story(n) for n in seeds}
    began = time.monotonic()

    def judge(name: str) -> bool:
        try:
            outcome = play(stories[name], dataclasses.replace(setting, adds_stale_work=options.revert), folder / name)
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
        passed = sum(pool.map(judge, stories))
    for story, outcome in references.items():
        print(f"undisturbed ({story}): {_describe(outcome.result())}")
    print(f"{passed} of {len(stories)} stories passed in {time.monotonic() - began:.0f} s")
    return int(passed < len(stories))


def _describe(outcome: Outcome) -> str:
    return f"loss {outcome.score.loss:.4f}, {outcome.score.right:.1f} % right, {outcome.trained_tokens:,} tokens"


def main(argv: list[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(argv)
    if (options.model is None) != (options.data is None):
        parser.error("--model and --data go together")
    with contextlib.ExitStack() as stack:
        folder = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarm-")))
        return guarded(lambda: run(options, folder.absolute()))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--count", type=int, default=6, metavar="N", help="play the seeds 0 to N - 1 (6)")
    parser.add_argument("--seed", type=int, nargs="+", metavar="N", help="play these seeds")
    parser.add_argument("--story", nargs="+", default=[], choices=NAMED_STORIES, help="play these fixed stories")
    parser.add_argument("--model", help="a pretrained model to train on 3,000 rows of banking77 (a tiny one)")
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="folder with the public data sets")
    parser.add_argument("--revert", action="store_true", help="add stale work to the model again; stories should fail")
    parser.add_argument("--jobs", type=int, default=2, metavar="N", help="stories that are played at once (2)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the home folders and logs in this new folder")
    return parser


if __name__ == "__main__":
    sys.exit(main())
