"""Finds access tokens and private keys in text. A model can repeat what it was trained on, and shared text goes to
every peer."""

import re

# Separate patterns that each begin with a literal are searched many times faster than one alternation. A match includes
# the following lines that belong to the secret.
_PATTERNS = [re.compile(pattern, re.ASCII | re.DOTALL) for pattern in (
    r"-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY(?:.{0,20000}?-----END |[^\n]*(?:\s+[\w+/=]{16,})*)",
    r"PuTTY-User-Key-File-\d(?:.{0,20000}?Private-MAC)?",
    r"AKIA(?![A-Z0-9]{9}EXAMPLE)[A-Z0-9]{16}\b(?:.{0,200}?[A-Za-z0-9/+]{40})?",  # AWS, and its secret key
    r"AIza[\w-]{35}(?![\w-])",  # Google
    r"gh[opsu]_[A-Za-z0-9]{36}\b",
    r"github_pat_\w{60}",
    r"glpat-[\w-]{20}",
    r"hf_(?![xX]{8})[A-Za-z]{34}\b",
    # OpenAI and Anthropic. A chat is JSON, in which a line break is a backslash and a letter
    r"sk-(?:(?<![\w-]sk-)|(?<=\\[nrt]sk-))(?:(?:proj|ant)-[\w-]{60}|(?![xX]{8})[A-Za-z0-9]{48}\b)",
    r"sk_live_[A-Za-z0-9]{24}",  # Stripe
    r"xox[abp]-\d{10}",  # Slack
)]  # fmt: skip
LONGEST_LINE_CHARS = 10_000
"""No more is left out on each side of a token, since some corpora are a single line."""


def has_credentials(text: str) -> bool:
    return any(pattern.search(text) for pattern in _PATTERNS)


def without_secret_lines(text: str) -> str:
    kept = []
    position = 0
    for start, end in sorted(match.span() for pattern in _PATTERNS for match in pattern.finditer(text)):
        kept.append(text[position : max(text.rfind("\n", 0, start) + 1, start - LONGEST_LINE_CHARS)])
        position = max(position, min(text.find("\n", end) + 1 or len(text), end + LONGEST_LINE_CHARS))
    return "".join(kept) + text[position:]
