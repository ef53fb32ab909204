"""An 8B model with LoRA on a laptop: `bench.py` starts the tasks, and `worker.py` measures each."""
