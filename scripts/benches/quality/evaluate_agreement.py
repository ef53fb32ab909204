"""Whether `swarm evaluate` gives the same answers and verdicts as a plain `generate` loop, on banking77.

    swarm start EleutherAI/pythia-14m FOLDER/train.csv --prompt-field text --text-field category \\
        --full --no-share-text --epochs 0.25
    swarm export bank-model
    python scripts/benches/quality/evaluate_agreement.py bank-model FOLDER

FOLDER is banking_data of github.com/PolyAI-LDN/task-specific-datasets. The loop uses no code of swarm.
"""

from __future__ import annotations

import argparse
import csv
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from transformers import AutoModelForCausalLM, AutoTokenizer

ROWS, MAX_TOKENS = 500, 32


def evaluate(model: Path, rows: list[dict[str, str]]) -> list[dict]:
    with tempfile.TemporaryDirectory() as folder:
        data, answers = Path(folder, "test.jsonl"), Path(folder, "answers.jsonl")
        data.write_text("".join(json.dumps(row) + "\n" for row in rows))
        options = ["--data", data, "--tasks", "--no-held-out", "--max-tokens", MAX_TOKENS, "--answers", answers]
        subprocess.run([sys.executable, "-m", "swarm", "evaluate", model, *map(str, options)], check=True)
        return [json.loads(line) for line in answers.read_text().splitlines()]


def generate(folder: Path, rows: list[dict[str, str]]) -> list[str]:
    model, tokenizer = AutoModelForCausalLM.from_pretrained(folder).float(), AutoTokenizer.from_pretrained(folder)
    answers = []
    for row in rows:
        messages = [{"role": "user", "content": row["text"]}]
        inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
        output = model.generate(**inputs, max_new_tokens=MAX_TOKENS, do_sample=False)
        answers.append(tokenizer.decode(output[0, inputs.input_ids.shape[1] :], skip_special_tokens=True))
    return answers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path)
    parser.add_argument("folder", type=Path)
    options = parser.parse_args()
    with (options.folder / "test.csv").open(newline="", encoding="utf-8") as file:
        table = list(csv.DictReader(file))
    rows = [table[index * len(table) // ROWS] for index in range(ROWS)]  # the file is sorted by label
    ours, theirs = evaluate(options.model, rows), generate(options.model, rows)
    verdicts = [text.strip() == row["category"] for text, row in zip(theirs, rows, strict=True)]
    same_texts = sum(one["answer"] == text for one, text in zip(ours, theirs, strict=True))
    same_verdicts = sum(one["reward"] == verdict for one, verdict in zip(ours, verdicts, strict=True))
    print(f"generate: {sum(verdicts)} of {ROWS} right; same answer: {same_texts}; same verdict: {same_verdicts}")
    for one, text, verdict in zip(ours, theirs, verdicts, strict=True):
        if (one["answer"], one["reward"]) != (text, verdict):
            print(f"{one['expected']}: evaluate {one['answer']!r} ({one['reward']}), generate {text!r} ({verdict})")


if __name__ == "__main__":
    main()
