"""How many machines is a swarm worth in a long run on all weights?

Its worth is the tokens that one tuned process needs for the same test loss, divided by the tokens of its busiest peer.
The process is trained to the end of its schedule at several lengths, and its tokens are interpolated between them.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benches import options as common
from benches import table as tables
from benches.kept import Kept
from benches.tuning.clocked_swarm import ClockedSwarm, Line, PeerPlan
from benches.worth import real
from benches.worth.corpus import Corpus, write_architecture
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.stream.shared_stream import TextRows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.forecast.needs import DDP_VALUE_BYTES
from swarm.host.malloc import keep_freed_memory
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.settings import choose_settings
from swarm.train.holding.held_model import build_held_model, load_states

NAME = "worth"
HELP = "how many machines a swarm is worth in a long run, from random or trained weights"
QUICK_TOKENS = 8192


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("train", type=Path, help="text file to train on")
    parser.add_argument("test", type=Path, help="text file for the loss")
    parser.add_argument("--model", type=Path, help="continue this model, such as the export of an earlier run")
    parser.add_argument("--width", type=int, default=64, help="of the Llama that starts from random weights (64)")
    parser.add_argument("--layers", type=int, default=4, help="of that Llama (4)")
    parser.add_argument("--tokens", type=int, default=5_000_000, help="length of the run (5000000)")
    parser.add_argument("--real", type=int, nargs="+", default=[], metavar="PEERS", help="swarms in the lab")
    parser.add_argument("--faults", action="store_true", help="saturate one real peer's uplink, and kill another")
    parser.add_argument(
        "--simulated", type=int, nargs="+", default=[], metavar="PEERS", help="swarms whose results arrive a round late"
    )
    parser.add_argument(
        "--alone",
        nargs="+",
        default=[],
        metavar="TOKENS:RATE:STEP[:DECAY]",
        help="single processes; the best of a length counts. DECAY is learning rate times weight decay times steps",
    )


def simulate(corpus: Corpus, *, peers: int, tokens: int) -> dict[str, Any]:
    with common.workspace() as folder:
        run, _ = choose_settings(
            choose_text(str(corpus.write_dataset(folder))),
            str(corpus.model),
            lora=False,
            chat=False,
            given={"train.total_tokens": tokens},
            from_scratch=not corpus.is_pretrained,
        )
        held = build_held_model(run)
        vocabulary = held.model.config.vocab_size
        store = ChunkStore.open(folder / "chunks", write_shared_text(run, folder / "chunks"))
        rows = TextRows(run, store, load_tokenizer(run, rows=vocabulary), vocabulary=vocabulary)
        step_tokens = run.train.batch_sequences * run.train.sequence_length
        # A step takes a second, and a round two round trips. Its result arrives just before the next round opens.
        delay_s = run.averaging.tokens_per_round / step_tokens - 0.01
        swarm = ClockedSwarm(held, rows, [PeerPlan(1.0)] * peers, Line(float("inf"), rtt_s=delay_s / 2))
        swarm.run_until(1.0)
    load_states(held, swarm.states.values())
    return {
        "loss": corpus.loss_of(held.model),
        "tokens": [swarm.trained_tokens // peers] * peers,
        "rounds": swarm.states[0].version,
    }


def measure(options: argparse.Namespace) -> dict[str, Any]:
    if options.faults and min(options.real, default=0) < 3:
        raise ConfigError("--faults needs three real peers or more", do="add --real 8")
    torch.set_num_threads(1)
    keep_freed_memory()
    folder = options.out.with_suffix("").absolute()
    model = (options.model or folder / f"llama-{options.train.stem}-{options.width}x{options.layers}").absolute()
    if options.model is None and not model.exists():
        write_architecture(model, options.train, width=options.width, layers=options.layers)
    corpus = Corpus(options.train, options.test, model, is_pretrained=options.model is not None)
    tokens = QUICK_TOKENS if options.quick else options.tokens

    def kept(name: str, train: Callable[[], Any]) -> Any:
        key = f"{corpus} {name}"
        if (found := Kept(folder).figures(key)) is None:
            found = {"value": train()}
            Kept(folder).keep(key, found)
        print(f"  {name}: {found['value']}", flush=True)
        return found["value"]

    losses: dict[int, float] = {}
    for settings in options.alone:
        length, rate, step, *decay = settings.split(":")
        loss = kept(settings, partial(corpus.train_alone, int(length), float(rate), int(step), *map(float, decay)))
        losses[int(length)] = min(loss, losses.get(int(length), loss))
    swarms = {f"{peers} simulated": partial(simulate, peers=peers) for peers in options.simulated}
    for peers in options.real:
        name = f"{peers} real, with faults" if options.faults else f"{peers} real"
        swarms[name] = partial(real.train, peers=peers, faults=options.faults, out=folder / f"real-{peers}")
    found = {name: kept(f"{name} {tokens}", partial(train, corpus, tokens=tokens)) for name, train in swarms.items()}
    return {"alone": sorted(losses.items()), "swarms": found}


def tokens_alone(curve: Sequence[Sequence[float]], loss: float) -> float | None:
    """The tokens that one process needs for `loss`, interpolated on a log scale; None outside the measured range."""
    for (fewer, higher), (more, lower) in itertools.pairwise(curve):
        if lower <= loss < higher:
            return float(fewer * (more / fewer) ** ((higher - loss) / (higher - lower)))
    return None


def table(result: Mapping[str, Any]) -> str:
    rows = [["one process", f"{tokens:,}", f"{loss:.3f}", "1", ""] for tokens, loss in result["alone"]]
    for name, found in result["swarms"].items():
        peers = len(found["tokens"])
        busiest = max(found["tokens"])
        needed = tokens_alone(result["alone"], found["loss"])
        saving = ""
        if peers > 1 and "bytes_sent" in found:
            ring_bytes = 2 * (peers - 1) / peers * found["parameters"] * DDP_VALUE_BYTES
            saving = f"{busiest / found['step_tokens'] * ring_bytes / found['bytes_sent']:.0f}"
        worth = f"{needed / busiest:.1f}" if needed else "out of range"
        rows.append([name, f"{busiest:,}", f"{found['loss']:.3f}", worth, saving])
    return tables.markdown(["peers", "tokens of the busiest", "loss", "worth", "times fewer bytes than bf16 DDP"], rows)
