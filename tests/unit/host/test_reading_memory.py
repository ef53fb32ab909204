"""The plans for loading and validation cover the measured peaks, and an export needs no more than loading.

Run as a program, it measures a Llama of any size: FOLDER WIDTH MLP_WIDTH VOCABULARY TOKENS.
"""

import contextlib
import json
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest
import torch

from swarm.config import run_from_dict
from swarm.data.base.batch import Batch
from swarm.evaluation.layerwise_model import LayerwiseModel
from swarm.export.plain_weights import PlainWeights
from swarm.host.hardware.malloc import return_freed_memory
from swarm.host.hardware.reading_memory import loading_bytes
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.host.own_process import environment
from swarm.model.tensors import named_tensors
from swarm.train.held_model import CPU, build_held_model
from swarm.train.memory.memory_planner import planner_of
from swarm.train.state_weights import state_reader


@contextlib.contextmanager
def measured(figures, name, planned, kept=0):
    """Records the peak growth of the resident memory, beyond the `kept` bytes."""
    return_freed_memory()
    process = psutil.Process()
    sizes = [process.memory_info().rss]
    done = threading.Event()
    began = time.monotonic()

    def watch():
        while not done.wait(0.002):
            sizes.append(process.memory_info().rss)

    threading.Thread(target=watch, daemon=True).start()
    yield
    done.set()
    figures[name] = {"peak": max(sizes) - sizes[0] - kept, "planned": planned, "s": round(time.monotonic() - began, 1)}


def measure(folder, width, mlp_width, vocabulary, tokens):
    config = {"model_type": "llama", "hidden_size": width, "intermediate_size": mlp_width, "vocab_size": vocabulary}
    config |= {"num_hidden_layers": 2, "num_attention_heads": 32, "num_key_value_heads": 8}
    document = {"name": "a", "model": {"config": config}, "data": {"stdlib": True}, "fragments": 2}
    run = run_from_dict(document | {"train": {"sequence_length": tokens}}, origin="")
    planner = planner_of(run, on_gpu=False, main_bytes=10**12, gpu_bytes=0).with_mode(retention=FILE_RETENTION)
    validation = sum(row.num_bytes for row in planner.memory_of(range(2), 0).rows if "validat" in row.what)
    size = planner.sizes[0] + planner.sizes[1]
    figures = {}
    with measured(figures, "drawing", loading_bytes(size), kept=3 * size.num_parameters):
        held = build_held_model(run, splits_weights=True, state_folder=folder)
    read = state_reader(held.layouts, held.states.values())
    with measured(figures, "validation", validation):
        model = LayerwiseModel(run, dict(named_tensors(held.model)), read, CPU)
        model.predict([Batch(torch.randint(vocabulary, (1, tokens)))], vocabulary, lambda: None)
    with measured(figures, "export", loading_bytes(size)):
        PlainWeights.in_slices(held.model, read).write(folder, dtype=torch.bfloat16, max_shard_bytes=10**12)
    with measured(figures, "loading", loading_bytes(size), kept=3 * size.num_parameters):
        build_held_model(run, weights_from=str(folder), splits_weights=True, state_folder=folder)
    (folder / "model.safetensors").unlink()
    return figures


@pytest.mark.nightly
def test_no_large_tensor_is_ever_whole_in_fp32(tmp_path):
    """The embedding takes 268 MB in fp32, and a block 111 MB."""
    command = [sys.executable, __file__, tmp_path, "1024", "8192", "65536", "32"]
    figures = json.loads(subprocess.check_output(command, env=environment()))
    assert len(figures) == 4 and all(one["peak"] <= one["planned"] for one in figures.values()), figures
    assert 100e6 < figures["validation"]["peak"] < 200e6, "one block at a time"


if __name__ == "__main__":
    print(json.dumps(measure(Path(sys.argv[1]), *map(int, sys.argv[2:]))))
