"""Run a command whose Python processes have the stand-in GPU.

python -m swarm.testing.gpu --capability 7 swarm peer --new-swarm
python -m swarm.testing.gpu python -m pytest tests/gpu
"""

import argparse
import os
import sys

from swarm.host.own_process import own_process
from swarm.testing.gpu.launch import StandIn, why_unavailable
from swarm.units import parse_bytes


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m swarm.testing.gpu", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kind", choices=("cuda", "xpu", "mps"), default=StandIn.kind)
    parser.add_argument("--memory", type=parse_bytes, default=StandIn.memory_bytes, help="such as 8GB")
    parser.add_argument("--capability", type=int, default=StandIn.capability, help="7: a card without bfloat16")
    parser.add_argument("--report", default="", metavar="FILE", help="append the counters of each process as JSON")
    parser.add_argument("program", help="`python` and `swarm` are those of this installation")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if reason := why_unavailable():
        parser.error(reason)
    own = {"python": [sys.executable], "swarm": own_process("-m", "swarm")["args"]}
    command = [*own.get(options.program, [options.program]), *options.arguments]
    stand_in = StandIn(options.kind, options.memory, options.capability, options.report)
    os.execvpe(command[0], command, stand_in.environment())


if __name__ == "__main__":
    main()
