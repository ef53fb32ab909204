"""The last step of `swarm start --recipe`: RAFT for the trained model and for its original."""

import argparse
import contextlib
import gc
import shlex
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from swarm.cli import evaluate
from swarm.config import PeerConfig
from swarm.config.data import TASK_FORMATS
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.run_lookup import runs_of_file
from swarm.home.saved_run import saved_run
from swarm.host.libraries.installation import require
from swarm.host.own_process import own_process
from swarm.host.program import print_stderr, start_words
from swarm.launch.chosen_text import choose_data
from swarm.launch.from_model import find_run_file
from swarm.store.models import stored_progress

ON_HUB = "ought/raft"
SKIP = "none"
LABELS = ("original", "trained")
COMPARED_ROWS = "16"
"""The rows that are compared of each source. They are few, since the run's own scorecard has compared the models on
them already"""
READ_S = 120.0
_READ_RAFT = """
import sys
from swarm.errors import SwarmError
from swarm.evaluation.offline.raft_benchmark_files import read_tasks
try:
    read_tasks(sys.argv[1], say=print)
except SwarmError as error:
    sys.exit(error.summary)
"""


def add_raft_option(parser: argparse.ArgumentParser) -> None:
    text = f"with --recipe: RAFT's files for the final score, as in swarm evaluate, or {SKIP} (default: {ON_HUB})"
    parser.add_argument("--raft", metavar="PATH", help=text)


def take_raft_option(arguments: Sequence[str]) -> tuple[str | None, list[str]]:
    """The value of `--raft`, which is no option of a peer, and the other arguments."""
    parser = argparse.ArgumentParser(start_words("start"), add_help=False, allow_abbrev=False)
    add_raft_option(parser)
    options, others = parser.parse_known_args(arguments)
    return options.raft, others


def checked_raft_source(config: PeerConfig, source: str | None) -> str | None:
    """Where RAFT is read from, or None if it is not run. Raises SwarmError now rather than after days of training."""
    if source is not None and not config.recipe:
        raise ConfigError("--raft needs --recipe", do="score any other run afterwards, with swarm evaluate --raft")
    if not config.recipe or source == SKIP:
        return None
    require("datasets", "RAFT")
    if source is not None and source != ON_HUB and not Path(source).expanduser().exists():
        raise ConfigError(f"there is no file or folder {source}", do=f"check --raft, or skip the score: --raft {SKIP}")
    source = source or ON_HUB
    print_stderr("reading RAFT, with which the run ends ...")
    if problem := _problem_of(source):
        do = f"name its files with --raft FOLDER, or skip the score: --raft {SKIP}"
        if _is_new_run(config):
            raise ConfigError("the run ends with RAFT, which cannot be read", why=problem, do=do)
        print_stderr(f"warning: the run ends with RAFT, which cannot be read: {problem}. To avoid that, {do}")
    return source


def _problem_of(source: str) -> str:
    """Empty if RAFT can be read. Another process tries it, since this one must not start threads before it forks."""
    reader = own_process("-c", _READ_RAFT, source)
    try:
        done = subprocess.run(**reader, capture_output=True, text=True, timeout=READ_S, check=False)
    except subprocess.TimeoutExpired:
        return "the hub does not answer"
    return done.stderr.strip().rpartition("\n")[2] if done.returncode else ""


def _is_new_run(config: PeerConfig) -> bool:
    home = Path(config.home).expanduser().absolute()
    file, _ = find_run_file(config, home, choose_data(config))
    return file is None or not runs_of_file(file.path, home)


def score_complete_run(config: PeerConfig, source: str) -> None:
    """Print the scores if the peer has completed its run. A failure is only reported, since training has succeeded."""
    home = Home.open(Path(config.home), exclusive=False)
    if home.last_run_id is None:
        return
    run = saved_run(home, None)
    is_recipe = any(source.format in TASK_FORMATS for source in run.sources.values()) or run.objective.has_prefix
    if not is_recipe or not stored_progress(home.run_store(run.run_id), run, is_quick=True).is_complete:
        return
    original = [] if run.model.source else [str(config.model)]
    words = [str(home.path), "--raft", source, "--compare", *original, "--no-held-out"]
    words += ["--sequences", COMPARED_ROWS, "--examples", COMPARED_ROWS]
    if config.device not in ("auto", "all"):
        words += ["--device", config.device]
    print_stderr(
        f"scoring RAFT before and after; Ctrl+C skips it. To repeat it: {start_words('evaluate')} {shlex.join(words)}"
    )
    for number in (signal.SIGINT, signal.SIGTERM):  # the peer has replaced their handlers
        signal.signal(number, signal.default_int_handler)
    gc.collect()  # the trainer's tensors
    with contextlib.redirect_stdout(sys.stderr if config.ui == "json" else sys.stdout):
        evaluate.main(words, labels=LABELS)
