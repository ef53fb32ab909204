"""hivemind's `__init__` runs only with the versions of torch that it can import."""

import subprocess
import sys

PROGRAM = """
import importlib.metadata, sys
version = importlib.metadata.version
importlib.metadata.version = lambda name: "2.16.0+cpu" if name == "torch" else version(name)
import swarm.network.discovery.dht
assert "hivemind.dht.node" in sys.modules and "hivemind.moe" not in sys.modules
import hivemind
assert hivemind.DHT is hivemind.dht.DHT and hivemind.dht.node is sys.modules["hivemind.dht.node"]
"""


def test_the_dht_loads_without_the_modules_that_need_torchscript_until_a_script_asks_for_them():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
