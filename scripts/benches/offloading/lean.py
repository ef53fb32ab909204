"""The loss of the leanest memory mode beside that of the run's own optimizer, on all weights of a pretrained model.

    python -m benches.offloading.lean MODEL TRAIN TEST --swarms full lean full+full full+lean --set total_tokens=100000

The run is that of `swarm start MODEL TRAIN --full`. Its peers are simulated, and the global weights are scored on TEST.
"""

import argparse
from pathlib import Path

import torch

from benches import options as common
from benches.simulation import Line, PeerPlan, Simulation
from benches.worth.corpus import Corpus
from swarm.averaging.traffic import USUAL_UPLOAD_BYTES_PER_S
from swarm.cli.start import start_config
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.launch.from_model import run_from_model
from swarm.shared_data.shared_stream import TextRows
from swarm.train.held_model import CPU, HeldModel, build_held_model
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.optim.fragment_optimizer import NO_MOMENTS
from swarm.train.step.training_step import TrainingStep

MODES = {"full": MemoryMode(), "lean": MemoryMode(optimizer_bits=NO_MOMENTS, offloads_layers=True, widens_weights=True)}
LINE = Line(USUAL_UPLOAD_BYTES_PER_S, rtt_s=0.08)
STEP_S = 10.0


def prepare_run(model: str, corpus: Corpus, folder: Path, settings: list[str]) -> tuple[HeldModel, TextRows]:
    words = [model, str(corpus.write_dataset(folder)), "--full", "--no-share-text", f"--home={folder}/home"]
    run, _ = run_from_model(start_config([*words, *(f"--set={setting}" for setting in settings)]))
    held = build_held_model(run)
    vocabulary = held.model.config.vocab_size
    store = ChunkStore.open(folder / "chunks", write_shared_text(run, folder / "chunks"))
    return held, TextRows(run, store, load_tokenizer(run, rows=vocabulary), vocabulary=vocabulary)


def final_loss(corpus: Corpus, held: HeldModel, rows: TextRows, modes: list[MemoryMode]) -> float:
    remaining = iter(modes)

    def make_step(own: HeldModel) -> TrainingStep:
        mode = next(remaining)
        mode.prepare_model(own.model)
        return TrainingStep(own.stage, own.fragments, rows.run, **mode.step_options(CPU))

    with Simulation(held, rows, [PeerPlan(STEP_S)] * len(modes), LINE, make_inner=make_step) as swarm:
        swarm.run_until(1.0)
        return corpus.loss_of(swarm.model())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--swarms", nargs="+", default=["full", "lean", "full+full", "full+lean"])
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE")
    parser.add_argument("--test-rows", type=int, default=64)
    options = parser.parse_args()
    torch.set_num_threads(1)
    corpus = Corpus(options.train, options.test, options.model, is_pretrained=True, test_rows=options.test_rows)
    with common.workspace() as folder:
        held, rows = prepare_run(options.model, corpus, folder, options.set)
        train = rows.run.train
        print(f"{train.steps:.0f} steps of {train.step_tokens} tokens, {train.optimizer} at {train.learning_rate:g}")
        print(f"before: {corpus.loss_of(held.model):.4f}")
        held.model.train()
        for name in options.swarms:
            modes = [MODES[peer] for peer in name.split("+")]
            print(f"{name}: {final_loss(corpus, held, rows, modes):.4f}", flush=True)


if __name__ == "__main__":
    main()
