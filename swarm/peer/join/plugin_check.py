"""Tries the plug-ins of a run before a peer trains with them.

Peers whose methods or codecs give different bits would never agree on a model (I1). So the peer that starts a run
records what they make of fixed inputs, and each peer that joins compares that with its own results.
"""

import dataclasses
import hashlib
from collections.abc import Callable, Iterator

import numpy as np
import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state import outer_step, vectors
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout, Slot
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.round_codec import codec_of
from swarm.config import RunConfig, plugins
from swarm.config.optimizers import ADAMW, MUON
from swarm.config.run import check_plugin_names, plugin_names
from swarm.errors import PluginError
from swarm.train.optim.fragment_optimizer import FragmentOptimizer

LAYOUT = FragmentLayout(
    (Slot("bias", (256,), 0, 256), Slot("matrix", (60, 64), 256, 3840), Slot("head", (4, 64), 4096, 256, True)), 1, 17
)
ROUNDS = 3


def with_plugin_digests(run: RunConfig) -> RunConfig:
    """Record in a new run what its plug-ins compute. Raises ConfigError if one is missing or does not work."""
    return dataclasses.replace(run, plugin_digests={str(kind): digest for kind, digest in _digests(run).items()})


def check_plugins(run: RunConfig) -> None:
    """Raise ConfigError unless this peer has the run's plug-ins, and they compute what those of its starter did."""
    for kind, digest in _digests(run).items():
        if run.plugin_digests.get(kind, digest) != digest:
            raise PluginError(
                f"the {kind} {plugin_names(run)[kind]} gives other bits here than at the peer that started the run",
                why="its package has another version, or its results depend on the machine or on chance",
                do="install the version that the run's owner has. docs/python.md has the rules for plug-ins",
            )


def _digests(run: RunConfig) -> dict[plugins.Kind, str]:
    """Compute the digest of each kind of plug-in. An inner optimizer has none, since its results stay with its peer."""
    check_plugin_names(run)
    trials: dict[plugins.Kind, Callable[[RunConfig], Iterator[torch.Tensor]]] = {}
    names = plugin_names(run)
    if run.train.optimizer_spec not in (ADAMW, MUON):
        trials["optimizer"] = _try_optimizer
    if not run.averaging.has_default_codec:
        trials["codec"] = _try_codec
    if names["method"] not in plugins.built_in("method"):
        trials["method"] = _try_method
    digests: dict[plugins.Kind, str] = {}
    for kind, trial in trials.items():
        with plugins.blamed(kind, names[kind]):
            results = b"".join(map(vectors.bytes_of, trial(run)))
        if kind != "optimizer":
            digests[kind] = hashlib.sha256(results).hexdigest()[:16]
    return digests


def _try_optimizer(run: RunConfig) -> Iterator[torch.Tensor]:
    """It fails for an optimizer that needs a closure or sparse gradients."""
    weights = [torch.nn.Parameter(values) for _, values in LAYOUT.views(_values(0))]
    optimizer = FragmentOptimizer(weights, run.train, hidden=[False, True, False])
    optimizer.set_gradients([values for _, values in LAYOUT.views(_values(1))])
    optimizer.step(run.train.learning_rate)
    yield torch.cat([tensor.detach().flatten().double() for tensor in optimizer.state()])


def _try_codec(run: RunConfig) -> Iterator[torch.Tensor]:
    """The values differ in magnitude and have exact sums, so an encoder may sort them and add them in any order."""
    codec = codec_of(run, run.averaging.bits)
    order = torch.arange(LAYOUT.numel) * 1237 % LAYOUT.numel
    values = (order + 1) * (1 - order % 2 * 2) * 2.0**-20
    for bits in sorted({run.averaging.bits, max(run.averaging.bits, run.averaging.last_bits)}):
        shape = LAYOUT.part_shape(0, LAYOUT.num_blocks, bits)
        if codec.max_bytes(shape) > 4 * BLOCK_VALUES * shape.num_blocks:
            raise ValueError("its max_bytes exceed four bytes for each value")
        for data in codec.pack(values.clone(), shape), codec.pack_average(values.clone(), shape):
            yield torch.tensor(list(data), dtype=torch.uint8)
            yield codec.unpack(data, shape)


def _try_method(run: RunConfig) -> Iterator[torch.Tensor]:
    state = initial_state(0, _values(0), method_of(run).num_buffers)
    tokens = max(1, min(run.averaging.tokens_per_round, run.train.total_tokens // 100))
    for number in range(1, ROUNDS + 1):
        state = outer_step.advance(run, state, {"a": tokens, "b": tokens}, _values(number) / 100, LAYOUT)
        yield from (vector[:] for vector in state.vectors)
        yield outer_step.merge_base(run, LAYOUT, state)[:]
        yield torch.tensor([state.tokens])


def _values(seed: int) -> torch.Tensor:
    """Numbers that use all their bits. They come from a hash, since a library may change its generators."""
    integers = np.frombuffer(hashlib.shake_128(bytes([seed])).digest(4 * LAYOUT.numel), np.int32)
    return torch.from_numpy(integers.astype(np.float32)) / 2**31
