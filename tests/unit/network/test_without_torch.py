"""hivemind's DHT is loaded without the rest of hivemind."""

import os
import subprocess
import sys

import pytest

LOG_LEVEL = """
import logging, sys
from swarm.host.program import quiet_libraries
for step in sys.argv[1:]:
    quiet_libraries(True) if step == "verbose" else __import__("swarm.network")
print(sys.modules["hivemind.utils"].get_logger("hivemind").level)
"""


def output_of(program, *arguments, **variables):
    environment = {name: value for name, value in os.environ.items() if name != "HIVEMIND_LOGLEVEL"} | variables
    return subprocess.check_output([sys.executable, "-c", program, *arguments], env=environment, text=True).strip()


@pytest.mark.slow
def test_the_dht_loads_without_torch():
    program = "import sys, swarm.network.discovery.dht; print(*sys.modules)"
    loaded = set(output_of(program).split())
    assert "hivemind.dht.node" in loaded and not {"torch", "hivemind.moe"} & loaded


@pytest.mark.slow
def test_loading_the_dht_starts_no_process_and_leaves_no_semaphore():
    program = "import os, psutil, swarm.network.discovery.dht; os._exit(len(psutil.Process().children()))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("steps", "variables", "level"),
    [
        (["import"], {}, "50"),
        (["import", "verbose"], {}, "20"),
        (["verbose", "import"], {}, "20"),
        (["import", "verbose"], {"HIVEMIND_LOGLEVEL": "DEBUG"}, "10"),
    ],
)
def test_hivemind_logs_only_on_request(steps, variables, level):
    assert output_of(LOG_LEVEL, *steps, **variables) == level
