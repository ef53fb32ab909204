"""Size, speed and error of the codec at each number of bits, compared with bitsandbytes.

Activations are only quantized; the values of a round are also compressed, and decoded by their sender. Speeds are in GB
of fp32 per CPU-second on one thread. With `--device cuda` they are by wall clock, including the copies to and from main
memory. Errors are relative L2 norms, for normal values and for heavy tails (Student's t, 3 degrees of freedom). The
residual of error feedback is measured after several rounds, and must not grow with their number.
"""

import argparse
import time
from collections.abc import Callable
from typing import Any

import torch

from benches import table as tables
from swarm.codec import compress, quantise
from swarm.errors import ConfigError
from swarm.host.hardware.device import choose_device

NAME, HELP = "codec", "GB a CPU-second, error and bytes of values by bits on the wire"
BITS = (1, 2, 3, 4, 8, 32)
ROUNDS = 20
FEEDBACK_BLOCKS = 100
SPEEDS = ("encode", "decode", "round_encode", "round_decode")
FIGURES = ("error_normal", "error_heavy", "owed_normal", "owed_heavy", "bytes_a_value", "round_bytes_a_value")
RoundTrip = Callable[[torch.Tensor], torch.Tensor]
"""values -> the values that the receiver decodes"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--bits", nargs="+", type=int, default=list(BITS), choices=BITS, help="which ones (all)")
    parser.add_argument("--device", default="cpu", help="where the values are (cpu)")
    parser.add_argument("--values", type=int, default=4_000_000, metavar="N", help="at a time (4,000,000)")
    parser.add_argument("--repeats", type=int, default=9, metavar="N", help="of each timing (9)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Raises ConfigError where there is nothing to measure."""
    if options.values < 1 or options.repeats < 1:
        raise ConfigError("--values and --repeats must be positive", do="leave them out, or give larger ones")
    num_blocks = -(-(min(options.values, 200_000) if options.quick else options.values) // quantise.BLOCK_VALUES)
    repeats = min(options.repeats, 2) if options.quick else options.repeats
    device, _ = choose_device(options.device, 0)
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        normal, heavy = (values.to(device) for values in samples(num_blocks))
        rows = [ours(bits, normal, heavy, repeats=repeats) for bits in options.bits]
        rows += rivals(normal, heavy, repeats=repeats)
    finally:
        torch.set_num_threads(before)
    return {"values": num_blocks * quantise.BLOCK_VALUES, "rounds": ROUNDS, "device": options.device, "rows": rows}


def samples(num_blocks: int) -> tuple[torch.Tensor, torch.Tensor]:
    """fp32 [num_blocks * 256]: normal, Student's t."""
    rng = torch.Generator().manual_seed(0)
    normal, other, *three = (torch.randn(num_blocks * quantise.BLOCK_VALUES, generator=rng) for _ in range(5))
    return normal, other / torch.stack(three).square().mean(dim=0).sqrt()


def ours(bits: int, normal: torch.Tensor, heavy: torch.Tensor, *, repeats: int) -> dict[str, Any]:
    def round_trip(values: torch.Tensor) -> torch.Tensor:
        return decode(quantise.quantize_values(values, 0, bits), len(values) // quantise.BLOCK_VALUES)

    def decode(data: bytes, num_blocks: int) -> torch.Tensor:
        return quantise.dequantize_values(data, num_blocks, 0, bits, device=normal.device)

    data = quantise.quantize_values(normal, 0, bits)
    num_blocks = len(normal) // quantise.BLOCK_VALUES
    if not torch.equal(decode(data, num_blocks).cpu(), quantise.dequantize_values(data, num_blocks, 0, bits)):
        raise AssertionError("values are read differently on this device (I1)")
    own = normal.cpu()  # rounds have their values in main memory
    squeezed = compress.compress_values(own, 0, bits)
    return {
        "codec": {1: "1 bit", 32: "fp32"}.get(bits, f"{bits} bits"),
        "encode": speed(lambda: quantise.quantize_values(normal, 0, bits), normal, repeats),
        "decode": speed(lambda: decode(data, num_blocks), normal, repeats),
        "round_encode": speed(lambda: compress.compress_values(own, 0, bits), own, repeats),
        "round_decode": speed(lambda: compress.decompress_values(squeezed, num_blocks, 0, bits), own, repeats),
        **errors(round_trip, normal, heavy),
        "bytes_a_value": round(len(data) / len(normal), 4),
        "round_bytes_a_value": round(len(squeezed) / len(normal), 4),
    }


def rivals(normal: torch.Tensor, heavy: torch.Tensor, *, repeats: int) -> list[dict[str, Any]]:
    """bitsandbytes with blocks of 256 values and fp32 scales, if installed. On a GPU, the bytes pass through main
    memory."""
    try:
        from bitsandbytes import functional
    except ImportError:
        return []

    def of(name: str, encode: Callable[[torch.Tensor], Any], decode: Callable[[Any], torch.Tensor]) -> dict[str, Any]:
        def sent(values: torch.Tensor) -> Any:
            codes, *rest = encode(values)
            return (codes.cpu(), *rest)

        def received(encoded: Any) -> torch.Tensor:
            codes, *rest = encoded
            return decode((codes.to(normal.device), *rest))

        encoded = sent(normal)
        return {
            "codec": name,
            "encode": speed(lambda: sent(normal), normal, repeats),
            "decode": speed(lambda: received(encoded), normal, repeats),
            "round_encode": None,
            "round_decode": None,
            **errors(lambda values: received(sent(values)).view(-1), normal, heavy),
            "bytes_a_value": round(
                encoded[0].numel() * encoded[0].element_size() / len(normal) + 4 / quantise.BLOCK_VALUES, 4
            ),
            "round_bytes_a_value": None,
        }

    return [
        of(
            "bitsandbytes nf4",
            lambda values: functional.quantize_4bit(values, blocksize=quantise.BLOCK_VALUES, quant_type="nf4"),
            lambda encoded: functional.dequantize_4bit(*encoded),
        ),
        of(
            "bitsandbytes 8 bits",
            lambda values: functional.quantize_blockwise(values, blocksize=quantise.BLOCK_VALUES),
            lambda encoded: functional.dequantize_blockwise(*encoded),
        ),
    ]


def speed(work: Callable[[], object], values: torch.Tensor, repeats: int) -> dict[str, Any]:
    """GB of fp32 `values` per CPU-second, or per second on a GPU, over several repeats after one warm-up."""

    def clock() -> int:
        if values.device.type == "cpu":
            return time.process_time_ns()
        torch.cuda.synchronize()
        return time.perf_counter_ns()

    work()
    found = []
    for _ in range(repeats):
        began = clock()
        work()
        found.append(values.numel() * 4 / max(1, clock() - began))
    return tables.spread(found)


def errors(round_trip: RoundTrip, normal: torch.Tensor, heavy: torch.Tensor) -> dict[str, Any]:
    few = FEEDBACK_BLOCKS * quantise.BLOCK_VALUES
    return {
        "error_normal": _relative(round_trip(normal) - normal, normal),
        "error_heavy": _relative(round_trip(heavy) - heavy, heavy),
        "owed_normal": owed(round_trip, normal[:few]),
        "owed_heavy": owed(round_trip, heavy[:few]),
    }


def owed(round_trip: RoundTrip, values: torch.Tensor, rounds: int = ROUNDS) -> float:
    """The residual of error feedback after rounds of `values` plus equal noise, relative to a contribution's norm."""
    rng, feedback, contribution = torch.Generator().manual_seed(1), torch.zeros_like(values), values
    noise = values.square().mean().sqrt()
    for _ in range(rounds):
        contribution = values + noise * torch.randn(len(values), generator=rng).to(values.device)
        wanted = contribution + feedback
        feedback = wanted - round_trip(wanted)
    return _relative(feedback, contribution)


def _relative(error: torch.Tensor, values: torch.Tensor) -> float:
    return float(f"{float(error.norm() / values.norm()):.3g}")


def table(result: dict[str, Any]) -> str:
    lines = [
        [
            row["codec"],
            *(tables.shown(row[key]) for key in SPEEDS),
            *("" if row[key] is None else f"{row[key]:.4f}" for key in FIGURES),
        ]
        for row in result["rows"]
    ]
    header = [
        "codec",
        "encode, GB/s",
        "decode, GB/s",
        "encode for a round",
        "decode of a round",
        "error normal",
        "error heavy-tailed",
        f"owed after {result['rounds']} rounds, normal",
        "owed, heavy-tailed",
        "bytes a value",
        "in a round",
    ]
    return f"{result['values']:,} values, one thread, {result['device']}\n\n" + tables.markdown(header, lines)
