"""Installs the training method of docs/extending.md, exactly as that page has it."""

import contextlib
import re
import sys
from pathlib import Path
from types import ModuleType
from unittest import mock

from swarm.config import averaging

PAGE = Path(__file__).parents[1] / "docs" / "extending.md"


@contextlib.contextmanager
def installed_example():
    section = PAGE.read_text().partition("## A training method")[2]
    source, entry = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[:2]
    module = ModuleType("swarm.averaging.methods.bold")
    exec(source, vars(module))
    sys.modules[module.__name__] = module
    with mock.patch.dict(averaging.AVERAGING_METHODS):
        exec(entry, vars(averaging))
        yield
    del sys.modules[module.__name__]
