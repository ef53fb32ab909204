"""Opens files: decompresses them, and decodes text by its byte-order mark.

docs/reference/input-formats.md lists the limits.
"""

import codecs
import io
import re
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any

from swarm.errors import ConfigError, one_line

PACKED = (".gz", ".zst", ".gzip", ".zstd", ".xz", ".bz2")
_SIGNATURE = re.compile(
    rb"(?P<gzip>\x1f\x8b\x08)|(?P<zstd>\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18)|(?P<xz>\xfd7zXZ\0)"
    rb"|(?P<bz2>BZh[1-9](?:1AY&SY|\x17rE8P\x90))"
)
_ZLIB_SIGNATURES = (b"x\x01", b"x\x5e", b"x\x9c", b"x\xda")
"""Text can also begin with these, so they count only in a .gz file."""
SMALL_BLOCK = 2**10
BLOCK = 2**16
LFS_POINTER = b"version https://git-lfs.github.com/spec/"
MAX_ROW_BYTES = 2**26
"""Limit on one line or row of a table or JSON file, which must fit into memory."""
MAX_WHOLE_BYTES = 2**28
"""Limit on a file that can only be parsed as a whole: a notebook, a PDF, a task file or compressed parquet."""
MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO = 2**30, 200
"""A compressed file may expand to this size, or to this multiple of its own size if that is larger."""
INPUT_BYTES, GZIP_INPUT_BYTES = 2**10, 2**16
"""From this much input, zstd and gzip make at most 64 MiB. The offsets of samples depend on these sizes"""
OUTPUT_BYTES = 2**16
LARGEST_WINDOW_BYTES = 2**31
"""The window of `zstd --long=31`"""
GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
PADDING = b"\0\r\n"


def ending(path: Path) -> str:
    """The lower-case extension without that of the compression: "a.B.jsonl.ZST" -> ".jsonl"."""
    suffix = path.suffix.lower()
    return Path(path.stem).suffix.lower() if suffix in PACKED else suffix


def compression_of(path: Path) -> str | None:
    """The compression that the first bytes show, whatever the file is called. Raises OSError."""
    with path.open("rb", buffering=0) as file:
        start = file.read(16)
    if path.suffix.lower() == ".gz" and start.startswith(_ZLIB_SIGNATURES):
        return "gzip"
    found = _SIGNATURE.match(start)
    return found.lastgroup if found else None


def read_prefix(path: Path, size: int) -> tuple[bytes, float]:
    """Read at least `size` bytes of the content, or all. Returns them, and the share of the stored file that they take.

    A decompressor reads ahead, so the two correspond only when it asks for more. Raises as `open_unpacked`."""
    content = bytearray()
    file = path.open("rb", buffering=0)
    with _open_raw(path, _SmallReads(file), SMALL_BLOCK) as stream:
        consumed = 0
        while block := stream.read(SMALL_BLOCK):
            if len(content) >= size and file.tell() > consumed:
                return bytes(content), consumed / path.stat().st_size
            content += block
            consumed = file.tell()
    return bytes(content), 1.0


def open_unpacked(path: Path) -> io.BufferedReader:
    """Open a file and decompress it. Raises OSError, and ConfigError for a Git LFS pointer."""
    file = path.open("rb", buffering=0)
    try:
        stream = io.BufferedReader(_open_raw(path, file, BLOCK), BLOCK)
        if stream.peek().startswith(LFS_POINTER):
            why = "git has not fetched its content"
            raise ConfigError(f"{path} is a Git LFS pointer", why=why, do="run: git lfs pull")
    except BaseException:
        file.close()
        raise
    return stream


def _open_raw(path: Path, file: Any, block_bytes: int) -> Any:
    codec = compression_of(path)
    return file if codec is None else _Unpacked(file, codec, path, block_bytes)


class _Blocks(io.RawIOBase):
    """A stream whose content `_next_block` produces from another stream."""

    def __init__(self, source: Any) -> None:
        self._source = source
        self._held = b""

    def _next_block(self) -> bytes:
        raise NotImplementedError

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        block = self._held or self._next_block()
        size = min(len(buffer), len(block))
        buffer[:size], self._held = block[:size], block[size:]
        return size

    def close(self) -> None:
        self._source.close()
        super().close()


class _SmallReads(_Blocks):
    def _next_block(self) -> bytes:
        return bytes(self._source.read(SMALL_BLOCK))


class _Streams(_Blocks):
    def __init__(self, file: Any, codec: str) -> None:
        super().__init__(file)
        self._blocks: Iterator[bytes] = decompress_streams(file, codec)

    def _next_block(self) -> bytes:
        return next(self._blocks, b"")


class _Unpacked(_Blocks):
    def __init__(self, file: Any, codec: str, path: Path, block_bytes: int) -> None:
        super().__init__(file)
        try:
            self._content = io.BufferedReader(_Streams(file, codec), SMALL_BLOCK)
        except ImportError:
            why = f"this Python lacks {codec}"
            raise ConfigError(f"cannot read {path}", why=why, do="decompress the file") from None
        self._path = path
        self._block_bytes = block_bytes
        self._limit = max(MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO * path.stat().st_size)
        self._size = 0

    def _next_block(self) -> bytes:
        block = self._content.read(self._block_bytes)
        self._size += len(block)
        if self._size > self._limit:
            raise too_large(f"the unpacked content of {self._path}", self._limit, do="if that is intended, unpack it")
        return block


class _AsUtf8(_Blocks):
    def _next_block(self) -> bytes:
        text: str = self._source.read(BLOCK)
        return text.encode("utf-8", "surrogatepass")  # undecodable bytes stay invalid, so their row is reported


def read_whole(path: Path, open_file: Callable[[Path], io.BufferedReader] = open_unpacked) -> bytes:
    """Read all content of a file. Raises the errors of `open_file`, and ConfigError for a file that is too large."""
    content = bytearray()
    with open_file(path) as stream:
        while block := stream.read(16 * BLOCK):
            content += block
            if len(content) > MAX_WHOLE_BYTES:
                raise too_large(str(path), MAX_WHOLE_BYTES, do="split it, or decompress it if it is compressed")
    return bytes(content)


def open_utf8(path: Path, encoding: str = "") -> io.BufferedReader:
    """The text of a file as UTF-8 without a byte-order mark. Without an `encoding`, it is UTF-8, or UTF-16 if it
    has that mark.

    Raises the errors of `open_unpacked`, UnicodeDecodeError, and ConfigError for UTF-16 without a mark."""
    stream = open_unpacked(path)
    if encoding:
        return io.BufferedReader(_AsUtf8(io.TextIOWrapper(stream, encoding, "surrogateescape", newline="")), BLOCK)
    start = stream.peek()
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return io.BufferedReader(_AsUtf8(io.TextIOWrapper(stream, "utf-16", newline="")), BLOCK)
    if start.startswith(codecs.BOM_UTF8):
        stream.read(len(codecs.BOM_UTF8))
    elif _looks_like_utf16(start):
        stream.close()
        raise ConfigError(
            f"{path} is UTF-16 without a byte-order mark", why="every second byte is 0", do="save it as UTF-8"
        )
    return stream


def is_bare_utf8(content: bytes) -> bool:
    """Whether `open_utf8` certainly yields a file with this content as it is."""
    marks = (LFS_POINTER, codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, *_ZLIB_SIGNATURES)
    return not (content.startswith(marks) or _SIGNATURE.match(content) or b"\0" in content)


def open_lines(path: Path, encoding: str = "") -> io.BufferedReader:
    """Open a file as `open_utf8` does, but turn lines that end in CR alone, as on classic Mac OS, into lines that end
    in LF."""
    stream = open_utf8(path, encoding)
    if b"\n" in stream.peek().rstrip():
        return stream
    return io.BufferedReader(_AsUtf8(io.TextIOWrapper(stream, "utf-8", "surrogateescape")), BLOCK)


def begins_with(path: Path, start: bytes) -> bool:
    """Whether the text starts with `start`, ignoring leading white space. Raises the errors of `open_utf8`."""
    with open_utf8(path) as stream:
        return stream.peek().lstrip().startswith(start)


def explain(path: Path, error: Exception) -> ConfigError:
    """Convert an error from reading this file into a message for the user."""
    if isinstance(error, UnicodeDecodeError):
        return not_utf8(str(path), error)
    if isinstance(error, OSError) and error.errno is not None:
        return ConfigError(f"cannot read {path}", why=error.strerror or str(error), do="check the file")
    return ConfigError(
        f"{path} is damaged, or does not match its extension", why=one_line(error), do="download or copy it again"
    )


def not_utf8(where: str, error: UnicodeError) -> ConfigError:
    why = f"byte {error.start}: {error.reason}" if isinstance(error, UnicodeDecodeError) else one_line(error)
    return ConfigError(
        f"{where} is not UTF-8 text",
        why=why,
        do="convert it to UTF-8 with an editor or iconv, or start a run with its --encoding, such as windows-1252",
    )


def _looks_like_utf16(start: bytes) -> bool:
    zeros = sorted((start[0::2].count(0), start[1::2].count(0)))
    return zeros[0] == 0 and zeros[1] > len(start) / 4


def too_large(what: str, limit: int, *, do: str) -> ConfigError:
    return ConfigError(f"{what} is larger than the limit of {limit // 2**20:,} MiB", do=do)


def decompress_streams(file: IO[bytes], codec: str) -> Iterator[bytes]:
    """Non-empty blocks of the content of a compressed file, which can consist of several streams. Raises
    ImportError at once if Python was built without the codec. The iterator raises OSError for damage.

    Python's `LZMAFile` and `BZ2File` end silently at padding or at a damaged stream, and `GzipFile` refuses a zlib
    stream."""
    if codec == "gzip":
        return _blocks(file, partial(zlib.decompressobj, GZIP_OR_ZLIB), zlib.error, GZIP_INPUT_BYTES)
    if codec == "xz":
        import lzma

        return _blocks(file, lzma.LZMADecompressor, lzma.LZMAError)
    if codec == "bz2":
        import bz2

        return _blocks(file, bz2.BZ2Decompressor, EOFError)
    import zstandard

    context = zstandard.ZstdDecompressor(max_window_size=LARGEST_WINDOW_BYTES)
    return _blocks(file, context.decompressobj, zstandard.ZstdError)


def _blocks(
    file: IO[bytes], new_stream: Callable[[], Any], damage: type[Exception], size: int = INPUT_BYTES
) -> Iterator[bytes]:
    stream = None
    unused = b""
    while data := unused or file.read(size):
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
