"""Decompresses xz, bz2 and zstd files, which can consist of several streams.

Python's `LZMAFile` and `BZ2File` end silently at padding or at a damaged stream, and pyarrow refuses large windows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import IO, Any

from swarm.errors import one_line

INPUT_BYTES = 2**10
"""zstd cannot limit its output, and makes at most 32 MiB of this much. The offsets of samples depend on this size"""
OUTPUT_BYTES = 2**16
LARGEST_WINDOW_BYTES = 2**31
"""That of `zstd --long=31`"""
PADDING = b"\0\r\n"


def decompress_streams(file: IO[bytes], codec: str) -> Iterator[bytes]:
    """Blocks of the content, none of them empty. Raises ImportError at once if Python was built without the codec.
    The iterator raises OSError for damage."""
    if codec == "xz":
        import lzma

        return _blocks(file, lzma.LZMADecompressor, lzma.LZMAError)
    if codec == "bz2":
        import bz2

        return _blocks(file, bz2.BZ2Decompressor, EOFError)
    import zstandard

    context = zstandard.ZstdDecompressor(max_window_size=LARGEST_WINDOW_BYTES)
    return _blocks(file, context.decompressobj, zstandard.ZstdError)


def _blocks(file: IO[bytes], new_stream: Callable[[], Any], damage: type[Exception]) -> Iterator[bytes]:
    stream = None
    unused = b""
    while data := unused or file.read(INPUT_BYTES):
        unused = b""
        if stream is None:
            if not (data := data.lstrip(PADDING)):
                continue
            stream = new_stream()
        try:
            yield from filter(None, _decompress(stream, data))
        except damage as error:
            raise OSError(one_line(error)) from None
        if stream.eof:
            unused = stream.unused_data
            stream = None
    if stream is not None:
        raise OSError("the compressed data is truncated")


def _decompress(stream: Any, data: bytes) -> Iterator[bytes]:
    if hasattr(stream, "needs_input"):
        yield stream.decompress(data, OUTPUT_BYTES)
        while not (stream.eof or stream.needs_input):
            yield stream.decompress(b"", OUTPUT_BYTES)
    else:
        content = stream.decompress(data)
        yield from (content[start : start + OUTPUT_BYTES] for start in range(0, len(content), OUTPUT_BYTES))
