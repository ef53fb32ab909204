"""bitsandbytes cannot download a kernel while it is imported."""

import subprocess
import sys

import pytest

LIBRARY = """
try:
    from kernels import get_kernel
except ImportError:
    print("hidden")
"""


@pytest.mark.parametrize("calls", ["import_bitsandbytes()", "import kernels; import_bitsandbytes()", "import_peft()"])
def test_kernels_is_hidden_only_during_the_import(tmp_path, calls):
    for name, text in {
        "bitsandbytes": LIBRARY,
        "kernels": "get_kernel = 'usable'",
        "peft": "import bitsandbytes",
    }.items():
        (tmp_path / f"{name}.py").write_text(text)
    program = (
        f"from swarm.host.libraries.bitsandbytes_import import *; {calls}; import kernels; print(kernels.get_kernel)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path).split() == [b"hidden", b"usable"]
