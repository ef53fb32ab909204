"""The memory plan of a peer's last start is read from its journal."""

import json

from swarm.home.last_plan import MemoryLimits, limits_before_upgrade, needed_memory
from swarm.home.run_store import RunStore
from swarm.version import VERSION

ON_CPU = "the whole model: it fits; needs 700 MB\nprogram  600 MB\nmain memory   750 MB  of 751 MB"
ON_GPU = (
    "layers 1-8 of 16; needs 1.2 GB and 5 GB on the GPU\n"
    "main memory  1.3 GB  of 8 GB\nGPU memory   7.7 GB  of 7.6 GB: too little"
)


def store_with(folder, *plans):
    store = RunStore(folder)
    lines = [json.dumps({"time": 1, "event": "check", "name": "memory", "text": text}) + "\n" for text in plans]
    store.events.write("".join(lines) + '{"time": 2, "event": "check", "name": "memory", "text": "the who')
    return store


def test_the_last_complete_plan_counts(tmp_path):
    store = store_with(tmp_path, ON_CPU, ON_GPU)
    assert limits_before_upgrade(store) == MemoryLimits(8_000_000_000, 7_600_000_000)
    assert needed_memory(store) == "1.2 GB of memory and 5 GB on the GPU"
    assert limits_before_upgrade(store_with(tmp_path, ON_GPU, ON_CPU)) == MemoryLimits(751_000_000, 0)


def test_nothing_is_known_before_the_first_start(tmp_path):
    assert limits_before_upgrade(RunStore(tmp_path)) is None and needed_memory(RunStore(tmp_path)) == ""


def test_limits_are_strict_again_once_a_plan_of_this_version_has_fitted(tmp_path):
    store = store_with(tmp_path, ON_CPU)
    store.fitted_version.write("0.1.0")
    assert limits_before_upgrade(store) is not None
    store.fitted_version.write(VERSION)
    assert limits_before_upgrade(store) is None
