"""A command that has frozen Triton's objects ends without a report about leaks."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from swarm.host.program import import_quickly
import_quickly([sys.argv[1]])
raise SystemExit("an error")
"""
BINDINGS = """
import atexit, os, sys
atexit.register(os.write, 2, b"an exit handler\\n")
class Report:
    def __del__(self, write=os.write):
        write(2, b"leaked\\n")
sys.report = Report()
"""
"""Like Triton's bindings, it writes after all exit handlers. The builds of torch for CPUs come without Triton"""


@pytest.mark.parametrize(("name", "report"), [("triton", []), ("another", ["leaked"])])
def test_only_the_report_is_hidden(tmp_path, name, report):
    (tmp_path / f"{name}.py").write_text(BINDINGS)
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r})\n{PROGRAM}"
    done = subprocess.run([sys.executable, "-c", program, name], capture_output=True, text=True)
    assert (done.returncode, done.stderr.splitlines()) == (1, ["an error", "an exit handler", *report])
