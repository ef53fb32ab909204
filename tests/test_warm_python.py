import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_python")]


@pytest.mark.nightly
@pytest.mark.parametrize("arguments", [["-m", "swarm"], ["-c", "import swarm.__main__"], ["swarm/__main__.py"]])
def test_it_runs_the_package_of_the_folder(tmp_path, arguments):
    (tmp_path / "swarm").mkdir()
    (tmp_path / "swarm" / "__init__.py").write_text("PLACE = 'here'")
    program = "import os, sys, swarm; print(swarm.PLACE, sys.argv[1:], os.environ['COLOR'])"
    (tmp_path / "swarm" / "__main__.py").write_text(program)
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "COLOR": "red"}
    said = subprocess.check_output([sys.executable, *arguments, "two words"], cwd=tmp_path, env=environment, text=True)
    assert said == "here ['two words'] red\n"


@pytest.mark.nightly
@pytest.mark.parametrize("program, code", [("1 / 0", 1), ("raise SystemExit(77)", 77)])
def test_a_failure_is_passed_on(program, code):
    assert subprocess.run([sys.executable, "-c", program]).returncode == code


@pytest.mark.skipif(sys.platform != "linux", reason="other systems use the usual interpreter")
@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
def test_a_signal_reaches_the_program(name):
    program = "import os, time; print(os.getpid(), flush=True); time.sleep(100)"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as process:
        pid = int(process.stdout.readline())
        process.send_signal(signal.Signals[name])
        wait_until(lambda: not psutil.pid_exists(pid), timeout_s=30, what="the program to end")
