"""Imports all of hivemind for the comparisons. swarm itself loads only the DHT."""

import importlib
import multiprocessing
import sys
from typing import Any
from unittest import mock

import torch


def import_whole_hivemind() -> Any:
    """hivemind decorates a layer of its experts with `torch.jit.script`, which torch no longer has. The comparisons
    do not use these experts, so the layer stays uncompiled."""
    multiprocessing.set_start_method("fork", force=True)  # its averager is a process that cannot be pickled
    with mock.patch.object(torch.jit, "script", lambda function: function, create=True):
        for name in ("hivemind.utils", "hivemind.dht", "hivemind"):
            if name in sys.modules:  # swarm may have created it without running its `__init__`
                importlib.reload(sys.modules[name])
        return importlib.import_module("hivemind")
