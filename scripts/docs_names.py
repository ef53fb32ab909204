#!/usr/bin/env python3
"""Lists the names that an earlier commit has documented for users, and that are now in neither manual nor changelog.

    scripts/docs_names.py COMMIT

A name is a command, an option, or any other word in code: a variable, a key, a value or a Python name. A program that
follows the earlier manual may use it, so it must stay documented or get an upgrade step (docs/compatibility.md). Exits
with 1 if a name is missing.
"""

import argparse
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[1]
DEVELOPER_PAGES = {"architecture", "benchmarks", "contributing", "protocol", "stored-formats", "wire-formats"}
"""These pages describe the implementation, and promise nothing."""
CODE = re.compile(r"^```\w*\n(.*?)^```$|`([^`]+)`", re.MULTILINE | re.DOTALL)
SOURCE_PATH = re.compile(r"[\w/]+\.py\b")
COMMAND = re.compile(r"\bswarm [a-z]+\b")
NAME = re.compile(r"(?<![\w-])--[a-z][\w-]*|[A-Za-z_]\w*")


def names_in(pages: Iterable[str]) -> set[str]:
    """The commands, options and words in the code spans and code blocks of these Markdown texts."""
    code = "\n".join(block or span for page in pages for block, span in CODE.findall(page))
    code = SOURCE_PATH.sub("", code)
    return {*COMMAND.findall(code), *NAME.findall(code)}


def user_pages_at(commit: str) -> list[str]:
    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, encoding="utf-8")

    paths = map(Path, git("ls-tree", "-r", "--name-only", commit, "README.md", "docs").splitlines())
    pages = [path for path in paths if path.suffix == ".md" and path.stem not in DEVELOPER_PAGES]
    return [git("show", f"{commit}:{page.as_posix()}") for page in pages]


def present_pages() -> list[str]:
    paths = [ROOT / "README.md", ROOT / "CHANGELOG.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("scripts/**/README.md")]
    return [path.read_text(encoding="utf-8") for path in paths]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="the commit of the previous release")
    return parser


def main() -> int:
    earlier = names_in(user_pages_at(make_parser().parse_args().commit))
    missing = sorted(earlier - names_in(present_pages()))
    print(*missing, f"{len(missing)} of {len(earlier)} names are missing", sep="\n")
    return 1 if missing else 0


if __name__ == "__main__":
    raise SystemExit(main())
