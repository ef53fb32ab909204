"""`stage-bits`: what the codec between stages does to the loss and the gradient of a pretrained model.

One process computes packed rows, and encodes the values at each boundary as peers do. In the case "slow line", the
product's tuner first chooses the bits on other rows. The cosine is that of each row's gradient of all matrices in the
layers with the exact one. Nothing is trained.
"""

import argparse
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import table as tables
from benches.public_tasks import TASKS, Pair, prompt_of, task_folder
from swarm.codec.activations import error_variance_along
from swarm.data.base.batch import Batch, Segment
from swarm.model.compute.segment_attention import model_inputs, targets_of
from swarm.pipeline.bit_tuner import MIN_SAMPLES, BitTuner
from swarm.pipeline.messages import Encoding
from swarm.pipeline.microbatch_codec import decode_values, encode_values

NAME = "stage-bits"
HELP = "loss and gradient of pretrained models with the bits that stages choose"
MODELS = ("HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2", "EleutherAI/pythia-14m")
ROW_TOKENS = 256
MOST_BITS = Encoding(8, 8, rotated=True)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--models", nargs="+", default=MODELS, help="folders or hub ids")
    parser.add_argument("--task", default="snips", choices=list(TASKS))
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--rows", type=int, default=6, help=f"of {ROW_TOKENS} tokens")


@dataclass
class Boundary:
    """A forward pre-hook that replaces a layer's input, and later its gradient, by what a peer would decode."""

    encoding: Encoding
    bits_per_value: float = 0.0
    variance: float = 0.0

    def __call__(self, layer: torch.nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        bits, back_bits, rotated = self.encoding
        hidden = args[0]
        sent = encode_values(hidden, bits, rotated=rotated)

        def send_back(gradient: torch.Tensor) -> torch.Tensor:
            answer = encode_values(gradient, back_bits, rotated=rotated)
            gradient = decode_values(answer, gradient.shape, back_bits, rotated=rotated)
            self.bits_per_value = 8 * (len(sent) + len(answer)) / gradient.numel()
            if rotated:
                self.variance = error_variance_along(sent, gradient, bits)
            return gradient

        received = decode_values(sent, hidden.shape, bits, rotated=rotated) + (hidden - hidden.detach())
        received.register_hook(send_back)
        return received, *args[1:]


def packed_rows(pairs: Sequence[Pair], tokenizer: Any) -> Iterator[Batch]:
    """Full rows, in which only answers are predicted. The last text of a row is cut off."""
    ids: list[int] = []
    segments: list[Segment] = []
    for question, answer in pairs:
        prompt = tokenizer(prompt_of(question)).input_ids if question else []
        text = (prompt + tokenizer(f" {answer}").input_ids)[: ROW_TOKENS - len(ids)]
        given = min(len(prompt), len(text))
        ids += text
        segments += [(0, 1), (1 - given, len(text) - 1)] if given > 1 else [(0, len(text))]
        if len(ids) == ROW_TOKENS:
            yield Batch(torch.tensor([ids]), (tuple(segments),))
            ids = []
            segments = []


def loss_and_gradient(model: Any, row: Batch, boundaries: Sequence[Boundary]) -> tuple[float, Sequence[torch.Tensor]]:
    layers = next(module for module in model.modules() if isinstance(module, torch.nn.ModuleList))
    with ExitStack() as hooks:
        for index, boundary in enumerate(boundaries, start=1):
            layer = layers[len(layers) * index // (len(boundaries) + 1)]
            hooks.enter_context(layer.register_forward_pre_hook(boundary))
        labels = targets_of(row.tokens, row.segments)
        loss = model(row.tokens, labels=labels, use_cache=False, **model_inputs(model, row.segments)).loss
    return loss.item(), torch.autograd.grad(loss, [weight for weight in layers.parameters() if weight.dim() == 2])


def cosine(left: Sequence[torch.Tensor], right: Sequence[torch.Tensor]) -> float:
    def dot(one: Sequence[torch.Tensor], other: Sequence[torch.Tensor]) -> float:
        return sum(float((a * b).sum()) for a, b in zip(one, other, strict=True))

    return dot(left, right) / math.sqrt(dot(left, left) * dot(right, right))


def tune_for_slow_line(model: Any, rows: Sequence[Batch], stages: int) -> list[Encoding]:
    tuner = BitTuner(MOST_BITS, hidden=model.config.hidden_size)
    boundaries = [Boundary(MOST_BITS) for _ in range(stages - 1)]
    for row in rows:
        loss, _ = loss_and_gradient(model, row, boundaries)
        for index, boundary in enumerate(boundaries):
            tuner.record_transfer(index, MOST_BITS, transfer_s=10.0, computing_s=1.0)
            tuner.record_error(index, MOST_BITS.bits, variance=boundary.variance, loss=loss, targets=row.num_targets)
    return [tuner.choose(index, share=1 / stages) for index in range(stages - 1)]


def measure_model(model: Any, rows: Sequence[Batch], stages: int) -> dict[str, Any]:
    """The first `MIN_SAMPLES` rows only serve the tuner."""
    encodings = {
        "slow line": tune_for_slow_line(model, rows[:MIN_SAMPLES], stages),
        "blocks, 8 bits": [Encoding(8, 8)] * (stages - 1),
        "blocks, 4 bits": [Encoding(4, 8)] * (stages - 1),
    }
    cases = {case: [Boundary(encoding) for encoding in chosen] for case, chosen in encodings.items()}
    exact_nats = 0.0
    nats = dict.fromkeys(cases, 0.0)
    cosines: dict[str, list[float]] = {case: [] for case in cases}
    for row in rows[MIN_SAMPLES:]:
        exact_loss, exact = loss_and_gradient(model, row, [])
        exact_nats += exact_loss * row.num_targets
        for case, boundaries in cases.items():
            loss, gradient = loss_and_gradient(model, row, boundaries)
            nats[case] += loss * row.num_targets
            cosines[case].append(cosine(gradient, exact))
    return {
        case: {
            "bits": [f"{encoding.bits}+{encoding.back_bits}" for encoding in encodings[case]],
            "bits_per_value": fmean(boundary.bits_per_value for boundary in boundaries),
            "loss_rise": nats[case] / exact_nats - 1,
            "cosines": cosines[case],
        }
        for case, boundaries in cases.items()
    }


def measure(options: argparse.Namespace) -> dict[str, Any]:
    pairs = TASKS[options.task](task_folder(options.data, options.task)).test
    num_rows = MIN_SAMPLES + (1 if options.quick else options.rows)
    result = {}
    for name in options.models[-1:] if options.quick else options.models:
        model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
        rows = list(itertools.islice(packed_rows(pairs, AutoTokenizer.from_pretrained(name)), num_rows))
        result[name] = measure_model(model, rows, options.stages)
    return result


def table(result: Mapping[str, Any]) -> str:
    rows = [
        [
            model,
            case,
            ", ".join(figures["bits"]),
            f"{figures['bits_per_value']:.2f}",
            f"{100 * figures['loss_rise']:+.2f} %",
            f"{fmean(figures['cosines']):.3f}",
            f"{min(figures['cosines']):.3f}",
        ]
        for model, cases in result.items()
        for case, figures in cases.items()
    ]
    return tables.markdown(["model", "case", "forward+back", "bits per value", "loss", "mean cosine", "lowest"], rows)
