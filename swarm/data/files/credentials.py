"""Recognises files that hold keys, passwords or access tokens, by name and by content."""

from __future__ import annotations

import fnmatch
import functools
import re
from pathlib import Path

MAX_SCANNED_BYTES = 2**20
"""Larger files are data sets rather than configuration, so only their names are checked."""
CREDENTIAL_FOLDERS = frozenset({".ssh", ".gnupg", ".aws", ".azure", ".kube", ".docker", ".git", ".secrets", "secrets"})
_NAMES = (
    "id_rsa*", "id_dsa*", "id_ecdsa*", "id_ed25519*", "*.pem", "*.key", "*.ppk", "*.p8", "*.p12", "*.pfx", "*.jks",
    "*.keystore", "*.kdbx", "*.ovpn", "*.env", ".env.*", ".envrc", "*.tfstate", "*.tfstate.*", "*.tfvars", "[._]netrc",
    ".npmrc", ".pypirc", ".pgpass", ".htpasswd", ".git-credentials", ".*_history", "kubeconfig", "kaggle.json",
    "client_secret*.json", "*accesskeys.csv", "wallet.dat", "cookies.txt", "wp-config.php",
)  # fmt: skip
_STORE = r"(.*[._ -])?(secrets?|credentials?|passwords?|api[._-]?keys?)(\.(ya?ml|json|toml|ini|cfg|conf|properties))?"
_LIST = r"(.* )?(secrets|credentials|passwords?|api[._-]?keys?)\.(txt|csv|xml|xlsx)|token(\.json|\.txt)?"
_NAME = re.compile("|".join([*map(fnmatch.translate, _NAMES), _STORE, _LIST]), re.IGNORECASE)
# Separate patterns that each begin with a literal are searched many times faster than one alternation.
_CONTENTS = tuple(map(re.compile, (
    rb"-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY",
    rb"PuTTY-User-Key-File-\d",
    rb"AKIA(?![A-Z0-9]{9}EXAMPLE)[A-Z0-9]{16}\b",  # AWS
    rb"AIza[\w-]{35}(?![\w-])",  # Google
    rb"gh[opsu]_[A-Za-z0-9]{36}\b",
    rb"github_pat_\w{60}",
    rb"glpat-[\w-]{20}",
    rb"hf_(?![xX]{8})[A-Za-z]{34}\b",
    rb"sk-(?<![\w-]sk-)(?:(?:proj|ant)-[\w-]{60}|(?![xX]{8})[A-Za-z0-9]{48}\b)",  # OpenAI, Anthropic
    rb"sk_live_[A-Za-z0-9]{24}",  # Stripe
    rb"xox[abp]-\d{10}",  # Slack
)))  # fmt: skip
_ACCOUNT_FILES, _CHAT_EXPORT = ("user.json", "users.json"), "conversations.json"


def holds_credentials(path: Path) -> bool:
    """Whether the name or the content of this file shows that it holds credentials."""
    if _NAME.fullmatch(path.name):
        return True
    if path.name in _ACCOUNT_FILES and path.with_name(_CHAT_EXPORT).exists():  # e-mail address and phone number
        return True
    try:
        status = path.stat()
        return status.st_size <= MAX_SCANNED_BYTES and _scan(str(path), status.st_size, status.st_mtime_ns)
    except OSError:  # the reader reports it
        return False


@functools.lru_cache(maxsize=2**17)
def _scan(path: str, size: int, modified_ns: int) -> bool:
    """Cached by size and time of modification, because a start lists the same folder several times."""
    content = Path(path).read_bytes().replace(b"\0", b"")  # so that ASCII in UTF-16 is found too
    return any(pattern.search(content) for pattern in _CONTENTS)
