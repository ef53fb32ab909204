"""Reads the examples of the manual, for the tests that run them as they are written."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[1] / "docs"
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def section(page, heading):
    """The text below a heading such as `## Install`, including its subsections."""
    _, found, text = (DOCS / page).read_text(encoding="utf-8").partition(f"\n{heading}\n")
    assert found, f"{page} has no heading {heading}"
    level = len(heading.split()[0])
    return re.split(rf"(?m)^#{{2,{level}}} ", text)[0]


def code_blocks(page, heading, kind=None):
    return [code for found, code in BLOCK.findall(section(page, heading)) if kind in (None, found)]


def shell_commands(page, heading):
    return "".join(code_blocks(page, heading, "sh")).splitlines()
