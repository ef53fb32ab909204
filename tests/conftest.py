"""For all tests: one torch thread a worker, and nothing that a test started outlives it (I7)."""

import collections
import functools
import gc
import itertools
import logging
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before torch is imported: several workers share the cores
os.environ["GOMAXPROCS"] = "1"  # the same for each p2pd
os.environ["SWARM_MDNS"] = "off"  # multicast must not leave this machine; the lab turns it on in its namespaces
# Printed commands depend on whether the environment is active.
os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
# Some tests load models with plain transformers, whose httpx2 fails with a timeout of more than 24 days.
if etag_timeout_s := os.environ.get("HF_HUB_ETAG_TIMEOUT"):
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(min(int(etag_timeout_s), 86_400))

import hypothesis
import psutil
import pytest
from hypothesis.internal.conjecture import providers

import swarm.network  # noqa: F401  # tests can import hivemind only after this
from swarm.host.libraries.triton_leaks import hide_leak_report
from tests.warm_python import serving, warm_starts

OURS = ("p2pd", "watchdog.py")
GONE_S = 10.0
LONG_TIMEOUT_S = 1200
TIMED_PRODUCT_S = 0.125

# A commit has one outcome. `--hypothesis-profile search` draws new examples instead.
# Neither profile judges speed, which depends on what else the machine does.
UNTIMED = {"deadline": None, "suppress_health_check": [hypothesis.HealthCheck.too_slow]}
hypothesis.settings.register_profile("search", derandomize=False, **UNTIMED)
hypothesis.settings.register_profile("repeatable", derandomize=True, **UNTIMED)
hypothesis.settings.load_profile("repeatable")
# It would also draw the constants of all imported modules, which depend on the tests that a worker has run before.
mock.patch.object(providers, "_get_local_constants", lambda: providers._local_constants).start()


def daemons() -> list[psutil.Process]:
    """libp2p daemons and their watchdogs that this worker started, at any depth."""
    found = []
    for child in psutil.Process().children(recursive=True):
        try:
            command, status = child.cmdline(), child.status()
        except psutil.NoSuchProcess:
            continue
        if status != psutil.STATUS_ZOMBIE and any(os.path.basename(word) in OURS for word in command[:7]):
            found.append(child)
    return found


@functools.lru_cache(maxsize=1)
def daemons_among(pids: tuple[int, ...]) -> set[int]:
    """Inspecting all processes takes 7 ms, so it is repeated only when their list has changed."""
    return {child.pid for child in daemons()}


def pytest_configure(config):
    # A script's background job ignores SIGINT, and so would the commands in which tests press Ctrl+C.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_terminal_summary(terminalreporter, config):
    """`--durations` also lists the slowest files."""
    if not config.option.durations:
        return
    seconds = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.section("slowest files")
    for path, taken_s in seconds.most_common(config.option.durations):
        terminalreporter.line(f"{taken_s:.0f}s {path}")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """The second worker imports the files in reverse, so that each finds half of them compiled by the other."""
    report = yield
    if isinstance(collector, pytest.Directory) and worker_of(collector.config) == "gw1":
        report.result.reverse()
    return report


def worker_of(config):
    return getattr(config, "workerinput", {}).get("workerid")


@pytest.hookimpl(tryfirst=True)  # before -m deselects
def pytest_collection_modifyitems(config, items):
    if worker_of(config):
        # All workers need the same order. If the tests that fork are adjacent, only one worker starts a fork server.
        # The longest tests come first, or the other workers would have to wait for them at the end.
        items.sort(key=lambda item: (not is_long(item), not hasattr(item.module, "Forked"), item.path))
    mark_slow_repeats(items)
    spare_first_cases(items)


def is_long(item):
    timeout = item.get_closest_marker("timeout")
    return timeout is not None and timeout.args[0] >= LONG_TIMEOUT_S


def mark_slow_repeats(items):
    has_quick_case = set()
    for item in items:
        if item.get_closest_marker("slow_repeats") and not item.get_closest_marker("slow"):
            function = item.nodeid.partition("[")[0]
            if function in has_quick_case:
                item.add_marker("slow")
            has_quick_case.add(function)


def spare_first_cases(items):
    """With `nightly(after=N)`, the first N cases of a test stay in CI."""
    cases = collections.Counter()
    for item in items:
        if (mark := item.get_closest_marker("nightly")) and "after" in mark.kwargs:
            function = item.nodeid.partition("[")[0]
            cases[function] += 1
            if cases[function] <= mark.kwargs["after"]:
                item.own_markers.remove(mark)


def pytest_collectstart():
    gc.disable()  # the imports create a million objects, and little garbage


def pytest_collection_finish():
    hide_leak_report()
    gc.freeze()  # libraries and tests are there to the end: the collector need not go through them again and again
    gc.set_threshold(20_000)  # most objects of a test are freed without it
    gc.enable()


@pytest.fixture(autouse=True)
def nothing_is_left():
    pids = tuple(psutil.pids())
    before = daemons_among(pids)
    yield
    if set(psutil.pids()).issubset(pids):
        return
    deadline = time.monotonic() + GONE_S
    while left := [child for child in daemons() if child.pid not in before]:
        if time.monotonic() > deadline:
            names = [" ".join(child.cmdline()) for child in left]
            for child in left:
                child.kill()
            pytest.fail(f"left behind: {names}")
        time.sleep(0.02)


@pytest.fixture(autouse=True)
def default_logging():
    """A command that an earlier test has run in this process would hide the package's log from `caplog`."""
    logger = logging.getLogger("swarm")
    logger.handlers.clear()
    logger.propagate = True
    logger.setLevel(logging.NOTSET)


@pytest.fixture(autouse=True, scope="session")
def slow_bfloat16():
    """Memory plans and losses must not depend on whether the CPU that runs the tests has AMX."""
    if module := sys.modules.get("swarm.train.checks.cpu_precision"):
        module.cpu_bf16_slowdown = lambda: 1.0


@pytest.fixture(autouse=True, scope="session")
def steady_device():
    """Plans and seats must not depend on the speed of this machine, or on what else it does."""
    if module := sys.modules.get("swarm.host.hardware.device_timing"):
        module.time = SimpleNamespace(perf_counter=itertools.count(step=TIMED_PRODUCT_S).__next__)
        module.REPETITIONS = 1


@pytest.fixture(autouse=True, scope="session")
def public_remote():
    """Invitations must not depend on the remote of this clone. Without one, each would also archive the package."""
    with mock.patch("swarm.host.libraries.installation._origin", lambda: "https://git.example/swarm"):
        yield


@pytest.fixture(autouse=True, scope="session")
def no_fsync():
    """Its effect shows only after a loss of power. Real peers in other processes still call it."""
    with mock.patch("os.fsync", os.fstat):  # which also fails for a closed file
        yield


@pytest.fixture(autouse=True, scope="session")
def one_thread():
    try:
        import torch
    except ImportError:
        return
    torch.set_num_threads(1)


@pytest.fixture
def folder():
    """Short: a unix socket's path must be, and pytest's own folders are not."""
    with tempfile.TemporaryDirectory(prefix="swarm-", dir=None if sys.platform == "win32" else "/tmp") as name:
        yield Path(name)


@pytest.fixture(scope="session")
def warm_executable():
    if sys.platform != "linux":
        yield sys.executable
        return
    with tempfile.TemporaryDirectory(prefix="swarm-", dir="/tmp") as name, serving(Path(name)) as executable:
        yield executable


@pytest.fixture
def warm_python(warm_executable):
    """The modules, programs and scripts that this test starts need not import torch (tests/warm_python.py)."""
    with warm_starts(warm_executable):
        yield


@pytest.fixture
def only_p2pd(monkeypatch):
    """For tests of what py-libp2p does not have, when SWARM_TRANSPORT selects it for the others."""
    monkeypatch.delenv("SWARM_TRANSPORT", raising=False)


@pytest.fixture
def nets(folder):
    """Makes networks on loopback, and stops them with the test."""
    from tests.swarm.network_support import Nets

    with Nets(folder) as nets:
        yield nets
