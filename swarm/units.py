"""Parses and formats bytes, durations, counts and addresses, and sanitizes untrusted text.

Units are decimal (1 MB = 1,000,000 bytes), as for network links and disks; KiB, MiB and GiB are also accepted. Pure
functions, standard library only.
"""

import ipaddress
import math
import re
import unicodedata
from collections.abc import Iterable, Mapping

_BYTE_UNITS = {
    "": 1, "b": 1,
    "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12,
    "kib": 2**10, "mib": 2**20, "gib": 2**30, "tib": 2**40,
}  # fmt: skip
_COUNT_UNITS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "t": 10**12}
RATE_UNITS = {"bit": 1.0, "kbit": 1e3, "mbit": 1e6, "gbit": 1e9}
TIME_UNITS = {"s": 1.0, "ms": 1e-3, "us": 1e-6}
FEWEST_PERCENT_ROWS = 20
DURATIONS = {"min": 60.0, "h": 3600.0, "d": 86400.0}
"""for `parse_quantity`"""
_PEER_ID = r"[1-9A-HJ-NP-Za-km-z]{32,64}"  # base58, as libp2p writes it
_NUMBER = re.compile(r"\s*([0-9][0-9_]*(?:\.[0-9]+)?(?:[eE][+]?[0-9]{1,2})?)\s*([A-Za-z]*)\s*")


def parse_bytes(text: str) -> int:
    """Parse a size. "6GB" -> 6000000000, "512 MiB" -> 536870912, "100" -> 100. Raises ValueError with the known
    units."""
    return _parse(text, _BYTE_UNITS, what="a size", example="6GB or 512MiB")


def parse_rate(text: str) -> int:
    """Bytes per second: "1MB" and "1MB/s" -> 1000000, and so do "8mbit" and "8Mbps". Raises ValueError."""
    plain = text.strip()
    if plain.lower().endswith("bps"):  # Mbps are bits, and MBps are bytes
        plain = plain[:-3] + ("B" if plain.endswith("Bps") else "bit")
    plain = plain.lower().removesuffix("/s")
    if plain.endswith("bit"):
        return round(parse_quantity(plain, RATE_UNITS, example="8mbit") / 8)
    return _parse(plain, _BYTE_UNITS, what="bytes or bits a second", example="1MB or 8mbit")


def parse_count(text: str) -> int:
    """Parse a count. "20M" -> 20000000, "1.5k" -> 1500, "-3" -> -3 (the caller decides whether a negative count makes
    sense)."""
    sign = -1 if text.strip().startswith("-") else 1
    return sign * _parse(text.strip().removeprefix("-"), _COUNT_UNITS, what="a count", example="500000 or 20M")


def parse_number(text: str) -> float:
    """Parse a number. "2e-4" -> 0.0002. Raises ValueError."""
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a number such as 3, 0.5 or 2e-4") from None


def parse_duration(text: str) -> float:
    """Seconds: "20min" and "20 minutes" -> 1200, "3d" and "3 days" -> 259200. Raises ValueError."""
    short = re.sub(r"(?<=min)(ute)?s?$|(?<=h)ours?$|(?<=d)ays?$|(?<=w)eeks?$", "", text.strip().lower())
    return parse_quantity(short, DURATIONS | {"w": 7 * DURATIONS["d"]}, example="20min or 3d")


def parse_quantity(value: object, units: Mapping[str, float], *, example: str) -> float:
    """Parse a number with a unit. "100mbit" -> 1e8 with RATE_UNITS, "20ms" -> 0.02 with TIME_UNITS; 0 needs no unit.
    Raises ValueError."""
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) ?([a-z%]*)", str(value).strip().lower())
    number = float(match[1]) if match else math.nan
    if match and match[2] in units:
        return number * units[match[2]]
    if match and not match[2] and number == 0:
        return 0.0
    raise ValueError(f"cannot read {value!r}: expected a number and a unit ({', '.join(units)}), such as {example}")


def format_bytes(num_bytes: float) -> str:
    """Format a size. 1234567 -> "1.2 MB"."""
    return _scale(num_bytes, ["B", "kB", "MB", "GB", "TB", "PB"], space=" ")


def format_count(count: float) -> str:
    """Format a count. 8100 -> "8.1k", 1200000 -> "1.2M", 14 -> "14"."""
    return _scale(count, ["", "k", "M", "B", "T"], space="")


def format_number_of(number: int, noun: str) -> str:
    """Format a number with its noun, as in "1 peer" and "2 peers"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_ratio(ratio: float) -> str:
    """Format a ratio. 2.96 -> "3", 0.254 -> "0.25", 1432.1 -> "1,432"."""
    return f"{ratio:,.0f}" if ratio >= 10 else f"{float(f'{ratio:.2g}'):f}".rstrip("0").rstrip(".")


def format_share(share: float, rows: int) -> str:
    """The share of `rows` answers that are right. A percentage of a few would claim a precision that it lacks."""
    return f"{100 * share:.1f} %" if rows >= FEWEST_PERCENT_ROWS else f"{round(share * rows)} of {rows}"


def format_seconds(seconds: float) -> str:
    """Format a duration. 70 -> "1:10", 3670 -> "1:01:10"; "?" for an unknown time."""
    if not math.isfinite(seconds):
        return "?"
    sign, rest = ("-" if seconds <= -0.5 else ""), round(abs(seconds))
    hours, minutes, rest = rest // 3600, rest // 60 % 60, rest % 60
    return f"{sign}{hours}:{minutes:02d}:{rest:02d}" if hours else f"{sign}{minutes}:{rest:02d}"


def format_time_left(seconds: float) -> str:
    """Format an estimate with a suitable precision: "40 s", "12 min", "3.5 h", "4 days"."""
    if seconds < 90:
        return f"{5 * math.ceil(seconds / 5)} s"
    if seconds < 90 * 60:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.2g} h" if seconds < 48 * 3600 else f"{seconds / 86400:,.0f} days"


def format_layers(blocks: Iterable[int]) -> str:
    """Format 0-based block indices as 1-based layers: [2, 3, 6] -> "layers 3-4, 7"."""
    return format_ranges("layer", (block + 1 for block in blocks))


def format_ranges(noun: str, numbers: Iterable[int]) -> str:
    """Format numbers as ranges. ("row", [2, 3, 6]) -> "rows 2-3, 6"."""
    unique = set(numbers)
    if not unique:
        return f"no {noun}s"
    firsts = sorted(number for number in unique if number - 1 not in unique)
    lasts = sorted(number for number in unique if number + 1 not in unique)
    spans = [f"{first}-{last}" if last > first else f"{first}" for first, last in zip(firsts, lasts, strict=True)]
    return f"{noun}{'' if len(unique) == 1 else 's'} {', '.join(spans)}"


def format_names(names: Iterable[str], *, most: int = 3) -> str:
    """Join names in a list. ["bob", "ada"] -> "ada and bob". Other peers choose their names, so these are made
    `printable`."""
    shown = sorted(printable(name) or "a peer" for name in names)
    if len(shown) > most:
        shown[most:] = [f"{len(shown) - most:,} more"]
    return " and ".join(filter(None, [", ".join(shown[:-1]), *shown[-1:]]))


def printable(text: str, *, max_chars: int = 500) -> str:
    """Put `text` on one line, and make it safe to show in a terminal.

    Names and warnings are chosen by other peers, and an escape sequence in them could change the user's screen or
    clipboard.
    """
    shown = text if len(text) <= max_chars else text[: max_chars - 3] + "..."
    return without_controls(re.sub("[\t\n\r\u2028\u2029]+", " ", shown))


def without_controls(text: str, *, keep: str = "") -> str:
    """Replace control codes other than `keep` with "?", and also the overrides that make a text read backwards.

    `str.isprintable` is too strict for this: it rejects spaces, joiners and direction marks of ordinary writing."""

    def is_control(character: str) -> bool:
        return unicodedata.category(character) in ("Cc", "Cs") or character in "\u202d\u202e"

    return "".join("?" if is_control(character) and character not in keep else character for character in text)


def is_peer_name(text: str) -> bool:
    """Whether it has at most 40 characters, of which some are visible and none is a control code."""
    return len(text) <= 40 and printable(text) == text and any(map(str.isprintable, text))


def is_path(name: str) -> bool:
    """Whether a name can only be a path, and not an id on the Hugging Face hub, such as "owner/name"."""
    is_windows_path = "\\" in name or re.match("[A-Za-z]:", name) is not None
    return is_windows_path or name.startswith((".", "/", "~")) or name.count("/") > 1


def maddr_problem(maddr: str, *, needs_peer_id: bool) -> str:
    """Why `maddr` is not a valid /ip4|ip6|dns.../HOST/tcp|udp/PORT/...[/p2p/ID]; "" if it is valid."""
    parts = maddr.split("/")
    if len(maddr) > 512 or len(parts) < 5 or parts[0] or not all(parts[1:]):
        return "it is not of the form /ip4/HOST/tcp/PORT" + ("/p2p/ID" if needs_peer_id else "")
    host_kind, host, transport, port = parts[1:5]
    if host_kind in ("ip4", "ip6"):
        try:
            (ipaddress.IPv4Address if host_kind == "ip4" else ipaddress.IPv6Address)(host)
        except ValueError:
            return f"{printable(host)!r} is not an {host_kind} address"
    elif host_kind not in ("dns", "dns4", "dns6", "dnsaddr") or not re.fullmatch(r"[A-Za-z0-9._-]{1,253}", host):
        return f"it must begin with /ip4, /ip6 or /dns and a host, not /{printable(host_kind)}/{printable(host)}"
    lowest = 1 if needs_peer_id else 0  # 0 asks for any free port: fine to listen on, nothing to call
    if transport not in ("tcp", "udp") or not re.fullmatch(r"[0-9]{1,5}", port) or not lowest <= int(port) <= 65535:
        return f"the host must be followed by /tcp or /udp and a port, {lowest} to 65535"
    if needs_peer_id and (parts[-2] != "p2p" or not re.fullmatch(_PEER_ID, parts[-1])):
        return "it must end with /p2p/ and the peer's id: otherwise anybody at that address could pose as the peer"
    if "key" in parts[5:] and not re.search(r"/key/[0-9a-f]{32}/p2p/\w+$", maddr):
        return "the key in it is damaged: copy the whole line"
    if needs_peer_id and parts[-1].startswith("12D3KooW") and len(parts[-1]) != 52:
        return f"the peer's id at its end has {len(parts[-1])} characters instead of 52: copy the whole line"
    return ""


def _parse(text: str, units: dict[str, int], *, what: str, example: str) -> int:
    match = _NUMBER.fullmatch(text)
    if match is None or match[2].lower() not in units:
        known = ", ".join(unit for unit in units if unit)
        raise ValueError(f"{text!r} is not {what} such as {example} (units: {known})")
    # whole numbers stay integers: a float is exact to 2**53 only
    number = match[1].replace("_", "")
    factor = units[match[2].lower()]
    return int(number) * factor if number.isdigit() else round(float(number) * factor)


def _scale(value: float, units: list[str], *, space: str) -> str:
    if not math.isfinite(value):
        return "?"
    size, unit = abs(value), 0
    # 999.96 would be written "1000": choose the unit after rounding
    while unit < len(units) - 1 and float(_digits(size, unit)) >= 1000:
        size, unit = size / 1000, unit + 1
    sign = "-" if value < 0 and float(_digits(size, unit)) else ""
    return f"{sign}{_digits(size, unit)}{space}{units[unit]}".rstrip()


def _digits(size: float, unit: int) -> str:
    """Two or three digits: 8.1, 81, 812. Values below the first unit are whole numbers."""
    text = f"{size:.0f}" if unit == 0 or size >= 99.95 else f"{size:.1f}"
    return text.removesuffix(".0")
