"""swarm run: change the run that you have started, for all its peers.

    swarm run set --learning-rate 1e-4
    swarm run set --total-tokens 50M      also continues a run that has ended
    swarm run add-text more.jsonl         adds to the shared text
    swarm run texts                       lists the members' own texts
    swarm run texts ada --limit 2M        counts only this many of its tokens
    swarm run without ada                 goes on without an absent member
    swarm run stop
    swarm run stop --decay                first lowers the learning rate
    swarm run rollback                    lists the versions that you have kept
    swarm run rollback --to 120

The command first asks the mailbox and the live peers how far they are. Only a rollback discards their work.
A change is signed with your key, and takes effect with the next round. Peers that are offline receive it when they
return. The model card of an export lists all changes.
"""

import argparse
import functools
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from swarm.errors import ConfigError, did_you_mean
from swarm.home.control_socket import text_states
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.program import CommandParser, add_join_timeout, can_ask, confirm, guarded, print_wrapped, runnable
from swarm.store.model_bundle import keep_checkpoint
from swarm.units import format_count, format_time_left, parse_count, parse_number
lazy from swarm.averaging.decisions.finality import total_tokens
lazy from swarm.averaging.state.control import NO_CHANGES, AddedText, Changes
lazy from swarm.checkpoint.amendment_file import (
    KeptVersion,
    amendment_lock,
    kept_versions,
    load_amendment,
    next_amendment,
    save_amendment,
)
lazy from swarm.cli.support.current_run import current_run
lazy from swarm.cli.support.run_length import check_length, decayed_length, untrained_sources
lazy from swarm.config import RunConfig
lazy from swarm.config.data import TASK_FORMATS
lazy from swarm.network.wire.keys import Keypair
lazy from swarm.peer.join.run_folder import resolve_base_folder
lazy from swarm.peer.run_survey import RunSurvey, is_running, survey_own_peer, survey_run, tell_peers
lazy from swarm.private_data.plan import TextPlan, with_added_text
lazy from swarm.private_data.text_limits import describe_texts, limit_text
lazy from swarm.shared_data.added_text import NewText
lazy from swarm.shared_data.text_addition import TextAddition
lazy from swarm.shared_data.text_origin import describe_readers, describe_shared_files
lazy from swarm.store.model_bundle import export_command

MAX_AMENDED_TOKENS = 10**15
TEXT_ACTIONS = ("texts", "without")
ACTIONS = ("set", "add-text", *TEXT_ACTIONS, "stop", "rollback")
OTHER_ACTIONS = {
    ("pause",): "to pause your own peer, use: swarm pause",
    (
        "resume",
        "continue",
    ): "to resume your peer, use: swarm resume; for a run that has ended: swarm run set --total-tokens N",
    ("extend", "shorten"): "to change the length, use: swarm run set --total-tokens N",
    ("end", "finish", "cancel"): "to end the run, use: swarm run stop",
    ("start", "new"): "to start a run, use: swarm start",
    ("status", "show"): "to see the progress, use: swarm status",
    ("list", "delete", "compare"): "for stored runs, use: swarm runs",
}
"""Actions that people expect here, and where to find them"""


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_intermixed_args(argv)
    changes_schedule = options.learning_rate is not None or options.total_tokens is not None
    if options.action == "set" and not changes_schedule:
        parser.error("set needs --learning-rate or --total-tokens")
    if options.action in ("stop", *TEXT_ACTIONS) and changes_schedule:
        parser.error(f"{options.action} takes neither --learning-rate nor --total-tokens")
    if options.action != "rollback" and options.to is not None:
        parser.error("--to is for rollback")
    if options.action == "rollback" and options.to is None and changes_schedule:
        parser.error("rollback needs --to; without options it lists the versions")
    if (options.action == "texts" and options.path is not None) != (options.limit is not None):
        parser.error("to limit a text: swarm run texts NAME --limit N")
    if options.action == "without" and options.path is None:
        parser.error("without needs a member's name")
    if options.action not in TEXT_ACTIONS and (options.action == "add-text") != (options.path is not None):
        parser.error("add-text needs a file, a folder or a pattern" if options.path is None else "PATH is for add-text")
    if options.action != "add-text" and (options.source or options.all_files):
        parser.error("--source and --all-files are for add-text")
    if options.action != "stop" and options.decay is not None:
        parser.error("--decay and --no-decay are for stop")
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    home, config = current_run(options.home, options.run_id)
    if options.action == "texts" and options.path is None:
        amendment = load_amendment(home.run_store(config.run_id))
        states = {text["id"]: text["state"] for text in text_states(home.path, config.run_id)}
        print(describe_texts(config, amendment.texts if amendment else [], states))
        return 0
    _check_may_amend(config, Keypair(home.key_bytes()).peer_id)
    if is_running(home, config):  # that peer follows the others and the mailbox
        return _amend(options, home, config, survey_own_peer(home, config))
    with survey_run(home, config, timeout_s=options.join_timeout_s, collects=not options.check) as survey:
        return _amend(options, home, config, survey)


def _amend(options: argparse.Namespace, home: Home, config: RunConfig, survey: RunSurvey) -> int:
    store = home.run_store(config.run_id)
    keypair = Keypair(home.key_bytes())
    rollback = None
    if options.action == "rollback":
        kept = kept_versions(store, config)
        _check_may_roll_back(config, kept)
        if options.to is None:
            print(_table(kept), runnable("swarm run rollback --to VERSION returns all peers to one of them"), sep="\n")
            return 0
        rollback = _find_version(kept, options.to)
    before = load_amendment(store)
    changes = before.changes if before else NO_CHANGES
    added_text = None
    length = options.total_tokens
    texts = None
    plan = TextPlan(before.texts if before else [], total_tokens(config, changes))
    tokens = survey.furthest_tokens(store, config)
    is_stopped = False if length or options.action == "add-text" else None
    records: dict[Path, bytes] = {}
    if options.action == "add-text":
        if (added := _add_text(options, config, store, changes, plan, tokens=tokens)) is None:
            print("Nothing was changed; without --check the text is added")
            return 0
        added_text, (texts, length), records = added
    elif options.action in TEXT_ACTIONS:
        (texts, length), description = limit_text(config, plan, options.path, options.limit or 0, tokens=tokens)
        print(runnable(description))
    elif options.action == "stop":
        tokens = max(tokens, survey.trained_tokens)
        length = _offer_decay(options, config, changes, tokens=tokens, seconds_left=survey.seconds_left)
        is_stopped = length is None
    elif length is not None:
        _confirm_length(options, config, changes, length, tokens=tokens)
        print(f"The run has trained {tokens:,} tokens, which is {100 * tokens // length} % of this length")
    amend = functools.partial(
        next_amendment,
        keypair,
        config,
        learning_rate=options.learning_rate,
        total_tokens=length,
        is_stopped=is_stopped,
        rollback=rollback,
        added_text=added_text,
        texts=texts,
    )
    planned = amend(before).changes
    planned.applied_to(config)  # raises ConfigError if the length does not fit the run's phases
    if options.check:
        print(f"Nothing was changed; without --check: {planned.describe(changes)}")
        return 0
    replaced = keep_checkpoint(store, kept[-1].path) if rollback is not None else None
    # With these on record, the owner does not sign an earlier model, even if the checkpoints get lost.
    stopped_tokens = 0 if rollback is not None else survey.tokens_at_stop(store, config)
    with amendment_lock(store):
        before = load_amendment(store)  # the owner's peer may have signed another one meanwhile
        amendment = amend(before)
        if amendment.changes.is_stopped and stopped_tokens:
            records |= store.stopped_file(amendment.changes.number, stopped_tokens)
        save_amendment(store, amendment, records)
    print(f"{config.run_id}: {amendment.changes.describe(before.changes if before else NO_CHANGES)}")
    if replaced is not None:
        print(f"The model after {kept[-1].tokens:,} tokens is kept: {runnable(export_command(replaced))}")
    resume = runnable("swarm peer") + ("" if config.run_id == home.last_run_id else f" --run-id {config.run_id}")
    if survey.is_running:
        print("Your peer notifies the others; it takes effect with the next round")
    elif added_text is not None:
        print(f"It takes effect when you start your peer: {resume}. If the run has ended, friends start theirs again")
    elif rollback is None and survey.observer and (told := tell_peers(survey.observer, amendment)):
        print(f"Notified {told} peer{'s' * (told != 1)}; the change takes effect with the next round")
        if amendment.changes.is_stopped:
            print(f"They have trained about {survey.live_tokens:,} tokens. To fetch that model, run: {resume}")
    else:
        print(f"It takes effect when you start your peer: {resume}")
    if survey.mailbox is not None:
        survey.mailbox.deposit_changes(print)
    return 0


def _confirm_length(
    options: argparse.Namespace, config: RunConfig, changes: Changes, length: int, *, tokens: int
) -> None:
    """Raises ConfigError for a length that ends the run at once, unless a person confirms it."""
    try:
        check_length(config, changes, length, tokens=tokens)
    except ConfigError as error:
        if not can_ask():
            raise
        print_wrapped(f"warning: {error.summary}. A larger --total-tokens, such as 50M, continues it")
        if not options.check and not confirm("End the run?"):
            raise ConfigError("the length was not changed", do=error.do) from None


def _offer_decay(
    options: argparse.Namespace, config: RunConfig, changes: Changes, *, tokens: int, seconds_left: float | None
) -> int | None:
    """The run's new length if the owner wants a short decay, and None for an immediate stop."""
    untrained = untrained_sources(config, changes, tokens=tokens)
    if untrained and not options.decay:
        tasks = {name for name, source in config.sources.items() if source.format in TASK_FORMATS}
        what = "no task" if tasks and tasks.issubset(untrained) else "not every source"
        print_wrapped(f"warning: {what} has been trained yet: the phase with {', '.join(untrained)} has not begun")
    if options.decay is False:
        return None
    try:
        length = decayed_length(config, changes, tokens=tokens)
    except ConfigError:
        if options.decay:
            raise
        return None
    cost = f"{format_count(length - tokens)} more tokens"
    if seconds_left:
        share = (length - tokens) / (total_tokens(config, changes) - tokens)
        cost += f", or about {format_time_left(share * seconds_left)}"
    if untrained:
        print_wrapped(f"A decay of the learning rate trains the last phase now. It takes {cost}.")
    else:
        print_wrapped(f"A short decay of the learning rate usually improves the model. It takes {cost}.")
    if options.decay:
        return length
    if can_ask() and not options.check:
        return length if confirm("Decay before stopping?") else None
    print_wrapped("To get it, also after a stop, use: swarm run stop --decay")
    return None


def _add_text(
    options: argparse.Namespace, config: RunConfig, store: RunStore, before: Changes, listed: TextPlan, *, tokens: int
) -> tuple[AddedText, TextPlan, dict[Path, bytes]] | None:
    """Read the files of `add-text` and print what will happen. Returns the text, the run's new plan and the records
    of the files, or None with --check. `tokens`: the run's progress."""
    warn = functools.cache(lambda text: print(f"warning: {text}", file=sys.stderr))
    earlier = before.added_text
    share = next((text.share for text in listed.texts if text.is_shared), 1.0)
    if options.total_tokens is not None and options.total_tokens <= tokens:
        raise ConfigError(
            "the run would end before it has read the new text",
            why=f"it has {tokens:,} tokens already",
            do="give a larger --total-tokens, or leave it out",
        )
    added_digest = earlier.digest if earlier else ""
    with TextAddition(config, store, source=options.source, added_digest=added_digest) as addition:
        found = addition.read(options.path, all_files=options.all_files, warn=warn)
        if found.text is None:
            why = _left_out(found) or "it is empty"
            raise ConfigError(f"{options.path} has no text that is new to the run", why=why, do="name other files")
        base = resolve_base_folder(config, store, None)
        plan = addition.plan(tokens=tokens, total_tokens=listed.total_tokens, shared_share=share, base=base, warn=warn)
        length = options.total_tokens or plan.total_tokens
        lines = {
            "shared": describe_shared_files([shard.name for shard in found.files], found.text.train_bytes),
            "readers": describe_readers(config),
            "left out": _left_out(found),
            "training": f"{format_count(length - tokens)} more tokens, {plan.share:.0%} of them from the new text. The "
            "learning rate returns to its peak, and falls until the new end",
            "held out": "stays the same, so validation figures remain comparable. They do not measure the new text",
        }
        print("\n".join(f"  {name:<9} {text}" for name, text in lines.items() if text))
        if options.check:
            return None
        size = (earlier.size if earlier else 0) + found.text.train_bytes
        texts = with_added_text(config, listed.texts, share=plan.share, left=length - tokens)
        added = AddedText(digest=addition.publish(), size=size, restart_tokens=tokens)
        return added, TextPlan(texts, length), addition.records()


def _left_out(found: NewText) -> str:
    counts = [
        (found.known_files, "file", "that the run has"),
        (found.known_samples, "sample", "that the run has"),
        (found.held_out_lines, "line", "of the held-out text"),
    ]
    return "; ".join(f"{count:,} {noun}{'s' * (count != 1)} {rest}" for count, noun, rest in counts if count)


def _check_may_amend(config: RunConfig, peer_id: str) -> None:
    what = f"you cannot change {config.run_id}"
    owner = config.access.owner if config.access is not None else None
    if owner is None:
        raise ConfigError(
            what,
            why="it has no owner who could sign a change",
            do="export the model with swarm export, and start a new run from it",
        )
    if owner != peer_id:
        raise ConfigError(what, why=f"its owner is {owner}", do="ask the person who started it")


def _check_may_roll_back(config: RunConfig, kept: Sequence[KeptVersion]) -> None:
    if config.averaging.method.is_exact:
        raise ConfigError("a run with averaging.mode sync cannot be rolled back", do="start a new run from an export")
    if not kept:
        raise ConfigError(
            "there is no version to return to",
            why="your peer has no checkpoint of the whole model",
            do="let it hold all fragments; it then keeps checkpoints from minutes to days old",
        )


def _find_version(kept: Sequence[KeptVersion], version: int) -> KeptVersion:
    for one in reversed(kept):
        if one.version == version:
            return one
    versions = ", ".join(dict.fromkeys(str(one.version) for one in kept))
    raise ConfigError(f"version {version} is not kept", why=f"your peer has {versions}", do="choose one of those")


def _table(kept: Sequence[KeptVersion]) -> str:
    rows = [
        f"{one.version:>7}  {one.tokens:>15,}  {time.strftime('%Y-%m-%d %H:%M', time.localtime(one.written_at))}"
        for one in {one.version: one for one in kept}.values()
    ]
    return "\n".join([f"version  {'tokens':>15}  written", *rows])


def _in_range(parse: Callable[[str], Any], most: float) -> Callable[[str], Any]:
    def checked(text: str) -> Any:
        try:
            value = parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None
        if not 0 < value <= most:
            raise argparse.ArgumentTypeError(f"must be over 0 and at most {most:g}")
        return value

    return checked


def _action(word: str) -> str:
    """In Ollama, `run MODEL` starts a chat."""
    if word not in ACTIONS:
        hint = next((advice for words, advice in OTHER_ACTIONS.items() if word in words), "")
        hint = hint or did_you_mean(word, ACTIONS) or f"to talk to a model, use: swarm chat {shlex.quote(word)}"
        raise argparse.ArgumentTypeError(f"invalid choice: {word!r}; {hint}")
    return word


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("run", __doc__)
    parser.add_argument("action", type=_action, choices=ACTIONS, help="what to do")
    parser.add_argument(
        "path", nargs="?", metavar="PATH", help="for add-text: a file, a folder or a pattern; or a member"
    )
    parser.add_argument(
        "--learning-rate", "--lr", type=_in_range(parse_number, 10), metavar="RATE", help="new peak learning rate"
    )
    parser.add_argument(
        "--total-tokens",
        type=_in_range(parse_count, MAX_AMENDED_TOKENS),
        metavar="N",
        help="new length of the whole run, such as 50M",
    )
    parser.add_argument(
        "--limit", type=_in_range(parse_count, MAX_AMENDED_TOKENS), metavar="N", help="most tokens of a text that count"
    )
    parser.add_argument(
        "--decay",
        action=argparse.BooleanOptionalAction,
        help="whether stop first trains a tenth more at a falling learning rate; by default a terminal asks",
    )
    parser.add_argument("--to", type=int, metavar="VERSION", help="the version to which rollback returns")
    parser.add_argument("--source", metavar="NAME", help="the source that add-text adds to, if there are several")
    parser.add_argument("--all-files", action="store_true", help="also add credentials and ignored files")
    parser.add_argument("--check", action="store_true", help="show what the change would do, and stop")
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_home()
    add_join_timeout(parser)
    return parser
