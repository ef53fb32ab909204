"""Four real peers pretrain a tiny Llama. Bob is three times slower, and Eve's gradients turn into noise.

    python -m benches.quality.faulty_friend TEXT FOLDER

The run is made twice. In the first, the owner types the command of the warning; in the second, Eve stays. Each line has
the test loss of the owner's export.
"""

import argparse
import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from transformers import AutoModelForCausalLM

from benches.scale.transfers import ROOT
from benches.worth.corpus import Corpus, write_architecture

STEP_S = 0.12
HEALTHY_STEPS = 60
RUN = ("--from-scratch", "--share-text", "--sequence-length=64", "--batch-size=4", "--set=total_tokens=400000")
PEER = ("--listen=/ip4/127.0.0.1/tcp/0", "--mdns=off", "--relay=off", "--page=off", "--threads=1", "--no-validation")
PACED_PEER = """
import itertools, runpy, time
from swarm.train.step.training_step import TrainingStep
steps = itertools.count()
def run(self, batch, update, real=TrainingStep.run, **options):
    time.sleep({step_s})
    is_faulty = next(steps) >= {healthy_steps}
    def with_fault(indices):
        for index in indices if is_faulty else ():
            for weight in self.fragments[index].weights.values():
                weight.grad.normal_(0, float(weight.grad.square().mean().sqrt()))
        return update(indices)
    return real(self, batch, with_fault, **options)
TrainingStep.run = run
runpy.run_module("swarm", run_name="__main__")
"""


def start(
    stack: contextlib.ExitStack, home: Path, *arguments: str, step_s: float = STEP_S, healthy_steps: int = 10**9
) -> subprocess.Popen[bytes]:
    program = PACED_PEER.format(step_s=step_s, healthy_steps=healthy_steps)
    log = stack.enter_context(home.with_suffix(".log").open("wb"))
    command = [sys.executable, "-c", program, *arguments, *PEER, "--ui=plain"]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment(home))
    stack.callback(process.kill)
    return process


def environment(home: Path) -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(ROOT), "SWARM_HOME": str(home)}


def type_command(home: Path, *arguments: str) -> str:
    command = [sys.executable, "-m", "swarm", *arguments]
    return subprocess.check_output(command, env=environment(home), text=True, stderr=subprocess.DEVNULL)


def play(corpus: Corpus, folder: Path, *, removes: bool) -> dict[str, object]:
    folder.mkdir()
    home = folder / "owner"
    log = home.with_suffix(".log")
    warning = None
    with contextlib.ExitStack() as stack:
        owner = start(stack, home, "start", str(corpus.model), str(corpus.train), *RUN)
        while "stop with Ctrl+C" not in log.read_text(encoding="utf-8") and owner.poll() is None:
            time.sleep(0.2)
        words = shlex.split(type_command(home, "invite", "--uses=3").splitlines()[0])
        joining = "peer", *words[words.index("--initial-peers") :]
        start(stack, folder / "ada", *joining, "--name=ada")
        start(stack, folder / "bob", *joining, "--name=bob", step_s=3 * STEP_S)
        start(stack, folder / "eve", *joining, "--name=eve", healthy_steps=HEALTHY_STEPS)
        while owner.poll() is None:
            time.sleep(0.5)
            if warning is None and (warning := re.search(r".*swarm (remove \w+)", log.read_text(encoding="utf-8"))):
                print(warning[0], flush=True)
                if removes:
                    type_command(home, *warning[1].split())
    type_command(home, "export", str(folder / "model"))
    loss = corpus.loss_of(AutoModelForCausalLM.from_pretrained(folder / "model"))
    return {"removes": removes, "was_warned": warning is not None, "loss": round(loss, 4)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, help="a text file")
    parser.add_argument("folder", type=Path, help="a new folder for the homes and logs")
    options = parser.parse_args()
    folder = options.folder.resolve()
    folder.mkdir(parents=True)
    text = options.text.read_text(encoding="utf-8")
    split = len(text) * 19 // 20
    corpus = Corpus(folder / "train.txt", folder / "test.txt", folder / "llama", is_pretrained=False, row_tokens=64)
    corpus.train.write_text(text[:split], encoding="utf-8")
    corpus.test.write_text(text[split:], encoding="utf-8")
    write_architecture(corpus.model, corpus.train, width=32, layers=1, vocabulary=512)
    for name, removes in ("removed", True), ("kept", False):
        print(json.dumps(play(corpus, folder / name, removes=removes)), flush=True)


if __name__ == "__main__":
    main()
