"""Runs a script of examples/ as one peer of `bench.py own-loop`, and prints events.

    {"event": "joined"}                          at its first step, before it waits for the other peers
    {"event": "step", "steps": N}                at each step
    {"event": "left", "score": S, "weights": D}  D is a digest of the model's floating-point tensors

`alone` runs the script without its lines that end with "# added". For hivemind and torchft, a class with the same
methods takes the place of `swarm.Optimizer`.
"""

import argparse
import hashlib
import json
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch

import swarm
from benches.systems import process

ADDED = "  # added"
INVITATION_FILE = "invitation"


def without_added_lines(source: str) -> str:
    return "\n".join(line for line in source.splitlines() if not line.endswith(ADDED))


def tell(event: str, **fields: Any) -> None:
    os.write(1, ("\n" + json.dumps({"event": event, **fields}) + "\n").encode())


def pace_steps(options: argparse.Namespace) -> None:
    """Sleep in each backward pass, so that the time of a step depends little on the cores that the peers share."""
    backward, steps = torch.Tensor.backward, 0

    def paced(*arguments: Any, **settings: Any) -> None:
        nonlocal steps
        if not steps:
            tell("joined")
            process.published(options.folder / "go")
        backward(*arguments, **settings)
        time.sleep(options.step_s)
        steps += 1
        tell("step", steps=steps)

    torch.Tensor.backward = paced  # type: ignore[method-assign]


def weights_digest(model: torch.nn.Module) -> str:
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            digest.update(tensor.float().numpy().tobytes())
    return digest.hexdigest()[:16]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", required=True)
    parser.add_argument("--number", type=int, required=True)
    parser.add_argument("--ips", nargs="+", required=True)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--step-s", type=float, required=True)
    parser.add_argument("script", nargs=argparse.REMAINDER, help="the example and its arguments")
    options = parser.parse_args()
    sys.argv, source = options.script, Path(options.script[0]).read_text(encoding="utf-8")
    torch.set_num_threads(1)
    if options.system == "alone":
        source = without_added_lines(source)
    elif options.system == "swarm":
        swarm.Optimizer  # noqa: B018  imported while the owner starts
        if options.number:
            os.environ["SWARM_JOIN"] = process.published(options.folder / INVITATION_FILE)
    else:
        from benches.systems.loop_adapters import ADAPTERS

        swarm.Optimizer = partial(ADAPTERS[options.system], options)  # type: ignore[assignment, misc]
    pace_steps(options)
    work = options.folder / f"work-{options.number}"
    work.mkdir(exist_ok=True)
    os.chdir(work)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(source, options.script[0], "exec"), names)
    model = names["trainer"].model if "trainer" in names else names["model"]
    tell("left", score=float(names["accuracy" if "accuracy" in names else "loss"]), weights=weights_digest(model))


if __name__ == "__main__":
    main()
