"""swarm: people with ordinary computers on home links train a language model together. See docs/architecture.md."""

import sys

from swarm._moved import MovedModuleFinder
from swarm.version import VERSION

__version__ = VERSION

sys.meta_path.insert(0, MovedModuleFinder())
