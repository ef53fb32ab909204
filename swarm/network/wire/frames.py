"""The frames in which messages travel on a stream between two peers. Every length is checked before it is read.

    frame   = kind (1 byte)  call (4 bytes)  length (4 bytes)  payload (`length` bytes, at most 512 KiB)
    request = REQUEST {"m": method, "h": header, "n": body bytes}, then frames REQUEST_BODY
    answer  = ANSWER {"h": header, "n": body bytes}, then frames ANSWER_BODY;   or   REFUSED {"why": text}
    CANCEL  = the caller has given up on `call`
    ACK     = the bytes of bodies that have arrived on this stream so far, when, and the share of the receiver's line
              that the stream may take (24 bytes); see pacing.py and bandwidth.py

The JSON of a request or answer is its envelope. A request with "q" is a notification: no answer is sent.

Each side numbers its own calls. Frames of many calls interleave, so that a heartbeat never waits behind a tensor.
Frames in a raw stream reach 350-380 MB/s on loopback. One long message is four times slower, and a unary libp2p call
takes five to ten times the CPU time. Bodies are sent in frames of 64 KiB, which take 50 ms on 10 Mbit/s.
"""

import json
import math
import re
import struct
from typing import Any, Protocol

from swarm.errors import BadMessage

MAX_FRAME_BYTES = 512 * 1024
"""The longest frame that is accepted"""
FRAME_BYTES = 64 * 1024
"""The longest frame of a body that is sent"""
MAX_ENVELOPE_BYTES = 96 * 1024
"""This fits the largest commit with its signatures"""
MAX_JSON_DEPTH = 8

REQUEST, REQUEST_BODY, ANSWER, ANSWER_BODY, REFUSED, CANCEL, ACK = range(1, 8)
BODY_OF = {REQUEST: REQUEST_BODY, ANSWER: ANSWER_BODY}
_KINDS = range(REQUEST, ACK + 1)
_HEADER = struct.Struct("!BII")
HEADER_BYTES = _HEADER.size


class ByteReader(Protocol):
    async def readexactly(self, n: int) -> bytes: ...


def pack(kind: int, call: int, payload: bytes | memoryview) -> bytes:
    assert len(payload) <= MAX_FRAME_BYTES, "split it first"
    return b"".join((_HEADER.pack(kind, call, len(payload)), payload))


async def read(reader: ByteReader) -> tuple[int, int, bytes]:
    """The next frame's (kind, call, payload). Raises BadMessage for an unknown kind or a length over the limit, before
    a byte of the payload is read or allocated; asyncio.IncompleteReadError at the end of the stream."""
    kind, call, length = _HEADER.unpack(await reader.readexactly(_HEADER.size))
    if kind not in _KINDS:
        raise BadMessage(f"unknown kind of frame {kind}")
    limit = MAX_FRAME_BYTES if kind in (REQUEST_BODY, ANSWER_BODY) else MAX_ENVELOPE_BYTES
    if length > limit:
        raise BadMessage(f"a frame of {length} bytes", why=f"the limit is {limit}")
    return kind, call, await reader.readexactly(length)


_ARRIVED = struct.Struct("!Qdd")


def pack_ack(total: int, *, at: float, share: float) -> bytes:
    """Build the frame that acknowledges bodies. `total`: bytes of bodies that have arrived; `at`: local time in
    seconds, with any origin; `share`: bytes per second, 0 if unknown."""
    return pack(ACK, 0, _ARRIVED.pack(total, at, share))


def parse_ack(payload: bytes) -> tuple[int, float, float]:
    """(bytes that have arrived, when by the other side's clock, the stream's share of its line in bytes per second).
    Raises BadMessage."""
    if len(payload) != _ARRIVED.size:
        raise BadMessage("an acknowledgement of a wrong size")
    total, at, share = _ARRIVED.unpack(payload)
    if not math.isfinite(at):
        raise BadMessage("an acknowledgement without a time")
    if not 0 <= share < math.inf:  # false for NaN too
        raise BadMessage("an impossible share of a line")
    return int(total), float(at), float(share)


def pack_json(envelope: dict[str, Any]) -> bytes:
    data = json.dumps(envelope, separators=(",", ":"), allow_nan=False).encode()
    assert len(data) <= MAX_ENVELOPE_BYTES, f"an envelope of {len(data)} bytes: put it in the body"
    return data


def parse_json(data: bytes) -> dict[str, Any]:
    """Parse a dictionary from untrusted bytes: UTF-8 JSON, finite numbers, no key twice, at most 8 levels deep.

    Raises BadMessage.
    """
    if _depth(data) > MAX_JSON_DEPTH:
        raise BadMessage("an envelope is nested too deeply")
    try:
        envelope = json.loads(
            data.decode(), parse_constant=_finite, parse_float=_finite, object_pairs_hook=_without_duplicates
        )
        if b"\\u" in data:
            json.dumps(envelope, ensure_ascii=False).encode()  # fails for a lone surrogate, which is not valid text
    except (ValueError, RecursionError) as error:
        raise BadMessage("an envelope is not JSON", why=str(error)[:100]) from None
    if not isinstance(envelope, dict):
        raise BadMessage("an envelope is not a dictionary")
    return envelope


_NOT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))
_STRINGS = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"?', re.DOTALL)
"""The last quote is optional, so that an unclosed string takes linear time"""


def _depth(data: bytes) -> int:
    """The depth of nesting, without recursion. Brackets in strings are left out: a closing one would hide an opening
    one."""
    deepest = depth = 0
    for bracket in _STRINGS.sub(b"", data).translate(None, _NOT_BRACKETS):
        depth += 1 if bracket in b"[{" else -1
        deepest = max(deepest, depth)
    return deepest


def _finite(text: str) -> float:
    number = float(text)  # NaN and Infinity come here too, and 1e999 is infinite
    if not math.isfinite(number):
        raise ValueError(f"{text[:20]} is not allowed")
    return number


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Refuse a key that appears twice. Of two equal keys, the reader that checks and the one that uses the value might
    take different ones."""
    unique = dict(pairs)
    if len(unique) != len(pairs):
        raise ValueError("a key appears twice")
    return unique
