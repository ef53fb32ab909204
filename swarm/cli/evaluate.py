"""swarm evaluate: measure a model, from an export, a checkpoint, the hub, or a live swarm.

    swarm evaluate my-model                              loss on held-out text
    swarm evaluate my-model --compare                    beside the original
    swarm evaluate my-model --compare other-model        or any other model
    swarm evaluate my-model --data test.jsonl --tasks    answers to a whole file
    swarm evaluate my-model --raft raft/ --card          RAFT
    swarm evaluate --initial-peers /ip4/203.0.113.7/...  a live swarm

Of the run's own text, only what no peer trained on is used. Any other file is scored whole. --card writes the result
into the model's card.

From a live swarm nothing is downloaded, and no machine needs to hold the whole model: the text goes from peer to peer
as in training. Training comes first, so a busy swarm takes longer. The run's held-out text must also be on this
machine.
"""

import argparse
import contextlib
import dataclasses
import json
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from swarm.cli.model_options import add_options, check_options, chosen_checkpoint, positive
from swarm.evaluation.offline.card_note import CardNote
from swarm.host.libraries.installation import require
from swarm.host.program import CommandParser, guarded, import_quickly, print_stderr
lazy from swarm.config import RunConfig
lazy from swarm.config.data import BUILTIN_REWARDS, check_encoding
lazy from swarm.data.files.local_files import FilesBelow, LocalFiles
lazy from swarm.data.rewards.reward import Reward, RewardSource
lazy from swarm.errors import ConfigError, HomeError
lazy from swarm.evaluation import held_out_evaluation
lazy from swarm.evaluation.offline import evaluation_report, lm_eval_harness
lazy from swarm.evaluation.offline.chosen_rows import ChosenRows
lazy from swarm.evaluation.offline.given_text import is_run_text, read_given_text
lazy from swarm.home.home import Home
lazy from swarm.home.saved_run import saved_run
lazy from swarm.host.hub.hub_client import use_login_for_data
lazy from swarm.inference.model_target import check_target
lazy from swarm.inference.opened_model import OpenedModel, open_model
lazy from swarm.inference.prompt_format import prompt_format_of_run
lazy from swarm.peer.data.text_consent import check_login_allowed
lazy from swarm.peer.join.run_folder import noted_files

DEFAULT_SEQUENCES = 256
EXAMPLES = 100


def main(argv: Sequence[str] | None = None, *, labels: Sequence[str] | None = None) -> int:
    """The command `swarm evaluate`. `labels` name the model of --compare and the target in the report."""
    parser = make_parser()
    options = parser.parse_args(argv, argparse.Namespace(labels=labels))
    check_options(parser, options)
    if options.card and options.target is None:
        parser.error("--card writes into an export: give it as TARGET")
    options.tasks |= options.reward is not None
    if options.answers is not None and (not options.tasks or options.compare is not None):
        parser.error("--answers writes the answers of --tasks, without --compare")
    if options.answers is not None and not options.answers.expanduser().absolute().parent.is_dir():
        parser.error(f"--answers: there is no folder {options.answers.parent}")
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    check_encoding(options.encoding or "")
    check_target(options.target)
    import_quickly(["swarm.inference.opened_model"])
    with open_model(
        options.target,
        initial_peers=options.initial_peers,
        run_id=options.run_id,
        base=options.base,
        home=options.home,
        device=options.device,
        join_timeout_s=options.join_timeout_s,
        say=print_stderr,
        which=chosen_checkpoint(options),
    ) as asked:
        if options.initial_peers and asked.run is not None and not options.use_hub_login:
            _read_without_login(asked.run, options)
        if asked.run is None and options.eval_data is None and (options.tasks or not options.no_held_out):
            asked, options = with_held_out_text(asked, options)
        found = evaluate(asked, options)
    if options.card:
        evaluation_report.write_into_card(options.target, found)
    if options.json:
        print(json.dumps(found))
    else:
        print("\n".join([f"{asked.what}, {found['seconds']} s", "", *evaluation_report.report_lines(found)]))
    return 0


def _read_without_login(run: RunConfig, options: argparse.Namespace) -> None:
    """A live swarm chooses the data set, and receives its held-out rows. Raises NeedsConsent."""
    use_login_for_data(False)
    if options.eval_data is None and (options.tasks or not options.no_held_out):
        check_login_allowed(run, None)


def with_held_out_text(asked: OpenedModel, options: argparse.Namespace) -> tuple[OpenedModel, argparse.Namespace]:
    """For a model that is not from a run, choose the text on which its fine-tuned version is measured: that of the
    peer's run, if it started from this model. Raises ConfigError."""
    source = asked.metadata.get("base") or options.target.as_posix()  # an adapter is measured like its base
    stored = run_started_from(source, options)
    if stored is None:
        return asked, options
    config, files = stored
    print_stderr(f"measuring on the text that the run {config.run_id} holds out")
    prompt_format = dataclasses.replace(  # the original has not learned the run's objective
        prompt_format_of_run(config, asked.tokenizer, asked.vocabulary),
        has_bidirectional_prompt=asked.prompt_format.has_bidirectional_prompt,
        leading_ids=asked.prompt_format.leading_ids,
    )
    objectives = options.objectives
    if config.model.new_rows and any(phase.spec.has_sentinels for phase in config.phases):
        objectives = objectives or ["causal"]  # the original has no rows for sentinels
    return (
        dataclasses.replace(asked, run=config, files=files, prompt_format=prompt_format),
        argparse.Namespace(**{**vars(options), "data": None, "objectives": objectives}),
    )


def run_started_from(source: str, options: argparse.Namespace) -> tuple[RunConfig, LocalFiles] | None:
    """The run in the home folder with its files, if it began with this model and --data names no other text."""
    if not options.home.expanduser().is_dir():
        return None
    home = Home.open(options.home, exclusive=False)
    if options.run_id is None and home.last_run_id is None:
        return None
    config = saved_run(home, options.run_id)
    files = noted_files(config, home.run_store(config.run_id))
    if config.model.source != source or files is None:
        return None
    return (config, files) if options.data is None or is_run_text(config, files, options.data) else None


def evaluate(asked: OpenedModel, options: argparse.Namespace) -> dict[str, Any]:
    """The results, as --json prints them. Raises SwarmError."""
    began = time.monotonic()
    report = progress_printer(options.interval)
    warnings: list[str] = []
    found: dict[str, Any] = dict(asked.metadata)
    has_text = asked.run is not None or options.data is not None or options.eval_data is not None
    if not has_text and (options.tasks or (options.compare is not None and options.raft is None)):
        raise ConfigError(
            f"{'--tasks' if options.tasks else '--compare'} needs rows to ask",
            why=f"{asked.what} is not from a known run",
            do="give an export of swarm export or a home folder, or name a file with --data",
        )
    if options.lm_eval and asked.folder is None:
        raise ConfigError(
            "lm-evaluation-harness needs an export",
            why="it loads a folder with its own code",
            do="export the model first (swarm export), and give that folder",
        )
    if options.chat_template and not (options.lm_eval and asked.prompt_format.is_chat):
        why = f"{asked.what} does not answer in a chat template" if options.lm_eval else "it is an option of --lm-eval"
        raise ConfigError("--chat-template cannot be used", why=why, do="leave it out")
    if has_text and (options.tasks or options.compare is not None or not options.no_held_out):
        try:
            found |= measure_text(asked, options, report, warnings.append)
        except ConfigError as error:
            if options.raft is None or options.tasks or not options.no_held_out:
                raise
            warnings.append(f"the models are compared only on RAFT: {error.summary}")
    if options.raft is not None:
        found |= measure_raft(asked, options, report, warnings.append)
    if options.lm_eval and asked.folder is not None:
        is_on_local_base = "adapter" in asked.metadata and asked.run is not None and asked.run.model.source is None
        found["lm_eval"] = lm_eval_harness.run_lm_eval(
            asked.folder,
            options.lm_eval,
            base=asked.base if is_on_local_base else None,
            limit=options.questions,
            num_fewshot=options.shots,
            device=options.device,
            as_chat=options.chat_template,
            system_prompt=asked.prompt_format.system_prompt,
        )
        found["lm_eval_chat_template"] = options.chat_template
        if asked.prompt_format.is_chat and not options.chat_template:
            warnings.append("this chat model was scored on plain text; --chat-template scores it in its template")
        if asked.prompt_format.has_bidirectional_prompt:
            causal = "lm-evaluation-harness uses a causal mask"
            warnings.append(CardNote(f"{causal}; this model was trained to read prompts in both directions"))
    if not has_text and not options.no_held_out and options.raft is None and not options.lm_eval:
        warnings.append("nothing was measured, since the model is from no known run: name a text with --data")
    return found | {"warnings": list(dict.fromkeys(warnings)), "seconds": round(time.monotonic() - began, 2)}


def measure_raft(
    asked: OpenedModel,
    options: argparse.Namespace,
    report: Callable[[str, int, int], None],
    warn: Callable[[str], None],
) -> dict[str, Any]:
    """Score the models on RAFT. Raises SwarmError."""
    require("datasets", "--raft")
    from swarm.evaluation.offline.raft_benchmark import OVERLAP
    from swarm.evaluation.offline.raft_benchmark_files import read_tasks
    from swarm.evaluation.offline.raft_report import raft_report
    from swarm.evaluation.offline.task_accuracy import Score

    tasks = read_tasks(options.raft, names=options.raft_tasks, say=warn)
    if options.compare is None:
        found = raft_report(asked, None, tasks, questions_max=options.questions, on_progress=report)
    else:
        with open_compared(asked, options) as (other, names):
            found = names | raft_report(asked, other, tasks, questions_max=options.questions, on_progress=report)
    for note in (*raft_notes([Score(**score) for score in found["raft"]], options.questions), OVERLAP):
        warn(CardNote(note))
    return found


def measure_text(
    asked: OpenedModel,
    options: argparse.Namespace,
    report: Callable[[str, int, int], None],
    warn: Callable[[str], None],
) -> dict[str, Any]:
    """The loss and the answers, or the comparison with another model. Raises SwarmError."""
    found: dict[str, Any] = {}
    file, rows = choose_rows(asked, options, warn)
    if file is not None:
        found["file"] = file
    with open_reward(asked, options, warn) as reward:
        if options.compare is not None:
            return found | compare_models(rows, options, reward, report)
        if options.tasks and not rows.rows:
            raise ConfigError(
                f"{file} has no questions" if file else "the run has no held-out examples of tasks",
                why="it is plain text" if file else "its sources are plain text, or hold nothing out",
                do="leave out --tasks" + (", or name its columns with --prompt-field and --text-field" if file else ""),
            )
        if file is not None and not options.no_held_out:
            found |= rows.loss_report(file, report)
        elif asked.run is not None and not options.no_held_out:
            found |= held_out_evaluation.held_out_report(
                asked.run,
                asked.model,
                asked.tokenizer,
                vocabulary=asked.vocabulary,
                objectives=options.objectives,
                sequences=options.sequences or DEFAULT_SEQUENCES,
                files=text_files(asked, options.data),
                on_progress=report,
            )
            if not (found["held_out"] or options.tasks):
                warn("the run holds out no text that has a loss; --tasks scores the answers to held-out prompts")
        if options.tasks or (file is not None and "held_out" not in found):
            scores, answers = rows.ask(reward, report)
            found["tasks"] = [dataclasses.asdict(score) for score in scores]
            if options.answers is not None:
                write_answers(options.answers, answers)
    return found


def choose_rows(
    asked: OpenedModel, options: argparse.Namespace, warn: Callable[[str], None]
) -> tuple[str | None, ChosenRows]:
    """The name of the file that is scored whole, or None for the run's held-out text; and the rows of either."""
    run = asked.run
    data = options.eval_data or options.data
    is_compared = options.compare is not None
    if run is not None and options.eval_data is None and (data is None or is_run_text(run, asked.files, data)):
        if data is not None:
            print_stderr(f"{data} has the run's text, so only its held-out part is used; --eval-data scores all of it")
        if not (options.tasks or is_compared):
            return None, ChosenRows(asked, {}, [], None, warn)
        return None, ChosenRows.of_run(
            asked,
            text_files(asked, data),
            most=options.examples or EXAMPLES,
            max_tokens=options.max_tokens,
            warn=warn,
            sequences=is_compared * (options.sequences or DEFAULT_SEQUENCES),
        )
    text = read_given_text(
        data,
        run,
        prompt_field=options.prompt_field,
        text_field=options.text_field,
        encoding=options.encoding or "",
        warn=warn,
        is_for_reward=options.reward is not None,
    )
    if run is not None and (trained := text.count_trained(run, asked.files)):
        share = f"{trained:,} of these {len(text.samples):,} rows"
        warn(CardNote(f"the run has trained on {share}, which flatters the model"))
    return text.name, ChosenRows.of_file(
        asked, text, most=options.examples, sequences=options.sequences, max_tokens=options.max_tokens, warn=warn
    )


def open_reward(
    asked: OpenedModel, options: argparse.Namespace, warn: Callable[[str], None]
) -> contextlib.AbstractContextManager[Reward | None]:
    """Open the reward of --reward, or the run's if it is built in. Code runs only if the user names it. Raises
    SwarmError."""
    own = asked.run.all_phases()[0].reward if asked.run is not None else None
    name = options.reward or (own if own in BUILTIN_REWARDS else None)
    if own and name is None and (options.tasks or options.compare is not None):
        warn(CardNote(f"answers were compared exactly. To use the run's reward, add --reward {own}"))
    if name is None:
        return contextlib.nullcontext()
    reward = Reward(RewardSource.read(name))
    reward.start()
    return contextlib.closing(reward)


def compare_models(
    rows: ChosenRows, options: argparse.Namespace, reward: Reward | None, report: Callable[[str, int, int], None]
) -> dict[str, Any]:
    """Score the model beside the one of --compare. Raises SwarmError."""
    with open_compared(rows.model, options) as (other, names):
        card = rows.compare_with(
            other, reward, report, is_scored=options.tasks or reward is not None, is_original=not options.compare
        )
    return names | {"comparison": card.model_dump(include={"scores", "samples", "warnings", "verdict"})}


@contextlib.contextmanager
def open_compared(asked: OpenedModel, options: argparse.Namespace) -> Iterator[tuple[OpenedModel, dict[str, Any]]]:
    """The model of --compare, and the fields of the report that name both models. Raises SwarmError."""
    original = options.base or asked.original
    if not (options.compare or original):
        raise ConfigError(
            "the original of this model is not known",
            why="it is neither on the hub, nor the frozen base of a run in the home folder",
            do="name its folder: --compare FOLDER",
        )
    other = Path(options.compare or str(original))
    labels = ["original", "trained"]
    if options.labels:
        labels = list(options.labels)
    elif options.compare:
        labels = [other.name, options.target.name if options.target else "swarm"]
        labels = labels if len({label[:11] for label in labels} - {""}) == 2 else ["other", "this"]
    revision = None
    if not options.compare and asked.run is not None and original == asked.run.model.source:
        revision = asked.run.model.revision
    with open_model(other, revision=revision, home=options.home, device=options.device, say=print_stderr) as opened:
        yield opened, {"compared_with": opened.what, "labels": labels}


def write_answers(path: Path, answers: Sequence[dict[str, Any]]) -> None:
    """Write the answers as JSON Lines. Raises HomeError."""
    try:
        path.expanduser().write_text("".join(json.dumps(answer) + "\n" for answer in answers), encoding="utf-8")
    except OSError as error:
        raise HomeError(f"cannot write {path}", why=error.strerror or "", do="check --answers") from None


def text_files(asked: OpenedModel, folder: str | None) -> LocalFiles:
    """The files that a model's run may read: those below `folder`, or by default the model's own `files`. Raises
    ConfigError for a run from the network that asks for files: a live swarm would get to see them."""
    assert asked.run is not None
    files = asked.files if folder is None else FilesBelow(asked.run, Path(folder))
    problem = files.problem()
    if problem is not None:
        do = (
            "name its folder: --data FOLDER, or the run's home folder: --home DIR; or measure without the run's text:"
            " --no-held-out, and no --tasks"
        )
        raise ConfigError(problem.what, why=problem.why, do=do)
    return files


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
        "--sequences",
        type=positive,
        metavar="N",
        help=f"limit on the sequences of each source ({DEFAULT_SEQUENCES} held-out ones, or all of a file)",
    )
    parser.add_argument(
        "--objectives", nargs="+", default=[], metavar="NAME", help="measure these: causal, prefix, ul2 (the run's own)"
    )
    parser.add_argument(
        "--data",
        metavar="PATH",
        help="a file or folder to score whole; or where the run's text is on this machine. A live swarm's peers can"
        " read it",
    )
    parser.add_argument(
        "--use-hub-login", action="store_true", help="send a live swarm the rows of a data set that needs your login"
    )
    parser.add_argument("--eval-data", metavar="PATH", help="score all of it, even if it is the run's text")
    parser.add_argument("--prompt-field", metavar="NAME", help="column of the prompts in that file")
    parser.add_argument("--text-field", metavar="NAME", help="column of the answers, or of the text, in that file")
    parser.add_argument("--encoding", metavar="NAME", help="of that file, unless it is UTF-8 (the run's, or detected)")
    parser.add_argument(
        "--compare",
        nargs="?",
        const="",
        metavar="MODEL",
        help="show scores and answers beside those of another model (the original)",
    )
    parser.add_argument("--no-held-out", action="store_true", help="skip the loss on held-out text")
    parser.add_argument("--tasks", action="store_true", help="generate answers to chats and tasks, and score them")
    parser.add_argument(
        "--examples",
        type=positive,
        metavar="N",
        help=f"limit on the rows of each source ({EXAMPLES} held-out ones, or all of a file)",
    )
    parser.add_argument(
        "--reward",
        metavar="NAME",
        help="how answers are scored: exact, number, regex, json, or FILE.py:FUNCTION (the run's, or exact)",
    )
    parser.add_argument(
        "--max-tokens", type=positive, metavar="N", help="limit on an answer (about twice the reference's length)"
    )
    parser.add_argument("--answers", type=Path, metavar="FILE", help="write each answer and its reward as JSON lines")
    parser.add_argument(
        "--raft",
        metavar="FOLDER",
        help="run RAFT as in HELM: a folder with its files; or for the hub, ought/raft or HELM's instructions file",
    )
    parser.add_argument("--raft-tasks", nargs="+", default=[], metavar="TASK", help="run only these RAFT tasks")
    parser.add_argument("--lm-eval", nargs="+", metavar="TASK", help="tasks of lm-evaluation-harness, on an export")
    parser.add_argument("--chat-template", action="store_true", help="ask lm-eval tasks in the model's chat template")
    parser.add_argument("--shots", type=int, metavar="N", help="few-shot examples for lm-evaluation-harness")
    parser.add_argument(
        "--questions", type=positive, metavar="N", help="use only N questions per RAFT trial or lm-eval task"
    )
    parser.add_argument("--card", action="store_true", help="write the table into the model card of TARGET, an export")
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    parser.add_argument("--interval", type=float, default=3.0, metavar="S", help="seconds between progress reports (3)")
    return parser
