"""What a pretrained model learns and forgets at multiples of the default learning rate of `swarm start --full`.

    python -m benches.tuning.full_rate MODEL TRAIN TEST

One simulated peer trains on TRAIN. Its weights are scored on TEST, and on the scorecard's passage of general text.
"""

import argparse
import gc
from pathlib import Path

import torch
from transformers import AutoConfig, AutoTokenizer

from benches import options as common
from benches.simulation import PeerPlan, Simulation
from benches.turns.lean import LINE, STEP_S, prepare_run
from benches.worth.corpus import Corpus
from swarm.averaging.methods.fine_tune import choose_rate
from swarm.evaluation.forgetting import GENERAL_TEXT


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--multiples", type=float, nargs="+", default=[1, 0.3])
    parser.add_argument("--tokens", type=int, default=14_000)
    parser.add_argument("--test-rows", type=int, default=32)
    options = parser.parse_args()
    torch.set_num_threads(1)
    corpus = Corpus(options.train, options.test, options.model, is_pretrained=True, test_rows=options.test_rows)
    general = torch.tensor([AutoTokenizer.from_pretrained(options.model).encode(GENERAL_TEXT)])
    sizes = AutoConfig.from_pretrained(options.model)
    default = choose_rate(layers=sizes.num_hidden_layers, width=sizes.hidden_size, lora=False)

    @torch.no_grad()
    def report(name: str, model: torch.nn.Module) -> None:
        model.eval()
        print(
            f"{name}: test {corpus.loss_of(model):.3f}, general {model(general, labels=general).loss:.3f}", flush=True
        )
        model.train()

    for multiple in options.multiples:
        rate = multiple * default
        with common.workspace() as folder:
            settings = [f"total_tokens={options.tokens}", f"learning_rate={rate:.9f}"]
            held, rows = prepare_run(options.model, corpus, folder, settings)
            if multiple == options.multiples[0]:
                report("before", held.model)
            with Simulation(held, rows, [PeerPlan(STEP_S)], LINE) as swarm:
                swarm.run_until(1.0)
                report(f"{rows.run.train.steps:.0f} steps at {rate:.2g}", swarm.model())
        del held, swarm
        gc.collect()  # a simulation takes about 70 bytes per parameter


if __name__ == "__main__":
    main()
