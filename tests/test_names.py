"""A name means one thing in the whole package, so that a reader and a search find the right definition."""

import re
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "swarm"
CLASS_DEFINITION = re.compile(r"^ *class (\w+)[(\[:]", re.MULTILINE)


def test_no_class_name_has_two_definitions():
    files_by_name = defaultdict(list)
    for file in sorted(PACKAGE.rglob("*.py")):
        for name in CLASS_DEFINITION.findall(file.read_text(encoding="utf-8")):
            files_by_name[name].append(file.relative_to(PACKAGE).as_posix())
    assert "RunConfig" in files_by_name
    assert {name: files for name, files in files_by_name.items() if len(files) > 1} == {}
