"""The values of `--relay`."""

import re

from swarm.config.option import Value

_URL = re.compile(r"https?://(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?(?::(\d+))?/?", re.ASCII)
_MAX_CHARACTERS = 100
"""The URL must be short enough that an address through the relay fits into a message"""


def is_relay_choice(text: str) -> bool:
    url = _URL.fullmatch(text) if len(text) <= _MAX_CHARACTERS else None
    return text in ("public", "off") or (url is not None and 0 < int(url[1] or 443) < 65536)


RELAY = Value("RELAY", str, "public, off, or a URL such as https://relay.example.org", is_relay_choice)
