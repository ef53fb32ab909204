"""Runs with a 4-bit base, each from the export of the one before: how much of its gain does the next one begin with?

Each run learns to write the calendar example's answers in another order. The losses are those on answers that no run
has trained on. A second call with the same folder continues after the runs that are done.
"""

import argparse
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benches.commands import ROOT, peak_bytes
from benches.table import markdown
from swarm.inference import global_weights

ORDERS = ("{date} {time} {title}", "{title}, at {time} on {date}", "{time} | {title} | {date}")
TEST_ROWS = 12


def chats(order: str) -> list[list[dict[str, str]]]:
    rows = [json.loads(line)["messages"] for line in (ROOT / "examples/appointments.jsonl").read_text().splitlines()]
    for _, answer in rows:
        date, time, title = answer["content"].split(" ", 2)
        answer["content"] = order.format(date=date, time=time, title=title)
    return rows


@torch.no_grad()
def answer_loss(model: Any, tokenizer: Any, order: str) -> float:
    total = count = 0
    for chat in chats(order)[:TEST_ROWS]:
        ids = tokenizer.apply_chat_template(chat, return_tensors="pt")["input_ids"][:, :-1]  # without the last newline
        given = len(tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True)["input_ids"])
        logits = model.eval()(ids, logits_to_keep=ids.shape[1] - given + 1).logits[0, :-1]
        total += float(torch.nn.functional.cross_entropy(logits, ids[0, given:], reduction="sum"))
        count += len(logits)
    return total / count


def train(source: str, number: int, folder: Path, tokens: int, memory: str | None) -> dict[str, Any]:
    """Train and export a run, and measure its base on the task of the run before and on its own."""
    data, home, out = (folder / f"{name}-{number}" for name in ("rows", "home", "model"))
    data = data.with_suffix(".jsonl")
    data.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats(ORDERS[number])[TEST_ROWS:]))
    swarm = [sys.executable, "-m", "swarm"]
    settings = ["--set", "model.lora.base=nf4", "--set", f"total_tokens={tokens}", "--sequence-length", "256"]
    settings += ["--max-memory", memory] if memory else []
    alone = ["--no-validation", "--no-share-text", "--mdns", "off", "--relay", "off", "--ui", "json"]
    peer = subprocess.Popen([*swarm, "start", source, data, "--home", home, *settings, *alone], stdout=subprocess.PIPE)
    events, peak = [], 0
    for line in peer.stdout or ():
        events.append(json.loads(line))
        peak = max(peak, peak_bytes(peer.pid))
    assert peer.wait() == 0, events[-1]
    subprocess.run([*swarm, "export", out, "--home", home], check=True, capture_output=True)
    plan = next(event["text"] for event in events if event.get("name") == "memory")
    found, tokenizer = global_weights.from_folder(home, say=print), AutoTokenizer.from_pretrained(out)
    base = found.initial_part((0, found.run.fragments)).model
    return {
        "base": f"{found.run.model.lora.base}, correction {found.run.model.lora.correction_rank}",
        "earlier": answer_loss(base, tokenizer, ORDERS[number - 1]) if number else None,
        "begin": answer_loss(base, tokenizer, ORDERS[number]),
        "end": answer_loss(AutoModelForCausalLM.from_pretrained(out, dtype=torch.float32), tokenizer, ORDERS[number]),
        "plan": re.findall(r"needs ([\d.]+ \w+)", plan)[0],
        "peak": f"{peak / 1e9:.2f} GB",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="a chat model: a folder or a hub id")
    parser.add_argument("folder", type=Path, help="for the runs and their exports")
    parser.add_argument("--tokens", type=int, default=2048, help="of each run")
    parser.add_argument("--max-memory", help="of each peer. One with much to spare keeps what it has freed")
    parser.add_argument("--runs", type=int, default=len(ORDERS), choices=range(1, len(ORDERS) + 1))
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    file = options.folder / "results.json"
    runs = json.loads(file.read_text()) if file.exists() else []
    for number in range(len(runs), options.runs):
        source = str(options.folder / f"model-{number - 1}") if number else options.model
        runs.append(train(source, number, options.folder, options.tokens, options.max_memory))
        file.write_text(json.dumps(runs))
    rows = []
    for run, following in zip(runs, [*runs[1:], None], strict=True):
        kept = ["", ""]
        if following is not None:
            share = (run["begin"] - following["earlier"]) / (run["begin"] - run["end"])
            kept = [f"{following['earlier']:.3f}", f"{share:.1%}"]
        rows.append([run["base"], f"{run['begin']:.3f}", f"{run['end']:.3f}", *kept, run["peak"], run["plan"]])
    print(markdown(["base", "start", "export", "start of the next", "gain kept", "peak", "plan"], rows))


if __name__ == "__main__":
    main()
