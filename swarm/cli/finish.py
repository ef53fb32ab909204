"""swarm finish: the same as swarm stop."""

import argparse
from collections.abc import Sequence

from swarm.cli import stop
from swarm.host.program import guarded


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: stop.run(options))


def make_parser() -> argparse.ArgumentParser:
    return stop.make_parser("finish")
