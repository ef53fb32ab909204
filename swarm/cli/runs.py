"""swarm runs: list the runs in your home folder, or delete one to free its disk space.

    swarm runs
    swarm runs compare chats-68be chats-07
    swarm runs delete chats-68be        the start of an id is enough

Below each run are the settings in which it differs from the others. Other commands take an id as --run-id.
Deleting a run that you own also withdraws it from your group and from its mailbox.
"""

import argparse
import contextlib
import hashlib
import json
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from swarm.checkpoint.scores.validation_record import change_of, read_validations
from swarm.config import RunConfig
from swarm.config.describe import DERIVED_KEYS, differing_settings, format_setting, model_name
from swarm.errors import ConfigError, DiskFull, HomeError, SwarmError, one_line
from swarm.events import Validation
from swarm.home.control_socket import NotRunning, ask_peer
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import find_run_id, saved_run, saved_runs, stored_run_ids
from swarm.host.files import remove_folder
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.program import CommandParser, confirm, guarded, print_stderr, print_wrapped, runnable, start_words
from swarm.host.system import shell_word
from swarm.launch.unused_models import freed_with_run
from swarm.store.adapter_base import PLAIN_BASES, base_paths, keep_only_base, kept_store
from swarm.store.models import stored_progress
from swarm.ui.journal import json_safe
from swarm.ui.status import fold_fields, score_fields
from swarm.ui.stored_run import stored_ending
from swarm.units import format_bytes, printable
lazy from swarm.groups.owner_boards import withdraw_from_group
lazy from swarm.launch.run_files import given_epochs
lazy from swarm.network.wire.keys import Keypair
lazy from swarm.peer.join.run_folder import is_only_copy_of_base
lazy from swarm.peer.result.result_file import load_result
lazy from swarm.peer.run_survey import survey_run

_ASK_PEERS_S = 3.0
_MAX_SETTINGS_SHOWN = 6
_FIRST_SETTINGS = (
    "files",
    "data version",
    "learning_rate",
    "rank",
    "epochs",
    "total_tokens",
    "sequence_length",
    "batch_sequences",
    "seed",
    "system_prompt",
)
_NOT_SETTINGS = (*DERIVED_KEYS, "name", "model.source", "tokenizer", "extras_digest", "extras_bytes")


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    folder = options.home.expanduser().absolute()
    if options.action == "list" and options.run is not None:
        raise ConfigError("swarm runs list takes no run", do=f"swarm status --run-id {shell_word(options.run)}")
    chosen = [find_run_id(folder, start) for start in (options.run, *options.others) if start]
    if options.action == "delete":
        if len(chosen) != 1:
            raise ConfigError("swarm runs delete needs a run, and only one", do="swarm runs lists the ids")
        return delete_run(folder, chosen[0], is_confirmed=options.yes)
    rows = list_runs(folder, chosen)
    if options.json:
        print(json.dumps(json_safe(rows)))
    elif not rows:
        print(runnable(f"There are no runs in {folder}. Start one with: swarm start MODEL DATA"))
    else:
        run_ids = chosen[::-1] or [row["run_id"] for row in rows]
        footer = _verdicts(folder, run_ids) if options.action == "compare" else _disk_advice(folder)
        print_wrapped("\n".join([*_format_runs(rows), "", *footer]), sys.stdout)
    return 0


def list_runs(home: Path, chosen: Sequence[str] = ()) -> list[dict[str, Any]]:
    """A row for each run, or each `chosen` one, the most recently used one first. Unreadable ones come last."""
    runs = [run for run in saved_runs(home) if not chosen or run.run_id in chosen]
    status = _peer_status(home)
    rows = [_describe_run(run, home, status) for run in runs]
    versions = [_data_version(run, RunStore.of(home, run.run_id)) for run in runs]
    for row, settings, version in zip(rows, differing_settings(runs), versions, strict=True):
        row["settings"] = {key: value for key, value in settings.items() if key not in _NOT_SETTINGS}
        if version and len(set(versions)) > 1:
            row["settings"]["data version"] = version
    has_same_lengths = len({row["total_tokens"] for row in rows}) == 1
    for row, run in zip(rows, runs, strict=True):
        if has_same_lengths:
            row["settings"].pop("train.total_tokens", None)
            continue
        row["settings"]["train.total_tokens"] = row["total_tokens"]
        if row["total_tokens"] == run.train.total_tokens and (epochs := given_epochs(home, run)):
            row["settings"]["epochs"] = epochs
    damaged = sorted(set(chosen or stored_run_ids(home)) - {run.run_id for run in runs})
    return rows + [{"run_id": name, "state": "damaged", "bytes": _run_bytes(home, name)} for name in damaged]


def delete_run(home: Path, run_id: str, *, is_confirmed: bool) -> int:
    store = RunStore.of(home, run_id)
    based = _run_whose_base_stays(home, run_id)
    plain_base = home / PLAIN_BASES / run_id
    kept = base_paths(store, based) if based else []
    deleted = [*_run_folders(home, run_id), plain_base, *freed_with_run(home, run_id)[0]]
    size = format_bytes(max(0, folder_bytes(deleted, exclusive=True) - folder_bytes(kept, exclusive=True)))
    _refuse_if_running(home, run_id)
    if not (is_confirmed or sys.stdin.isatty()):
        raise ConfigError(f"{run_id} was not deleted", why="there is no terminal to ask on", do="add --yes")

    def agrees(copies: str) -> bool:
        print_stderr(f"This deletes the checkpoints of {run_id} ({size}).\nExports and your own files stay.{copies}")
        return is_confirmed or confirm("Delete it?")

    if not _withdraw(Home.open(home, exclusive=False), run_id, agrees):
        print("nothing was deleted")
        return 1
    with contextlib.ExitStack() as stack:
        try:
            locked = stack.enter_context(Home.open(home))  # so that no peer starts meanwhile
        except HomeError:
            if not _peer_status(home):
                raise
            locked = None
            _refuse_if_running(home, run_id)
        try:
            models, run_files = freed_with_run(home, run_id)
            for file in run_files:
                file.unlink()
            remove_folder(plain_base)
            if based:
                keep_only_base(store, based)
            for folder in filter(Path.exists, [*_run_folders(home, run_id), *models]):
                shutil.rmtree(folder)
        except OSError as error:
            raise HomeError(f"cannot delete all of {run_id}", why=one_line(error), do="check permissions") from None
        if locked is not None and locked.last_run_id == run_id:
            _choose_last_run(locked)
    print(f"deleted {run_id}, and freed {size}")
    if based:
        folder = kept_store(home, run_id).folder
        print(f"Its frozen base stays, since an exported adapter may need it. If you have none, delete {folder}")
    return 0


def _run_whose_base_stays(home: Path, run_id: str) -> RunConfig | None:
    """The run, if an adapter may have been exported, and nothing else has its base."""
    store = RunStore.of(home, run_id)
    with contextlib.suppress(SwarmError):  # a base cannot be loaded without the config
        run = saved_run(Home.open(home, exclusive=False), run_id)
        if run.shares_base and not store.no_adapter_export.exists() and is_only_copy_of_base(run, store):
            return run
    return None


def _choose_last_run(home: Home) -> None:
    try:
        home.remember_run(next((other.run_id for other in saved_runs(home.path)), None))
    except DiskFull as error:
        print_stderr(f"warning: name the run with --run-id at your next start: {error.summary}")


def _withdraw(home: Home, run_id: str, agrees: Callable[[str], bool]) -> bool:
    """Return whether the user `agrees`, given a note about other copies. If so, a run of theirs is withdrawn."""
    try:
        run = saved_run(home, run_id)
        me = Keypair(home.key_bytes()).peer_id
        if run.access is None or run.access.owner != me:
            result = load_result(home.run_store(run_id), run) if run.access else None
            return agrees(" Its owner may lack this finished model." if result and not result.signature else "")
        with survey_run(home, run, timeout_s=_ASK_PEERS_S, collects=False) as survey:
            if not agrees(" Friends keep their copies; one in a mailbox is deleted."):
                return False
            if survey.mailbox is not None:
                survey.mailbox.withdraw(print_stderr)
            withdraw_from_group(home, run_id, print_stderr)
            return True
    except SwarmError as error:  # a damaged run or a full disk must not prevent the deletion
        return agrees(f" A group or a mailbox may keep offering the run: {error.summary}")


def _refuse_if_running(home: Path, run_id: str) -> None:
    """A peer that is still starting has not said yet which run it takes. A waiting follower reports no run id."""
    if _peer_status(home).get("run_id") in (run_id, ""):
        raise SwarmError(f"{run_id} was not deleted", why="a peer is using it", do="stop it first: swarm stop")


def _peer_status(home: Path) -> dict[str, Any]:
    with contextlib.suppress(NotRunning):
        return ask_peer(home, "status")
    return {}


def _run_folders(home: Path, run_id: str) -> list[Path]:
    """With `--device all`, the peer of each further GPU has its own copy."""
    return [*home.glob(f"gpu-[0-9]*/runs/{run_id}"), home / "runs" / run_id]


def _run_bytes(home: Path, run_id: str) -> int:
    return folder_bytes(_run_folders(home, run_id))


def _describe_run(run: RunConfig, home: Path, status: dict[str, Any]) -> dict[str, Any]:
    store = RunStore.of(home, run.run_id)
    stored = stored_progress(store, run, is_quick=True)
    ending = stored_ending(run, Home.open(home, exclusive=False), stored)
    record = read_validations(store)
    state = "complete" if stored.is_complete else "stopped"
    percent = stored.percent
    if status.get("run_id") == run.run_id and not status["complete"]:
        state = status["activity"]["state"]
        now = status["progress"]
        percent = min(100, 100 * now["swarm_tokens"] // max(1, now["total_tokens"])) if now else percent
    return {
        "run_id": run.run_id,
        "model": model_name(run),
        "state": state,
        "percent": percent,
        "tokens": stored.tokens,
        "total_tokens": stored.total_tokens,
        "bytes": _run_bytes(home, run.run_id),
        "score": score_fields(record.curve if record else (), ending),
        "validation": record and record.newest.as_json(),
    }


def _data_version(run: RunConfig, store: RunStore) -> str:
    """A short name that differs between runs on different versions of the same files."""
    if stamps := store.text_files.read(bytes):
        return hashlib.sha256(stamps).hexdigest()[:6]
    return run.text_digest[:6]  # only a fallback, since it also depends on the run's settings


def _format_runs(rows: list[dict[str, Any]]) -> Iterator[str]:
    width = shutil.get_terminal_size().columns - 4
    for row in rows:
        state = f"{row['state']} at {row['percent']} %" if row.get("percent", 100) < 100 else row["state"]
        yield f"{row['run_id']}  {state}  {format_bytes(row['bytes'])}"
        for fields in (row.get("score"), row.get("model") and [row["model"], *_setting_fields(row["settings"])]):
            if fields:
                yield from (f"    {line}" for line in fold_fields("  ".join(map(printable, fields)), width).split("\n"))


def _verdicts(home: Path, run_ids: Sequence[str]) -> Iterator[str]:
    """Judges the first run against each other one, by the rule of the scorecard."""
    name, *others = run_ids
    own = _exported_result(home, name)
    for other in others:
        theirs = _exported_result(home, other)
        if own is None or theirs is None:
            reason = f"{other if own else name} has no held-out result here"
        # what follows a dash in a digest says only for how many of the rows there was time
        elif len({(one.held_out.partition("-")[0], one.ranks_pairs) for one in (own, theirs)}) > 1:
            reason = "they were measured on different rows or tokens"
        else:
            change = change_of(theirs, own)
            is_clear = change in ("better", "worse")
            yield (
                f"Verdict: {name} is {change} than {other}."
                if is_clear
                else f"Verdict: {change} from {other} to {name}."
            )
            continue
        yield f"No verdict, since {reason}. To measure both:"
        yield f"  {start_words('evaluate')} " + shlex.join([f"{home}/runs/{name}", "--compare", f"{home}/runs/{other}"])


def _exported_result(home: Path, run_id: str) -> Validation | None:
    record = read_validations(RunStore.of(home, run_id))
    if record is None or not record.newest.swarm_tokens:
        return None
    return record.best if record.prefers_best else record.newest


def _disk_advice(home: Path) -> Iterator[str]:
    yield "To free the space of a run: swarm runs delete ID"
    if cached := folder_bytes([home / "cache"], exclusive=True):
        yield f"{home / 'cache'} ({format_bytes(cached)}) can be deleted while no peer runs."
    if models := folder_bytes([home / "models"]):
        yield f"{home / 'models'} ({format_bytes(models)}) has base models that runs and adapters may need."


def _setting_fields(settings: dict[str, Any]) -> list[str]:
    """The usual options come first, since most other settings follow from them."""
    named = [(key.rpartition(".")[2], value) for key, value in settings.items() if value not in (None, "", [], {})]
    named.sort(key=lambda one: (*_FIRST_SETTINGS, one[0]).index(one[0]))
    fields = list(dict.fromkeys(f"{name} {format_setting(value)}" for name, value in named))
    more = len(fields) - _MAX_SETTINGS_SHOWN
    return fields[:_MAX_SETTINGS_SHOWN] + ([f"and {more} more (--json)"] if more > 0 else [])


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("runs", __doc__)
    parser.add_argument(
        "action", nargs="?", choices=("list", "compare", "delete"), default="list", help="what to do (list)"
    )
    parser.add_argument("run", nargs="?", metavar="RUN", help="a run's id, or the start of it")
    parser.add_argument("others", nargs="*", metavar="OTHER", help="the runs to compare it with")
    parser.add_argument("--yes", action="store_true", help="delete without asking")
    parser.add_argument("--json", action="store_true", help="print the list as JSON, with all differing settings")
    parser.add_home()
    return parser
