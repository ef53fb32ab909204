"""Runs a script of examples/ as one process of `bench.py node`, and writes its losses and a digest of its weights.

With `--plain`, the script runs without its lines that end with "# added".
"""

import argparse
import hashlib
import json
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

import torch

from benches.systems import process
from benches.systems.example_peer import without_added_lines

RANK = int(os.environ.get("RANK", 0))


def allow_fsdp_on_cpus() -> None:
    """accelerate uses FSDP only if it believes that the ranks have GPUs."""
    from accelerate import DistributedType, PartialState

    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_GPU)
    os.environ.update(ACCELERATE_TORCH_DEVICE="cpu", ACCELERATE_USE_FSDP="true", FSDP_VERSION="2")
    os.environ.update(FSDP_AUTO_WRAP_POLICY="TRANSFORMER_BASED_WRAP", FSDP_RESHARD_AFTER_FORWARD="true")


def watch_steps(options: argparse.Namespace) -> list[float]:
    """Return the list that gets each loss. The first step waits until all peers are ready."""
    backward = torch.Tensor.backward
    losses: list[float] = []

    def watched(loss: torch.Tensor, *arguments: Any, **settings: Any) -> None:
        if not losses:
            (options.folder / f"ready-{options.name}").touch()
            process.published(options.folder / f"go-{options.name}")
        if len(losses) == options.rest_at:
            process.published(options.folder / f"go-{options.name}-again")
        if len(losses) == options.kill_at and RANK == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        losses.append(loss.item())
        backward(loss, *arguments, **settings)

    torch.Tensor.backward = watched  # type: ignore[assignment, method-assign]
    return losses


def weights_digest(model: torch.nn.Module) -> str:
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
            digest.update(whole.float().numpy().tobytes())
    return digest.hexdigest()[:16]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--trainer-fsdp", action="store_true")
    parser.add_argument("--kill-at", type=int, help="the step at which the second rank is killed")
    parser.add_argument("--rest-at", type=int, help="the step at which it waits for the node's return")
    parser.add_argument("script", nargs=argparse.REMAINDER, help="the example and its arguments")
    options = parser.parse_args()
    sys.argv = options.script
    source = Path(options.script[0]).read_text(encoding="utf-8").replace("dist.destroy_process_group()", "")
    source = re.sub(r"(STEPS, BATCH = |max_steps=)\d+", rf"\g<1>{options.steps}", source)
    source = source.replace("from datasets import", "import torch; torch.manual_seed(0)\nfrom datasets import")
    if options.trainer_fsdp:
        allow_fsdp_on_cpus()
    losses = watch_steps(options)
    os.chdir(options.folder)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(without_added_lines(source) if options.plain else source, options.script[0], "exec"), names)
    model = names["trainer"].model if "trainer" in names else names["model"]
    result = {
        "losses": losses,
        "score": float(names["accuracy" if "accuracy" in names else "loss"]),
        "weights": weights_digest(model),
        "is_sharded": any(hasattr(one, "full_tensor") for one in model.state_dict().values()),
    }
    (options.folder / f"{options.name}-{RANK}.json").write_text(json.dumps(result))
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
