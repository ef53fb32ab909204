"""Runs the precision check on a pretrained model, and compares its remedy with fp32 on a row that it has not seen.

The peer trains LoRA adapters on a base in bfloat16, on a real GPU or under `python -m swarm.testing.gpu`. The reference
has the same weights, and computes in fp32 on the CPU. With --fast-paths, the gradient of each fast path is compared
with that of eager mode instead, on packed texts.
"""

import argparse
import gc
import tempfile
from pathlib import Path

import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.events import Bus
from swarm.model.compute import compile_trials
from swarm.model.compute.compile_trials import CompileTrials
from swarm.train.checks.device_check import fastest_mode
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.step.training_step import TrainingStep

TEXT = Path(__file__).parents[3] / "LICENSE"
TOKENS = 256
TRIAL_STEPS = 4
PACKED = (((0, 100), (0, 60), (0, 96)),)


def outcome(
    run: RunConfig, device: torch.device, mode: MemoryMode, row: Batch, trials: CompileTrials | None = None
) -> tuple[float, torch.Tensor]:
    """The loss and the gradient."""
    held = mode.build_model(run, device, with_states=False)
    mode.prepare_model(held.model, device)
    step = TrainingStep(held.stage, held.fragments, run, trials=trials, warn=print, **mode.step_options(device))
    check = PrecisionCheck(run, mode, device, bus=Bus(lambda event: print(event, flush=True)))
    check.control(step.compute)
    check.check_first_stage(held.stage, None)
    for _ in range(0 if trials is None else TRIAL_STEPS):
        step.forward_backward(Batch(row.tokens.flip(1), row.segments))
    loss = step.forward_backward(row)
    return loss, torch.cat([one.grad.flatten().cpu() for one in step.parameters.values()]).double()


def compare_fast_paths(run: RunConfig, gpu: torch.device, row: Batch) -> None:
    compile_trials.REPLAY_SPEEDUP = 0.0
    mode = fastest_mode(run, gpu)
    plain_loss, plain = outcome(run, gpu, mode, row)
    home = Path(tempfile.mkdtemp())
    paths = {"graphs": (None, 2**40), "compiled": (home, None), "both": (home, 2**40)}
    for name, (cache, spare_bytes) in paths.items():
        options = {"is_forced": True, "spare_bytes": spare_bytes, "remaining_tokens": lambda: 10**12, "emit": print}
        loss, gradient = outcome(run, gpu, mode, row, CompileTrials(gpu, cache, **options))
        cosine = torch.cosine_similarity(gradient, plain, dim=0)
        print(f"{name}: loss {loss:.4f} against {plain_loss:.4f}; cosine {cosine:.4f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="folder or Hugging Face id")
    parser.add_argument("--base", choices=("bf16", "nf4", "none"), default="bf16", help="none: all weights train")
    parser.add_argument("--fast-paths", action="store_true")
    options = parser.parse_args()
    model = ModelConfig(source=options.model, lora=None if options.base == "none" else LoraConfig(base=options.base))
    train = TrainConfig(sequence_length=TOKENS, batch_sequences=1)
    run = RunConfig("precision", model, DataConfig(stdlib=True), fragments=2, train=train)
    ids = trained_tokenizer(run).encode(" ".join(TEXT.read_text().split()))
    row = Batch(torch.tensor([ids[-TOKENS:]]))
    gpu = torch.device("cuda")
    if options.fast_paths:
        compare_fast_paths(run, gpu, row if model.lora is None else Batch(row.tokens, PACKED))
        return
    loss, gradient = outcome(run, gpu, fastest_mode(run, gpu), row)
    gc.collect()
    exact_loss, exact = outcome(run, torch.device("cpu"), MemoryMode(adapters=model.lora is not None), row)
    print(f"loss {loss:.4f} against {exact_loss:.4f}; cosine {torch.cosine_similarity(gradient, exact, dim=0):.4f}")


if __name__ == "__main__":
    main()
