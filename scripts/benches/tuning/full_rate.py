"""What a pretrained model learns and forgets with the defaults of `swarm start --full`.

    python -m benches.tuning.full_rate MODEL TRAIN TEST [OPTIONS OF SWARM START]

One real peer trains on TRAIN. Its final weights are scored on TEST, and on the scorecard's passage of general text.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches import options as common
from benches.worth.corpus import Corpus
from swarm.evaluation.forgetting import GENERAL_TEXT
from swarm.inference.global_weights import from_home

ALONE = ["--mdns=off", "--relay=off", "--listen=/ip4/127.0.0.1/tcp/0", "--page=off", "--threads=1", "--ui=json"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--tokens", type=int, default=14_000)
    parser.add_argument("--test-rows", type=int, default=32)
    options, others = parser.parse_known_args()
    torch.set_num_threads(1)
    corpus = Corpus(options.train, options.test, options.model, is_pretrained=True, test_rows=options.test_rows)
    general = torch.tensor([AutoTokenizer.from_pretrained(options.model).encode(GENERAL_TEXT)])

    @torch.no_grad()
    def report(name: str, model: torch.nn.Module) -> None:
        print(f"{name}: test {corpus.loss_of(model):.3f}, general {model(general, labels=general).loss:.3f}")

    report("before", AutoModelForCausalLM.from_pretrained(options.model).float())
    with common.workspace() as folder:
        words = [options.model, str(corpus.write_dataset(folder)), "--full", "--no-share-text", *ALONE, *others]
        words += [f"--home={folder}/home", f"--set=total_tokens={options.tokens}"]
        peer = subprocess.run([sys.executable, "-m", "swarm", "start", *words], stdout=subprocess.PIPE, check=True)
        for event in map(json.loads, peer.stdout.splitlines()):
            if event["event"] == "validation":
                print(f"{event['swarm_tokens']:,} tokens: held out {event['loss']:.3f}")
            elif event["event"] == "warning":
                print(f"warning: {event['text']}")
            elif event["event"] == "complete":
                print(f"verdict: {event['result']['verdict']}")
        report("after", from_home(folder / "home", say=print).load().model)


if __name__ == "__main__":
    main()
