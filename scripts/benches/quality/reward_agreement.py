"""How often `--reward number` agrees with the published verdicts on GSM8K's example model solutions.

    python scripts/benches/quality/reward_agreement.py FOLDER

FOLDER has example_model_solutions.jsonl, from grade_school_math/data of github.com/openai/grade-school-math.
"""

from __future__ import annotations

import argparse
import contextlib
import json
from pathlib import Path

from swarm.data.rewards.reward import Completion, Reward, RewardSource


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    lines = (parser.parse_args().folder / "example_model_solutions.jsonl").read_text(encoding="utf-8").splitlines()
    solutions = [
        (row["ground_truth"], one) for row in map(json.loads, lines) for one in row.values() if isinstance(one, dict)
    ]
    with contextlib.closing(Reward(RewardSource("number"))) as reward:
        rewards = reward.score([Completion({"answer": answer}, one["solution"], ()) for answer, one in solutions])
    differing = [pair for pair, value in zip(solutions, rewards, strict=True) if value != pair[1]["is_correct"]]
    for answer, one in differing:
        print(f"published {one['is_correct']}: {one['solution'][-60:]!r} for {answer.splitlines()[-1]!r}")
    agreeing = len(solutions) - len(differing)
    print(f"{agreeing:,} of {len(solutions):,} verdicts agree ({agreeing / len(solutions):.2%})")


if __name__ == "__main__":
    main()
