"""Memory and threads follow the limits of control groups, in version 1 and 2."""

import math
import os
from types import SimpleNamespace

import pytest

from swarm.host.hardware import container

GB = 10**9
V1 = "4:memory:/{0}\n1:cpu,cpuacct:/{0}\n0::/\n"
V2 = "0::/{0}\n"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """It has 64 cores and 512 GB. Takes the text of /proc/self/cgroup, and the files of the groups."""
    monkeypatch.setattr(container, "CGROUPS", tmp_path)
    monkeypatch.setattr(container, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=512 * GB, available=400 * GB))
    monkeypatch.setattr("psutil.cpu_count", lambda logical: 64)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 128)
    monkeypatch.setattr(os, "environ", {})

    def write(own, files):
        for name, value in {"own": own, **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{value}\n".replace("\n\n", "\n"))

    return write


def group_v1(path, limit=16 * GB, quota=450_000):
    return {
        f"memory/{path}/memory.limit_in_bytes": limit,
        f"memory/{path}/memory.usage_in_bytes": 9 * GB,
        f"memory/{path}/memory.stat": f"inactive_file 1\ntotal_inactive_file {2 * GB}\ntotal_active_file {GB}",
        f"cpu/{path}/cpu.cfs_quota_us": quota,
        f"cpu/{path}/cpu.cfs_period_us": 100_000,
    }


def group_v2(path, limit=16 * GB, quota=450_000, name="memory.max"):
    return {
        f"{path}/{name}": limit,
        f"{path}/memory.current": 9 * GB,
        f"{path}/memory.stat": f"anon {6 * GB}\ninactive_file {2 * GB}\nactive_file {GB}",
        f"{path}/cpu.max": f"{quota} 100000",
    }


@pytest.mark.parametrize(
    ("own", "files"),
    [
        (V2.format(""), group_v2(".")),
        (V2.format("job/step"), group_v2("job") | group_v2("job/step", "max", "max")),
        (V2.format("a:b.service"), group_v2("a:b.service", name="memory.high")),
        (V1.format("docker/0123"), group_v1(".")),
        (V1.format("job/step"), group_v1("job") | group_v1("job/step", 2**63 - 4096, -1)),
    ],
    ids=["container", "batch job", "service", "container in version 1", "batch job in version 1"],
)
def test_the_lowest_limit_of_the_enclosing_groups_counts(machine, own, files):
    machine(own, files)
    container.limit_threads()
    assert (container.total_bytes(), container.available_bytes()) == (16 * GB, 10 * GB)
    assert (container.usable_cores(), os.environ["OMP_NUM_THREADS"]) == (4, "4")


@pytest.mark.parametrize(
    ("own", "files"),
    [(V2.format(""), group_v2(".", "max", "max")), (V1.format(""), group_v1(".", 2**63, -1)), ("nonsense", {})],
)
def test_without_limits_the_machine_counts(machine, own, files):
    machine(own, files)
    container.limit_threads()
    assert (container.total_bytes(), container.available_bytes()) == (512 * GB, 400 * GB)
    assert container.cpu_quota() == math.inf and "OMP_NUM_THREADS" not in os.environ


@pytest.mark.parametrize(
    ("quota", "chosen", "threads"), [(50_000, None, "1"), (200_000, "7", "7"), (10_000_000, None, None)]
)
def test_a_quota_only_lowers_the_default_number_of_threads(machine, quota, chosen, threads):
    machine(V2.format(""), group_v2(".", quota=quota))
    os.environ.update({"OMP_NUM_THREADS": chosen} if chosen else {})
    container.limit_threads()
    assert os.environ.get("OMP_NUM_THREADS") == threads
