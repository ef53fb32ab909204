"""Which files of a folder are not training text: credentials, what .gitignore names, dependencies, and links that lead
outside. A model can repeat what it was trained on, and shared text goes to every peer."""

import contextlib
import enum
import fnmatch
import functools
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from swarm.data.files.credentials import FIRST_FORMS
from swarm.data.files.file_content import ending
from swarm.data.files.named_splits import PROSE, TABLES, TEXTS
from swarm.units import printable

DEPENDENCY_FOLDERS = frozenset({"node_modules", "bower_components", "site-packages", "dist-packages", "__pycache__"})
DEPENDENCY_MARKERS = ("pyvenv.cfg", "conda-meta")
"""A folder that contains one of these is a Python environment, whatever its name."""
VENDOR_MARKERS = ("modules.txt", "autoload.php")
LOCK_FILE_ENDINGS = (
    ".lock", ".lockb", ".lockfile", "-lock.json", "-lock.yaml", ".lock.json", "-shrinkwrap.json", "go.sum",
)  # fmt: skip
MAX_NAMES_SHOWN = 5
MAX_SCANNED_BYTES = 2**20
"""Larger files are data sets rather than configuration, and lose only the rows that have credentials."""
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
_ACCOUNT_FILES, _CHAT_EXPORT = ("user.json", "users.json"), "conversations.json"


class Exclusion(enum.Enum):
    CREDENTIALS = "keys or credentials"
    IGNORED = "named in .gitignore"
    IGNORED_ABOVE = "named in the .gitignore of a parent folder"
    DEPENDENCY = "dependencies or lock files"
    OUTSIDE = "links that lead outside the folder"


class _Rules(NamedTuple):
    """A .gitignore below or above the filtered folder."""

    spec: GitIgnoreSpec
    inner: str
    """The path from the filtered folder down to it, with a trailing slash; or empty"""
    outer: str
    """The same from it down to the filtered folder"""
    reason: Exclusion


class FileFilter:
    """Filters the files and folders below `top`, and records those that it excludes."""

    def __init__(self, top: Path, *, waived: Collection[Exclusion] = ()) -> None:
        self._top = top.absolute()
        self._real_top = top.resolve()
        self._waived = waived
        self.excluded: dict[str, Exclusion] = {}
        """Maps a path relative to `top`, with a trailing slash for a folder, to the reason for its exclusion."""
        self._folders = {str(self._top): True}
        self._name_start = len(os.path.join(self._top, ""))
        above = [] if Exclusion.IGNORED_ABOVE in waived else _rules_above(self._real_top)
        self._rules = {"": [*self._own_rules(""), *above]}

    def allows_file(self, path: Path) -> bool:
        path = path.absolute()
        return self._allows_folder(os.path.dirname(path)) and self._allows(path, is_folder=False)

    def allows_folder(self, folder: Path) -> bool:
        return self._allows_folder(str(folder.absolute()))

    def _allows_folder(self, folder: str) -> bool:
        unknown = []
        while folder not in self._folders:
            if folder == os.path.dirname(folder):
                return False
            unknown.append(folder)
            folder = os.path.dirname(folder)
        is_allowed = self._folders[folder]
        for child in reversed(unknown):
            is_allowed = self._folders[child] = is_allowed and self._allows(Path(child), is_folder=True)
        return is_allowed

    def _allows(self, path: Path, *, is_folder: bool) -> bool:
        reason = self._reason(path, is_folder=is_folder)
        if reason is None and (path.name == ".." or path.info.is_symlink()):
            reason = self._reason_of_target(Path(os.path.realpath(path)), is_folder=is_folder)
        if reason is not None:
            self.excluded[self._name(path, is_folder=is_folder)] = reason
        return reason is None

    def _name(self, path: Path, *, is_folder: bool) -> str:
        return str(path)[self._name_start :].replace(os.sep, "/") + "/" * is_folder

    def _reason_of_target(self, target: Path, *, is_folder: bool) -> Exclusion | None:
        """A link must not bring in what is excluded under its own name."""
        if target.is_relative_to(self._real_top):
            name = target.relative_to(self._real_top)
            steps = [(name, is_folder), *((parent, True) for parent in name.parents)]
            reasons = (self._reason(self._top / step, is_folder=kind) for step, kind in steps if step.parts)
            return next(filter(None, reasons), None)
        if Exclusion.OUTSIDE not in self._waived:
            return Exclusion.OUTSIDE
        is_secret = not CREDENTIAL_FOLDERS.isdisjoint(target.parts) and "annex" not in target.parts
        return Exclusion.CREDENTIALS if is_secret or (not is_folder and holds_credentials(target)) else None

    def _reason(self, path: Path, *, is_folder: bool) -> Exclusion | None:
        if _is_environment(path) if is_folder else path.name.endswith(LOCK_FILE_ENDINGS):
            return Exclusion.DEPENDENCY
        if _is_credential_folder(path) if is_folder else holds_credentials(path):
            return Exclusion.CREDENTIALS
        return None if Exclusion.IGNORED in self._waived else self._ignored(self._name(path, is_folder=is_folder))

    def _ignored(self, name: str) -> Exclusion | None:
        """As in git, the nearest .gitignore with a matching line decides."""
        for spec, inner, outer, reason in self._rules_in(name.removesuffix("/").rpartition("/")[0]):
            verdict = spec.check_file(outer + name.removeprefix(inner)).include
            if verdict is not None:
                return reason if verdict else None
        return None

    def _rules_in(self, folder: str) -> list[_Rules]:
        """Those that apply in a folder, which is named relative to `top`, nearest first."""
        if folder not in self._rules:
            self._rules[folder] = self._own_rules(folder) + self._rules_in(folder.rpartition("/")[0])
        return self._rules[folder]

    def _own_rules(self, folder: str) -> list[_Rules]:
        spec = _read_rules(self._top / folder)
        return [_Rules(spec, folder and f"{folder}/", "", Exclusion.IGNORED)] if spec else []


def describe_excluded(excluded: Mapping[str, Exclusion]) -> str:
    """A summary such as "keys or credentials: id_rsa; dependencies or lock files: node_modules/, yarn.lock"."""
    parts = []
    for reason in Exclusion:
        names = sorted(name for name, why in excluded.items() if why is reason)
        if names:
            more = f" and {len(names) - MAX_NAMES_SHOWN:,} more" if len(names) > MAX_NAMES_SHOWN else ""
            shown = ", ".join(printable(name, max_chars=80) for name in names[:MAX_NAMES_SHOWN])
            parts.append(f"{reason.value}: {shown}{more}")
    return "; ".join(parts)


def _is_environment(folder: Path) -> bool:
    markers = VENDOR_MARKERS if folder.name == "vendor" else DEPENDENCY_MARKERS
    return folder.name in DEPENDENCY_FOLDERS or any(os.path.exists(folder / marker) for marker in markers)


def _is_credential_folder(folder: Path) -> bool:
    """git-annex keeps the content of large files in .git, and links to it."""
    return folder.name in CREDENTIAL_FOLDERS and not os.path.isdir(folder / "annex")


def _rules_above(top: Path) -> list[_Rules]:
    """The rules of the parent folders in the same repository, nearest first. Rules that ignore all of `top` do not
    count, since the user has chosen that folder."""
    found = []
    for folder in (top, *top.parents):
        prefix = top.relative_to(folder)
        rules = _read_rules(folder) if folder != top else None
        if rules and not rules.match_file(f"{prefix.as_posix()}/any-name"):
            found.append(_Rules(rules, "", f"{prefix.as_posix()}/", Exclusion.IGNORED_ABOVE))
        if os.path.exists(folder / ".git"):
            return found
    return []


def _read_rules(folder: Path) -> GitIgnoreSpec | None:
    path = folder / ".gitignore"
    try:
        content = path.read_bytes() if path.is_file() else b""
    except OSError:
        return None
    encoding = "utf-16" if content.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
    valid = []
    for line in content.decode(encoding, "replace").splitlines():
        with contextlib.suppress(ValueError):  # git also skips a malformed line and applies the others
            GitIgnoreSpec.from_lines([line])
            valid.append(line)
    return GitIgnoreSpec.from_lines(valid) if valid else None


def holds_credentials(path: Path) -> bool:
    """Whether the name or the content of this file shows that it holds credentials. A token in code or configuration
    is often beside passwords that no pattern finds, whereas tables and prose lose only their row (credentials.py).

    The list of files identifies a stored run's text, so it keeps its forms. The reader drops a file with another."""
    if _NAME.fullmatch(path.name):
        return True
    if path.name in _ACCOUNT_FILES and path.with_name(_CHAT_EXPORT).exists():  # e-mail address and phone number
        return True
    if not is_code(path):
        return False
    try:
        status = path.stat()
        return status.st_size <= MAX_SCANNED_BYTES and _scan(str(path), status.st_size, status.st_mtime_ns)
    except OSError:  # the reader reports it
        return False


def is_code(path: Path) -> bool:
    """Whether a file is code or configuration, as opposed to a table or prose."""
    return ending(path) not in (*TABLES, *TEXTS, *PROSE)


@functools.lru_cache(maxsize=2**17)
def _scan(path: str, size: int, modified_ns: int) -> bool:
    """Cached by size and time of modification, because a peer lists its folder again to notice changes."""
    content = Path(path).read_bytes().replace(b"\0", b"")  # so that ASCII in UTF-16 is found too
    return FIRST_FORMS.occur_in(content.decode("latin-1"))
