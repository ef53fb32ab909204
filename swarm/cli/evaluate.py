"""swarm evaluate: measure a model, from an export, a checkpoint, the hub, or a live swarm.

    swarm evaluate my-model                              loss
    swarm evaluate ~/.swarm --tasks                      and the run's tasks
    swarm evaluate EleutherAI/pythia-14m --data notes    the original model
    swarm evaluate my-model --raft raft/ --card          RAFT
    swarm evaluate --initial-peers /ip4/203.0.113.7/...  a live swarm

Loss and tasks are measured on text and examples that no peer trained on. --card writes the table into the model's card.

From a live swarm nothing is downloaded, and no machine needs to hold the whole model: the text goes from peer to peer
as in training. Training comes first, so a busy swarm takes longer. The run's held-out text must also be on this
machine.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarm.cli.model_options import add_options, check_options, chosen_checkpoint, positive
from swarm.host.installation import require
from swarm.host.program import CommandParser, default_home, guarded, print_stderr, start

DEFAULT_SEQUENCES = 256
EXAMPLES = 100

if TYPE_CHECKING:
    from swarm.config import RunConfig
    from swarm.data.files.local_files import LocalFiles
    from swarm.inference.opened_model import OpenedModel


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(argv)
    if options.target is None and not options.initial_peers:
        options.target = options.home
    check_options(parser, options)
    if options.card and options.target is None:
        parser.error("--card writes into an export: give it as TARGET")
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    from swarm.evaluation import evaluation_report
    from swarm.inference import opened_model

    with opened_model.open_model(
        options.target, initial_peers=options.initial_peers, run_id=options.run_id, base=options.base,
        device=options.device, join_timeout_s=options.join_timeout_s, say=print_stderr,
        which=chosen_checkpoint(options),
    ) as asked:
        if asked.run is None and (options.tasks or not options.no_held_out):
            asked, options = with_held_out_text(asked, options)
        elif asked.run is not None and asked.run.text_digest and asked.folder is not None and options.data is None:
            asked = with_shared_text(asked, options.home)
        found = evaluate(asked, options)
    if options.card:
        evaluation_report.write_into_card(options.target, found)
    if options.json:
        print(json.dumps(found))
    else:
        print("\n".join([f"{asked.what}, {found['seconds']} s", "", *evaluation_report.report_lines(found)]))
    return 0


def with_held_out_text(asked: OpenedModel, options: argparse.Namespace) -> tuple[OpenedModel, argparse.Namespace]:
    """For a model that is not from a run, choose the text on which its fine-tuned version is measured: that of the
    peer's run if it started from this model, otherwise the held-out part of --data. Raises ConfigError."""
    from swarm.config import PeerConfig
    from swarm.inference.prompt_format import prompt_format_of_run
    from swarm.new_run.from_model import run_from_model

    source = asked.metadata.get("base") or options.target.as_posix()  # an adapter is measured like its base
    stored = run_started_from(source, options)
    if stored is not None:
        config, files = stored
        print_stderr(f"measuring on the text that the run {config.run_id} holds out")
    elif options.data is not None:
        config, _ = run_from_model(PeerConfig(new_swarm=True, model=source, data=options.data))
        files = asked.files
        print_stderr(f"measuring on the part of {options.data} that a new run would hold out")
    else:
        return asked, options
    prompt_format = prompt_format_of_run(config, asked.tokenizer, asked.vocabulary)
    return (
        dataclasses.replace(asked, run=config, files=files, prompt_format=prompt_format),
        argparse.Namespace(**{**vars(options), "data": None}),
    )


def with_shared_text(asked: OpenedModel, home: Path) -> OpenedModel:
    """Find the text of an exported run that shares its text: a peer that joined has it only in its home folder."""
    from swarm.host.home import Home
    from swarm.participant.run_choice import noted_files

    assert asked.run is not None
    if not home.expanduser().is_dir():
        return asked
    folder = Home.open(home, exclusive=False).run_folder(asked.run.run_id)
    files = noted_files(asked.run, folder) if folder.is_dir() else None
    return asked if files is None else dataclasses.replace(asked, files=files)


def run_started_from(source: str, options: argparse.Namespace) -> tuple[RunConfig, LocalFiles] | None:
    """The run in the home folder with its files, if it began with this model and --data names no other text."""
    from swarm.host.home import Home
    from swarm.host.saved_run import saved_run
    from swarm.participant.run_choice import noted_files, noted_folder

    if not options.home.expanduser().is_dir():
        return None
    home = Home.open(options.home, exclusive=False)
    if options.run_id is None and home.last_run_id is None:
        return None
    config = saved_run(home, options.run_id)
    folder = home.run_folder(config.run_id)
    files = noted_files(config, folder)
    named = [noted_folder(folder), *(pattern for one in config.named_sources().values() for pattern in one.files)]
    paths = {Path(name).expanduser().resolve() for name in named if name}
    is_same_text = options.data is None or Path(options.data).expanduser().resolve() in paths
    return (config, files) if config.model.source == source and files is not None and is_same_text else None


def evaluate(asked: OpenedModel, options: argparse.Namespace) -> dict[str, Any]:
    """The results, as --json prints them. Raises SwarmError."""
    from swarm.data.stream.held_out_data import held_out_chats
    from swarm.errors import ConfigError
    from swarm.evaluation import held_out_evaluation, lm_eval_harness, raft_benchmark, task_accuracy

    began, report = time.monotonic(), progress_printer(options.interval)
    warnings: list[str] = []
    found: dict[str, Any] = dict(asked.metadata)
    if asked.run is None and options.tasks:
        raise ConfigError(
            "--tasks evaluates a run's own tasks", why=f"{asked.what} is not from a known run",
            do="give an export of swarm export or a home folder, or name the tasks with --data",
        )
    if options.lm_eval and asked.folder is None:
        raise ConfigError(
            "lm-evaluation-harness needs an export", why="it loads a folder with its own code",
            do="export the model first (swarm export), and give that folder",
        )
    if asked.run is not None and not options.no_held_out:
        found |= held_out_evaluation.held_out_report(
            asked.run, asked.model, asked.tokenizer, vocabulary=asked.vocabulary, objectives=options.objectives,
            sequences=options.sequences, files=text_files(asked, options.data), on_progress=report,
        )
    if asked.run is not None and options.tasks:
        files = text_files(asked, options.data)
        examples = held_out_examples(asked.run, most=options.examples, files=files)
        chats = held_out_chats(asked.run, most=options.examples, files=files)
        if not examples and not chats:
            raise ConfigError(
                f"{asked.run.run_id} has no held-out examples of tasks",
                why="its sources are plain text, or hold nothing out", do="leave out --tasks",
            )
        scores = task_accuracy.ask_tasks(asked, examples, on_progress=report)
        scores += task_accuracy.ask_chats(asked, chats, on_progress=report)
        found["tasks"] = [dataclasses.asdict(score) for score in scores]
    if options.raft is not None:
        require("datasets", "--raft")
        from swarm.evaluation import raft_benchmark_files

        tasks = raft_benchmark_files.read_tasks(options.raft, names=options.raft_tasks, say=warnings.append)
        scores = task_accuracy.ask_raft(asked, tasks, questions_max=options.questions, on_progress=report)
        found["raft"] = [dataclasses.asdict(score) for score in scores]
        found["raft_average"] = task_accuracy.average(scores)
        warnings += raft_notes(scores, options.questions)
        warnings.append(raft_benchmark.OVERLAP)
    if options.lm_eval and asked.folder is not None:
        found["lm_eval"] = lm_eval_harness.run_lm_eval(
            asked.folder, options.lm_eval, limit=options.questions, num_fewshot=options.shots, device=options.device
        )
        if asked.prompt_format.has_bidirectional_prompt:
            warnings.append(
                "lm-evaluation-harness uses a causal mask; this model was trained to read prompts in both directions"
            )
    if asked.run is None and not options.no_held_out and options.raft is None and not options.lm_eval:
        warnings.append("nothing was measured, since the model is from no known run: name a text with --data")
    return found | {"warnings": warnings, "seconds": round(time.monotonic() - began, 2)}


def text_files(asked: OpenedModel, folder: str | None) -> LocalFiles:
    """The files that a model's run may read: those below `folder`, or by default the model's own `files`. Raises
    ConfigError for a run from the network that asks for files: a live swarm would get to see them."""
    from swarm.data.files.local_files import FilesBelow
    from swarm.errors import ConfigError

    assert asked.run is not None
    files = asked.files if folder is None else FilesBelow(asked.run, Path(folder))
    problem = files.problem()
    if problem is not None:
        do = "name its folder: --data FOLDER; or measure without the run's text: --no-held-out, and no --tasks"
        raise ConfigError(problem.what, why=problem.why, do=do)
    return files


def held_out_examples(
    run: RunConfig, *, most: int, files: LocalFiles | None = None
) -> dict[str, list[tuple[str, str]]]:
    """Task source -> (prompt, correct answer) of examples that no peer trained on. Raises ConfigError."""
    from swarm.data.stream.held_out_data import held_out_questions

    found = held_out_questions(run, most=most, files=files)
    return {name: [(one.prompt, one.answer) for one in questions] for name, questions in found.items()}


def raft_notes(scores: Sequence[Any], questions: int | None) -> list[str]:
    notes = []
    if questions is not None:
        notes.append(f"only {questions} questions per trial were used; HELM uses 40")
    if len(scores) < 11:
        notes.append(f"the average is over {len(scores)} of RAFT's 11 tasks")
    short = sum(score.shortened for score in scores)
    if short:
        notes.append(f"{short} prompts were too long for the model: examples were left out")
    return notes


def progress_printer(interval_s: float) -> Callable[[str, int, int], None]:
    """Prints the progress to stderr, at most once in `interval_s` seconds."""
    shown = time.monotonic()

    def report(what: str, done: int, total: int) -> None:
        nonlocal shown
        if time.monotonic() - shown > interval_s:
            shown = time.monotonic()
            print_stderr(f"{what}: {done} of {total}")

    return report


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("evaluate", __doc__)
    add_options(parser)
    parser.add_argument(
        "--sequences", type=positive, default=DEFAULT_SEQUENCES, metavar="N",
        help=f"limit on the held-out sequences of each source ({DEFAULT_SEQUENCES})",
    )
    parser.add_argument(
        "--objectives", nargs="+", default=[], metavar="NAME", help="measure these: causal, prefix, ul2 (the run's own)"
    )
    parser.add_argument(
        "--data", metavar="FOLDER", help="where the run's text is on this machine (a live swarm's peers can read it)"
    )
    parser.add_argument(
        "--home", type=Path, default=default_home(), metavar="DIR",
        help="home folder of your peer, whose run provides the held-out text (~/.swarm)",
    )
    parser.add_argument("--no-held-out", action="store_true", help="skip the loss on held-out text")
    parser.add_argument("--tasks", action="store_true", help="score held-out examples of the run's tasks and chats")
    parser.add_argument(
        "--examples", type=positive, default=EXAMPLES, metavar="N", help=f"examples per task source ({EXAMPLES})"
    )
    parser.add_argument(
        "--raft", metavar="FOLDER", help="run RAFT as in HELM: a folder with its files, or ought/raft for the hub"
    )
    parser.add_argument("--raft-tasks", nargs="+", default=[], metavar="TASK", help="run only these RAFT tasks")
    parser.add_argument("--lm-eval", nargs="+", metavar="TASK", help="tasks of lm-evaluation-harness, on an export")
    parser.add_argument("--shots", type=int, metavar="N", help="few-shot examples for lm-evaluation-harness")
    parser.add_argument(
        "--questions", type=positive, metavar="N", help="use only N questions per RAFT trial or lm-eval task"
    )
    parser.add_argument("--card", action="store_true", help="write the table into the model card of TARGET, an export")
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    parser.add_argument(
        "--interval", type=float, default=3.0, metavar="S", help="seconds between progress reports (3)"
    )
    return parser


if __name__ == "__main__":
    start(main)
