"""Checks that the peers of a training script have the same frozen parameters, in any floating-point type.

The run config has the digest of a sample of them, rounded to bfloat16. float16 rounds some values differently, so a
peer with another digest fetches the run's sample from a peer, and compares it with a tolerance.
"""

import contextlib
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from swarm.errors import ConfigError, NetworkError
from swarm.home.entries import StoredFile
from swarm.home.run_store import RunStore
from swarm.network.network import Network
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire.call_rates import CallRate

FROZEN_SAMPLE_VALUES = 1024
BF16_SPACING, FP16_SUBNORMAL_SPACING = 2**-7, 2**-24
SAMPLE_DEADLINE_S, SAMPLE_SENDERS = 60.0, 8


def sample_stride(numel: int) -> int:
    """Return the distance between the sampled values of a tensor. The sample of a sample is that sample."""
    return max(1, numel // FROZEN_SAMPLE_VALUES)


class FrozenSample:
    def __init__(self, parameters: Mapping[str, torch.Tensor]) -> None:
        self._values = {}
        for name, parameter in sorted(parameters.items()):
            sample = parameter.detach().flatten()[:: sample_stride(parameter.numel())]
            self._values[name.encode()] = sample.to("cpu", torch.bfloat16).float().numpy()
        self.content = b"".join(name + values.tobytes() for name, values in self._values.items())
        self.digest = _digest(self.content)

    def is_close(self, content: bytes) -> bool:
        """Whether another sample's `content` differs only by rounding."""
        return len(content) == len(self.content) and not any(self.differing(content))

    def differing(self, content: bytes) -> Iterator[str]:
        """The names of the parameters that differ by more than rounding in a `content` of the same length."""
        start = 0
        for name, values in self._values.items():
            theirs = np.frombuffer(content, values.dtype, len(values), start + len(name))
            is_close = np.allclose(values, theirs, rtol=BF16_SPACING, atol=FP16_SUBNORMAL_SPACING, equal_nan=True)
            if not (content.startswith(name, start) and is_close):
                yield name.decode()
            start += len(name) + values.nbytes


def check_and_share(own: FrozenSample, digest: str, network: Network, store: RunStore) -> None:
    """Check the frozen parameters, and serve their sample. Raises ConfigError unless `own` matches the sample with the
    run's `digest`, which this peer then serves."""
    file = store.frozen_sample
    content = next((one for one in _candidates(own, file, network) if _digest(one) == digest), None)
    if content is None or not (own.digest == digest or own.is_close(content)):
        dtype = " and dtype" if content is None else ""
        raise ConfigError(
            f"the frozen parameters differ from those of the run {store.run_id}",
            why="they are never sent, so each peer needs the same ones",
            do=f"load the owner's pretrained weights, with the same quantization{dtype}, or use the same seed",
        )
    if own.digest != digest:
        file.write(content)  # so that it can resume alone

    async def answer(*_: Any) -> Answer:
        return {}, content

    network.endpoint.register_handler("frozen_sample", answer, rate=CallRate(0.1, burst=4))


def _candidates(own: FrozenSample, file: StoredFile, network: Network) -> Iterator[bytes]:
    async def holders() -> list[str]:
        return [peer_id for peer_id, status in network.directory.alive().items() if status.held()]

    yield own.content
    if stored := file.read(bytes):
        yield stored
    for peer_id in network.run(holders())[:SAMPLE_SENDERS]:
        with contextlib.suppress(NetworkError):
            call = network.endpoint.call(
                peer_id, "frozen_sample", deadline_s=SAMPLE_DEADLINE_S, max_answer=len(own.content)
            )
            yield bytes(network.run(call)[1])


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]
