"""`stage-bits`: what the codec between stages does to the loss and the gradient of a pretrained model.

One process computes packed rows, and encodes the values at each boundary as peers do. For the cases "slow line" and
"fast line", the product's check first sends its probes of other rows through the stages, and its tuner chooses the
bits. The cosine is that of each row's gradient of all matrices in the layers with the exact one. Nothing is trained.
"""

import argparse
import asyncio
import itertools
import math
import sys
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
from swarm.data.base.batch import Batch, Segment
from swarm.model.compute.segment_attention import model_inputs, targets_of
from swarm.model.fragments import FragmentSpec
from swarm.model.stage import Stage
from swarm.model.structure import Structure, assume_structure
from swarm.pipeline.bit_tuner import MIN_SAMPLES, BitTuner
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.messages import BLOCKS, Encoding, Hop, MicrobatchAnswer
from swarm.pipeline.microbatch_codec import decode_pair, decode_values, encode_pair, encode_values
from swarm.pipeline.probes.codec_check import KEPT_CHECKS, CodecCheck

NAME = "stage-bits"
HELP = "loss and gradient of pretrained models with the bits that stages choose"
MODELS = ("HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2", "EleutherAI/pythia-14m")
ROW_TOKENS = 256
TRANSFER_S = {"slow line": 10.0, "fast line": 0.0}
"""For one second of computing"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("data", type=Path, help="folder with the public data sets (docs/benchmarks.md)")
    parser.add_argument("--models", nargs="+", default=MODELS, help="folders or hub ids")
    parser.add_argument("--task", default="snips", choices=list(TASKS))
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--rows", type=int, default=6, help=f"of {ROW_TOKENS} tokens")
    parser.add_argument("--blocks", action="store_true", help="also measure plain blocks, without the check")


@dataclass
class Boundary:
    """A forward pre-hook that replaces a layer's input, and later its gradient, by what a peer would decode."""

    encoding: Encoding
    bits_per_value: float = 0.0

    def __call__(self, layer: torch.nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        bits, back_bits, rotated = self.encoding
        hidden = args[0]
        sent = encode_values(hidden, bits, rotated=rotated)

        def send_back(gradient: torch.Tensor) -> torch.Tensor:
            answer = encode_values(gradient, back_bits, rotated=rotated)
            gradient = decode_values(answer, gradient.shape, back_bits, rotated=rotated)
            self.bits_per_value = 8 * (len(sent) + len(answer)) / gradient.numel()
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


def answer_to_probe(compute: StageCompute, row: Batch, encoding: Encoding, inputs: torch.Tensor, start: int = 0) -> Any:
    """What the stages from `start` on answer to a probe: the sums of squares, and the gradients of the inputs."""

    def sent(pair: torch.Tensor, bits: int) -> torch.Tensor:
        data = encode_pair(pair, bits, rotated=encoding.rotated)
        return decode_pair(data, pair[:1].shape, bits, rotated=encoding.rotated)

    later_error, later_norm, gradients = 0.0, 0.0, None
    if start + 1 < len(compute.fragments):
        outputs = compute.probe_forward(row, inputs, start=start, end=start + 1)
        outputs = sent(outputs, encoding.bits)
        later_error, later_norm, gradients = answer_to_probe(compute, row, encoding, outputs, start + 1)
        gradients = sent(gradients, encoding.back_bits)
    error, norm, gradients = compute.probe_backward(row, inputs, gradients, start=start, end=start + 1)
    return error + later_error, norm + later_norm, gradients


def chosen_encodings(model: Any, rows: Sequence[Batch], stages: int) -> dict[str, Encoding]:
    """By line, after a check of each row."""
    assume_structure(model, Structure())
    stage = Stage.whole(model)
    cuts = [stage.num_blocks * index // stages for index in range(stages + 1)]
    fragments = {index: FragmentSpec(index, blocks, ()) for index, blocks in enumerate(itertools.pairwise(cuts))}
    compute = StageCompute(stage, fragments, dict(model.named_parameters()))

    async def probe(row: Batch, encoding: Encoding, path: Sequence[Hop]) -> MicrobatchAnswer:
        error, norm, _ = answer_to_probe(compute, row, encoding, row.tokens.expand(2, -1))
        print(f"probe in {encoding}: {100 * math.sqrt(error / norm):.0f} %", file=sys.stderr)
        return MicrobatchAnswer.model_construct(loss=0.0, path=[], squared_error=error, squared_norm=norm)

    tuner = BitTuner(BLOCKS, hidden=model.config.hidden_size)
    check = CodecCheck(probe, tuner.encodings)
    for row in rows:
        asyncio.run(check.check(row))
    chosen = {}
    for boundary, (line, transfer_s) in enumerate(TRANSFER_S.items()):
        for _ in range(MIN_SAMPLES):
            tuner.record_transfer(boundary, BLOCKS, transfer_s=transfer_s, computing_s=1.0)
        chosen[line] = tuner.choose(boundary, check.limits)
    return chosen


def measure_model(model: Any, rows: Sequence[Batch], stages: int, *, with_blocks: bool) -> dict[str, Any]:
    """The first `KEPT_CHECKS` rows only serve the check."""
    encodings = chosen_encodings(model, rows[:KEPT_CHECKS], stages)
    if with_blocks:
        encodings |= {"blocks, 8 bits": BLOCKS, "blocks, 4 bits": Encoding(4, 8)}
    boundaries = {encoding: [Boundary(encoding) for _ in range(stages - 1)] for encoding in encodings.values()}
    exact_nats = 0.0
    nats = dict.fromkeys(boundaries, 0.0)
    cosines: dict[Encoding, list[float]] = {encoding: [] for encoding in boundaries}
    for row in rows[KEPT_CHECKS:]:
        exact_loss, exact = loss_and_gradient(model, row, [])
        exact_nats += exact_loss * row.num_targets
        for encoding, hooks in boundaries.items():
            loss, gradient = loss_and_gradient(model, row, hooks)
            nats[encoding] += loss * row.num_targets
            cosines[encoding].append(cosine(gradient, exact))
    return {
        case: {
            "bits": f"{encoding.bits}+{encoding.back_bits}",
            "bits_per_value": fmean(boundary.bits_per_value for boundary in boundaries[encoding]),
            "loss_rise": nats[encoding] / exact_nats - 1,
            "cosines": cosines[encoding],
        }
        for case, encoding in encodings.items()
    }


def measure(options: argparse.Namespace) -> dict[str, Any]:
    pairs = TASKS[options.task](task_folder(options.data, options.task)).test
    num_rows = KEPT_CHECKS + (1 if options.quick else options.rows)
    result = {}
    for name in options.models[-1:] if options.quick else options.models:
        model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
        model.get_input_embeddings().requires_grad_(False)
        model.get_output_embeddings().requires_grad_(False)
        rows = list(itertools.islice(packed_rows(pairs, AutoTokenizer.from_pretrained(name)), num_rows))
        result[name] = measure_model(model, rows, options.stages, with_blocks=options.blocks)
    return result


def table(result: Mapping[str, Any]) -> str:
    rows = [
        [
            model,
            case,
            figures["bits"],
            f"{figures['bits_per_value']:.2f}",
            f"{100 * figures['loss_rise']:+.2f} %",
            f"{fmean(figures['cosines']):.3f}",
            f"{min(figures['cosines']):.3f}",
        ]
        for model, cases in result.items()
        for case, figures in cases.items()
    ]
    return tables.markdown(["model", "case", "forward+back", "bits per value", "loss", "mean cosine", "lowest"], rows)
