"""The benchmarks of docs/benchmarks.md."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))  # for the simulators, which are not installed
