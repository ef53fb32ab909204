"""The interface of a codec for the values of a round, and the default codec. A run names one in `averaging.codec`.

A codec has no state. What it leaves out of a contribution stays in the peer's drift, and what it leaves out of an
average stays with the reducer. Both are sent in later rounds, so every codec has error feedback.
"""

from abc import ABC, abstractmethod

import torch

from swarm.codec import compress, quantise
from swarm.codec.quantise import BLOCK_VALUES, MAX_MAGNITUDE
from swarm.codec.seekable import CodedPart, PartShape, WirePart
from swarm.config import RunConfig, plugins
from swarm.errors import BadMessage, one_line
from swarm.host.blobs import Blob


class Codec(ABC):
    """Turns a part of a fragment into bytes and back. Its constructor gets the run's `averaging.codec_options`.

    A part has `shape.num_blocks` blocks of 256 fp32 values, on the CPU. The first `shape.num_fine` blocks belong to
    tensors that need more precision, and `shape.bits` is the run's setting for this round. A codec may ignore both.
    """

    @abstractmethod
    def encode(self, values: torch.Tensor, shape: PartShape) -> bytes:
        """Encode a contribution without modifying it. The same values must give the same bytes."""

    def encode_average(self, values: torch.Tensor, shape: PartShape) -> bytes:
        """Encode the average of all contributions, which every peer then decodes."""
        return self.encode(values, shape)

    @abstractmethod
    def decode(self, data: bytes, shape: PartShape) -> torch.Tensor:
        """Decode to a new tensor, with the same bits on every machine (I1). `data` comes from another peer, and has at
        most `max_bytes`. Any exception rejects it."""

    @abstractmethod
    def max_bytes(self, shape: PartShape) -> int:
        """The largest size of an encoded part. It must not exceed four bytes for each value."""

    def usual_bytes(self, shape: PartShape) -> int:
        """The usual size of a contribution, for plans and deadlines."""
        return self.max_bytes(shape)

    # -- what rounds call ---------------------------------------------------------------------------------------------

    def pack(self, values: torch.Tensor, shape: PartShape) -> bytes:
        """The bytes of a contribution. Raises ValuesNotFinite."""
        if not _is_bounded(values):
            raise quantise.ValuesNotFinite("values that are not finite cannot be averaged")
        return self.encode(values, shape)

    def pack_average(self, values: torch.Tensor, shape: PartShape) -> bytes:
        """The bytes of a result. `values` become what these bytes leave out."""
        data = self.encode_average(values, shape)
        values.sub_(self.unpack(data, shape))
        return data

    def unpack(self, data: bytes, shape: PartShape) -> torch.Tensor:
        """The values of a part from any peer. Raises BadMessage."""
        if len(data) > self.max_bytes(shape):
            raise BadMessage("an encoded part is too long", why=f"{len(data)} > {self.max_bytes(shape)} bytes")
        try:
            values = self.decode(bytes(data), shape)
        except Exception as error:
            raise BadMessage("an encoded part that cannot be decoded", why=one_line(error)) from error
        if (values.shape, values.dtype) != ((shape.num_blocks * BLOCK_VALUES,), torch.float32):
            raise BadMessage("an encoded part has the wrong size", why=f"it decodes to {values.dtype} {values.shape}")
        if not _is_bounded(values):
            raise BadMessage("an encoded part with values that are not finite")
        return values

    def check(self, wire: Blob, shape: PartShape) -> None:
        """Raise BadMessage unless all of a part can be decoded."""
        self.unpack(wire[:], shape)

    def kept(self, wire: Blob, shape: PartShape) -> CodedPart | WirePart:
        """The part in a form that is decoded when it is opened."""
        return CodedPart(wire, shape, self.unpack)


class Quantized(Codec):
    """The default codec (compress.py). It alone decodes any range of a part, which a state in files needs."""

    def __init_subclass__(cls) -> None:
        raise TypeError("rounds bypass the methods of this class; derive from Codec, and call those of QUANTIZED")

    def encode(self, values: torch.Tensor, shape: PartShape) -> bytes:
        return compress.compress_values(values, shape.num_fine, shape.bits)

    def decode(self, data: bytes, shape: PartShape) -> torch.Tensor:
        return compress.decompress_values(data, *shape)

    def max_bytes(self, shape: PartShape) -> int:
        return compress.max_size(shape.num_fine, shape.num_blocks - shape.num_fine, shape.bits)

    def usual_bytes(self, shape: PartShape) -> int:
        return compress.usual_bytes(shape.num_fine, shape.num_blocks - shape.num_fine, shape.bits)

    # Its arithmetic checks the values as it goes, which saves several passes over them.
    pack = encode
    unpack = decode

    def pack_average(self, values: torch.Tensor, shape: PartShape) -> bytes:
        return compress.compress_and_subtract(values, shape.num_fine, shape.bits)

    def check(self, wire: Blob, shape: PartShape) -> None:
        WirePart(wire, shape).check()

    def kept(self, wire: Blob, shape: PartShape) -> WirePart:
        return WirePart(wire, shape)


QUANTIZED = Quantized()


def codec_of(run: RunConfig, bits: int) -> Codec:
    """The codec of the run's rounds that have these `bits`. With 32, values are sent as they are. Raises
    PluginError."""
    averaging = run.averaging
    if averaging.has_default_codec or bits == 32:
        return QUANTIZED
    with plugins.blamed("codec", str(averaging.codec)):
        codec: Codec = plugins.load("codec", str(averaging.codec))(**averaging.codec_options)
    return codec


def _is_bounded(values: torch.Tensor) -> bool:
    return bool(values.abs().max() < MAX_MAGNITUDE)  # false for NaN too
