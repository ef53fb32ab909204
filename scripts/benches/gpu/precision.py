"""Runs the precision check on a pretrained model, and compares its remedy with fp32 on a row that it has not seen.

The peer trains LoRA adapters on a base in bfloat16, on a real GPU or under `python -m swarm.testing.gpu`. The reference
has the same weights, and computes in fp32 on the CPU.
"""

import argparse
import gc
from pathlib import Path

import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.train.holding.checks.device_check import fastest_mode
from swarm.train.holding.checks.precision_check import PrecisionCheck
from swarm.train.holding.plan.memory_modes import MemoryMode
from swarm.train.step.training_step import TrainingStep

TEXT = Path(__file__).parents[3] / "LICENSE"
TOKENS = 256


def outcome(run: RunConfig, device: torch.device, mode: MemoryMode, row: Batch) -> tuple[float, torch.Tensor]:
    """The loss and the gradient."""
    held = mode.build_model(run, device, with_states=False)
    mode.prepare_model(held.model, device)
    step = TrainingStep(held.stage, held.fragments, run, warn=print, **mode.step_options(device))
    check = PrecisionCheck(run, mode, device, emit=lambda event: print(event, flush=True))
    check.control(step.compute)
    check.check_first_stage(held.stage, None)
    loss = step.forward_backward(row)
    return loss, torch.cat([one.grad.flatten().cpu() for one in step.parameters.values()]).double()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="folder or Hugging Face id")
    model = ModelConfig(source=parser.parse_args().model, lora=LoraConfig(base="bf16"))
    train = TrainConfig(sequence_length=TOKENS, batch_sequences=1)
    run = RunConfig("precision", model, DataConfig(stdlib=True), fragments=2, train=train)
    ids = trained_tokenizer(run).encode(" ".join(TEXT.read_text().split()))
    row = Batch(torch.tensor([ids[-TOKENS:]]))
    gpu = torch.device("cuda")
    loss, gradient = outcome(run, gpu, fastest_mode(run, gpu), row)
    gc.collect()
    exact_loss, exact = outcome(run, torch.device("cpu"), MemoryMode(adapters=True), row)
    print(f"loss {loss:.4f} against {exact_loss:.4f}; cosine {torch.cosine_similarity(gradient, exact, dim=0):.4f}")


if __name__ == "__main__":
    main()
