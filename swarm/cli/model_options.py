"""Command-line options that evaluate, chat and serve share. No heavy imports, so that --help is fast."""

import argparse
import contextlib
from collections.abc import Iterator
from pathlib import Path

from swarm.host.program import add_join_timeout, default_home, import_quickly, print_wrapped
lazy from swarm.host.hub.hub_client import prefer_cache
lazy from swarm.inference.global_weights import Which
lazy from swarm.inference.model_target import check_target
lazy from swarm.inference.opened_model import OpenedModel, open_model

BASE = "folder with the frozen model of an adapter or a LoRA run (default: the one that it was trained on)"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "target",
        nargs="?",
        type=Path,
        metavar="TARGET",
        help="an export, a PEFT adapter, a model on the hub, a peer's home folder, or a checkpoint (~/.swarm)",
    )
    add_checkpoint_options(parser)
    parser.add_argument(
        "--initial-peers", nargs="+", metavar="MADDR", help="use a live swarm: its peers, from a join command"
    )
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_argument("--base", metavar="DIR", help=BASE)
    parser.add_argument(
        "--home",
        type=Path,
        default=default_home(),
        metavar="DIR",
        help="home folder of your peer, which knows the text and the base of an export's run (~/.swarm)",
    )
    parser.add_argument("--device", default="auto", metavar="NAME", help="auto | cpu | cuda[:N] | xpu[:N] | mps (auto)")
    add_join_timeout(parser)


def add_system_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--system", metavar="TEXT", help="system prompt (default: the one that the run trained with)")


@contextlib.contextmanager
def open_target(options: argparse.Namespace) -> Iterator[OpenedModel]:
    """The model that the options name, with their system prompt. Raises SwarmError."""
    check_target(options.target)
    import_quickly(["swarm.inference.opened_model"])
    with (
        prefer_cache(except_for=str(options.target)),
        open_model(
            options.target,
            initial_peers=options.initial_peers,
            run_id=options.run_id,
            base=options.base,
            home=options.home,
            device=options.device,
            join_timeout_s=options.join_timeout_s,
            say=print_wrapped,
            which=chosen_checkpoint(options),
        ) as target,
    ):
        yield target if options.system is None else target.with_system_prompt(options.system)


def add_checkpoint_options(parser: argparse.ArgumentParser) -> None:
    """Add --best and --newest, which `swarm export` has too."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--best", action="store_true", help="the checkpoint with the best held-out score")
    group.add_argument(
        "--newest", action="store_true", help="the newest checkpoint, even if another model is clearly better"
    )


def chosen_checkpoint(options: argparse.Namespace) -> Which:
    """The checkpoint that the options select."""
    return "best" if options.best else "newest" if options.newest else "auto"


def check_options(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    if options.target is not None and options.initial_peers:
        parser.error("give only one of TARGET and --initial-peers")
    if options.target is None and not options.initial_peers:
        options.target = options.home
    if options.base is not None and options.initial_peers:
        parser.error("--base is for a home folder or a checkpoint: a live swarm has its own")


def positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def at_least_zero(text: str) -> float:
    number = float(text)
    if not 0 <= number < float("inf"):
        raise argparse.ArgumentTypeError("must be at least 0")
    return number
