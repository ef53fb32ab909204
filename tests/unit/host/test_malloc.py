"""Freed memory is returned or kept. In a process of its own: how memory is handed out stays so for its life."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from swarm.host.hardware.malloc import LARGE_BYTES, keep_freed_memory, return_freed_memory, trim_heaps

if sys.platform == "linux":
    from simulators.forked import Forked


def held() -> int:
    found = re.search(r"VmRSS:\s+(\d+)", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


def free_every_other(arguments: list[str]) -> int:
    if arguments == ["yes"]:
        assert return_freed_memory()
    torch.ones(8_000_000)  # freed at once: from here on glibc would keep blocks of this size
    tensors = [torch.ones(2_000_000) for _ in range(20)]
    before = held()
    kept = tensors[1::2]
    del tensors  # every other one: holes between those that stay
    if arguments == ["trim"]:
        trim_heaps()
    print(before - held())
    return len(kept) - 10


@pytest.mark.nightly
def test_freed_heap_memory_is_returned() -> None:
    if sys.platform != "linux":
        assert not return_freed_memory()
        return

    def given_back(how: str) -> int:
        forked = Forked(free_every_other, [how])
        given = int(forked.stdout.read())
        assert forked.wait(60) == 0
        return given

    assert given_back("yes") > 70_000_000 > LARGE_BYTES
    assert given_back("trim") > 70_000_000
    assert given_back("no") < 70_000_000, "else this file is of no use any more"


def count_page_faults(arguments):
    import resource

    def step():
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        activations = [b"x" * 2_000_000 for _ in range(100)]
        del activations
        return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

    if arguments == ["keep"]:
        assert keep_freed_memory()
    with ThreadPoolExecutor(1) as thread:
        print([thread.submit(step).result() for _ in range(4)][-1])
    return 0


@pytest.mark.nightly
def test_the_next_step_of_a_thread_finds_its_pages_again():
    if sys.platform != "linux":
        assert not keep_freed_memory()
        return
    processes = [Forked(count_page_faults, [how]) for how in ("keep", "usual")]
    kept, usual = (int(process.stdout.read()) for process in processes)
    assert [process.wait(60) for process in processes] == [0, 0]
    assert 10 * kept < usual
