"""How many machines is a swarm worth in a long run on all weights?

Its worth is the tokens that one tuned process needs for the same test loss, divided by the tokens of its busiest peer.
The process is trained to the end of its schedule at several lengths, and its tokens are interpolated between them.

The worth *by the clock* of real peers is the CPU time of that process, divided by the time that the busiest peer would
take on a core of its own: its CPU time, with rounds and validation, and its waits. Neither includes compilation. The
process is timed while the peers train. Data parallelism is the same process on the tokens of all peers, with a step as
large as theirs together.
"""

import argparse
import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch._inductor.runtime.runtime_utils import cache_dir

from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.simulation import Line, PeerPlan, Simulation
from benches.worth import real
from benches.worth.corpus import VOCABULARY, Corpus, Loop, write_architecture
from swarm.averaging.methods.long_run import LongRun
from swarm.averaging.seats.trainer_count import upload_share
from swarm.cli.start import start_config
from swarm.config import AveragingConfig, RunConfig
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.events import Round
from swarm.host.hardware.malloc import keep_freed_memory
from swarm.launch.from_model import run_from_model
from swarm.model.compute.compile_trials import CompileTrials
from swarm.plan.needs import DDP_VALUE_BYTES, costs_of
from swarm.plan.topology import parse_line
from swarm.shared_data.shared_stream import TextRows
from swarm.train.held_model import CPU, HeldModel, build_held_model
from swarm.train.step.training_step import TrainingStep

NAME = "worth"
HELP = "how many machines a swarm is worth in a long run, from random or trained weights"
QUICK_TOKENS = 8192
PARALLEL_ROUNDING = 20
"""Data parallelism gets whole parts of this many in a run's length, so that similar swarms share its result"""
METHOD_SETTINGS = {
    "lookahead": ["long_run=true"],
    "long-run": ["long_run=true", "lookahead=false"],
    "fine-tune": ["long_run=false"],
    "diloco": ["long_run=false", "adaptive=false"],
    "sync": ["mode=sync", "averaging.bits=32", "adaptive=false"],
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("train", type=Path, help="text file to train on")
    parser.add_argument("test", type=Path, help="text file for the loss")
    parser.add_argument("--model", type=Path, help="continue this model, such as the export of an earlier run")
    parser.add_argument("--width", type=int, default=64, help="of the Llama that starts from random weights (64)")
    parser.add_argument("--layers", type=int, default=4, help="of that Llama (4)")
    parser.add_argument("--vocabulary", type=int, default=VOCABULARY, help=f"of that Llama ({VOCABULARY})")
    parser.add_argument("--tokens", type=int, default=5_000_000, help="length of the run (5000000)")
    parser.add_argument("--real", type=int, nargs="+", default=[], metavar="PEERS", help="swarms in the lab")
    parser.add_argument("--faults", action="store_true", help="saturate one real peer's uplink, and kill another")
    parser.add_argument("--simulated", type=int, nargs="+", default=[], metavar="PEERS", help="simulated swarms")
    methods = ", ".join(METHOD_SETTINGS)
    parser.add_argument("--method", help=f"of the swarms: {methods}, or a plug-in (as `swarm start` chooses)")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="as for `swarm start`")
    parser.add_argument(
        "--line", metavar="UP/DOWN/RTT", help=f"of each peer (real: {real.HOME_LINE}; simulated: one that rounds fill)"
    )
    parser.add_argument("--step-s", type=float, default=0.0, help="duration of an inner step (simulated: 1)")
    parser.add_argument(
        "--alone",
        type=Loop.parse,
        nargs="+",
        default=[],
        metavar="TOKENS:RATE:STEP[:DECAY]",
        help="single processes; the best of a length counts. DECAY is learning rate times weight decay times steps",
    )
    parser.add_argument(
        "--data-parallel",
        type=float,
        nargs="+",
        default=[],
        metavar="RATE",
        help="data parallelism on the tokens of each swarm; the best rate counts",
    )


def _named_line(text: str) -> Line:
    home = parse_line(text)
    return Line(home.up_bits_per_s / 8, rtt_s=4 * home.latency_s)


def _full_line(run: RunConfig, peers: int, step_s: float) -> Line:
    """The line that the shortest rounds of a long run without lookahead fill, whatever the run's own method is."""
    rounds = LongRun.rounds
    reference = replace(run, averaging=AveragingConfig(bits=rounds.bits, fine_embeddings=False))
    round_bytes = upload_share(max(2, peers)) * sum(costs_of(reference).round_bytes)
    rate = round_bytes / (rounds.fewest_steps * step_s)
    home = _named_line(real.HOME_LINE)
    return Line(rate, home.rtt_s, scale=home.upload_bytes_per_s / rate)


def simulate(corpus: Corpus, *, peers: int, settings: list[str], line: str | None, step_s: float) -> dict[str, Any]:
    with common.workspace() as folder:
        words = [str(corpus.model), str(corpus.write_dataset(folder)), "--no-share-text", f"--home={folder / 'home'}"]
        if line:  # as the real peers, with their spot checks
            words.append("--open")
        run, _ = run_from_model(start_config([*words, *real.start_options(corpus, settings)]))
        held = build_held_model(run)
        vocabulary = held.model.config.vocab_size
        store = ChunkStore.open(folder / "chunks", write_shared_text(run, folder / "chunks"))
        rows = TextRows(run, store, load_tokenizer(run, rows=vocabulary), vocabulary=vocabulary)
        uplink = _named_line(line) if line else _full_line(run, peers, step_s)

        def compiling(own: HeldModel) -> TrainingStep:
            """One compilation serves all peers, so it pays even for a tiny model."""
            tokens = peers * run.train.total_tokens
            trials = CompileTrials(CPU, Path(cache_dir()), remaining_tokens=lambda: tokens, emit=lambda check: None)
            return TrainingStep(own.stage, own.fragments, run, trials=trials)

        with Simulation(held, rows, [PeerPlan(step_s)] * peers, uplink, make_inner=compiling) as swarm:
            swarm.run_until(1.0)
            sent = max(sum(one.sent.values()) for one in swarm.around.network.uplinks.values())
            rounds = [event for event in swarm.trainers[0].events if isinstance(event, Round)]
            return {
                "loss": corpus.loss_of(swarm.model()),
                "tokens": [one.trained_tokens for one in swarm.trainers.values()],
                "step_tokens": run.train.step_tokens,
                "rounds": swarm.states[0].version,
                "seconds": round(swarm.now_s),
                "delay_s": round(statistics.mean(one.seconds for one in rounds), 2),
                "bytes_sent": round(sent / uplink.scale),
            }


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.faults and min(options.real, default=0) < 3:
        raise ConfigError("--faults needs three real peers or more", do="add --real 8")
    torch.set_num_threads(1)
    keep_freed_memory()
    folder = options.out.with_suffix("").absolute()
    shape = f"{options.width}x{options.layers}x{options.vocabulary}"
    model = (options.model or folder / f"llama-{options.train.stem}-{shape}").absolute()
    if options.model is None and not model.exists():
        write_architecture(
            model, options.train, width=options.width, layers=options.layers, vocabulary=options.vocabulary
        )
    corpus = Corpus(options.train, options.test, model, is_pretrained=options.model is not None)
    tokens = QUICK_TOKENS if options.quick else options.tokens

    def kept(name: str, train: Callable[[], Any]) -> Any:
        key = f"{corpus} {name}"
        if (found := Kept(folder).figures(key)) is None:
            found = {"value": train()}
            Kept(folder).keep(key, found)
        print(f"  {name}: {found['value']}", flush=True)
        return found["value"]

    def best_of(loops: Iterable[Loop]) -> dict[str, Any]:
        losses = {}
        for loop in loops:
            out = folder / f"alone-{options.train.stem}-{loop.tokens}"
            losses[loop] = kept(str(loop), partial(corpus.train_alone, loop, out=out))
        best = min(losses, key=losses.__getitem__)
        return {**best._asdict(), "loss": losses[best]}

    alone = [best_of(alike) for _, alike in itertools.groupby(sorted(options.alone), key=lambda loop: loop.tokens)]
    swarms = {
        f"{peers} simulated": partial(simulate, peers=peers, step_s=options.step_s or 1.0)
        for peers in options.simulated
    }
    for peers in options.real:
        name = f"{peers} real, with faults" if options.faults else f"{peers} real"
        swarms[name] = partial(
            real.train,
            peers=peers,
            tokens=tokens,
            step_s=options.step_s,
            faults=options.faults,
            loop_steps={one["step_tokens"] for one in alone},
            out=folder / f"real-{peers}",
        )
    settings = [f"total_tokens={tokens}", *options.set]
    if options.method:
        settings += METHOD_SETTINGS.get(options.method, [f"mode={options.method}"])
    inputs = f"{' '.join(settings)} line={options.line} step_s={options.step_s}"
    found = {
        name: kept(f"{name} {inputs}", partial(train, corpus, settings=settings, line=options.line))
        for name, train in swarms.items()
    }
    parallel = {}
    for name, swarm in found.items() if options.data_parallel else ():
        length = math.ceil(sum(swarm["tokens"]) / tokens * PARALLEL_ROUNDING) * tokens // PARALLEL_ROUNDING
        step_tokens = len(swarm["tokens"]) * swarm["step_tokens"]
        parallel[name] = best_of(Loop(length, rate, step_tokens) for rate in options.data_parallel)
    return {"alone": alone, "swarms": found, "data_parallel": parallel}


def tokens_alone(curve: Sequence[Sequence[float]], loss: float) -> float | None:
    """The tokens that one process needs for `loss`, interpolated on a log scale; None outside the measured range."""
    for (fewer, higher), (more, lower) in itertools.pairwise(curve):
        if lower <= loss < higher:
            return float(fewer * (more / fewer) ** ((higher - loss) / (higher - lower)))
    return None


def table(result: Mapping[str, Any]) -> str:
    curve = [(one["tokens"], one["loss"]) for one in result["alone"]]
    rows = [["one process", f"{tokens:,}", f"{loss:.3f}", "1", ""] for tokens, loss in curve]
    for name, found in result["swarms"].items():
        peers = len(found["tokens"])
        busiest = max(found["tokens"])
        saving = ""
        if peers > 1 and "parameters" in found:
            ring_bytes = 2 * (peers - 1) / peers * found["parameters"] * DDP_VALUE_BYTES
            saving = f"{busiest / found['step_tokens'] * ring_bytes / found['bytes_sent']:.0f}"
        rows.append([name, f"{busiest:,}", f"{found['loss']:.3f}", _gain(curve, found["loss"], busiest), saving])
        if parallel := result["data_parallel"].get(name):
            each = parallel["tokens"] // peers
            loss = f"{parallel['loss']:.3f} (the swarm: {found['loss'] / parallel['loss'] - 1:+.1%})"
            rows.append([f"{peers} data-parallel", f"{each:,}", loss, _gain(curve, parallel["loss"], each), "1"])
    header = ["peers", "tokens of the busiest", "loss", "worth", "times fewer bytes than bf16 DDP"]
    timed = {name: found for name, found in result["swarms"].items() if "own_s" in found}
    clocks = [_clock_table(name, found, result["alone"]) for name, found in timed.items()]
    return "\n\n".join([tables.markdown(header, rows), *clocks])


def _gain(curve: Sequence[Sequence[float]], loss: float, spent: float) -> str:
    needed = tokens_alone(curve, loss)
    return f"{needed / spent:.2f}" if needed else "out of range"


def _clock_table(name: str, found: Mapping[str, Any], alone: Sequence[Mapping[str, Any]]) -> str:
    """The seconds of the peer that has most, by cause, and those of the single processes."""
    causes, tokens = max(zip(found["own_s"], found["tokens"], strict=True), key=lambda peer: sum(peer[0].values()))
    own_s = sum(causes.values())
    rows = [(cause, seconds, seconds / tokens) for cause, seconds in [*causes.items(), ("the whole peer", own_s)]]
    token_s = dict(found["loop_token_s"])
    curve = []
    for one in alone:
        if seconds := token_s.get(one["step_tokens"]):  # a kept swarm may have been timed beside other steps
            rows.append((f"one process, {one['tokens']:,} tokens", one["tokens"] * seconds, seconds))
            curve.append((one["tokens"] * seconds, one["loss"]))
    cells = [[what, f"{seconds:.1f}", f"{each * 1e6:.1f}"] for what, seconds, each in rows]
    by_clock = _gain(curve, found["loss"], own_s)
    return f"{tables.markdown([name, 'seconds', 'µs a token'], cells)}\n\nworth by the clock: {by_clock}"
