"""scripts/install.ps1, with functions in place of uv, nvidia-smi and swarm. It needs PowerShell, on any system."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarm.host.libraries.installation import install_on_windows, installable_copy

SHELL = shutil.which("powershell") if sys.platform == "win32" else shutil.which("pwsh")
STAND_INS = """
function Write-Call { Add-Content -LiteralPath "$env:LOCALAPPDATA/calls" (ConvertTo-Json -Compress @($args)) }
function uv {
    $global:LASTEXITCODE = 0
    if ($args -contains '--version') { return 'uv 9.0.0' }
    if ($args -contains 'compile') { return $env:CUDA_12_BUILD }
    if ($args -contains '--bin') { return "$env:LOCALAPPDATA/bin" }
    if ($args -contains 'dir') { return "$env:LOCALAPPDATA/tools" }
    if (Test-Path constraints.txt) { Write-Call uv @args }
    if ($args -contains $env:FAILING) { $global:LASTEXITCODE = 1 }
}
function nvidia-smi { $env:CARDS -split ';' -replace '$', ', GeForce' }
function swarm { Write-Call swarm @args $env:PATH.Split([IO.Path]::PathSeparator)[0]; $global:LASTEXITCODE = 77 }
$python = Join-Path (Join-Path (uv tool dir) 'swarm-train') 'Scripts/python.exe'
$null = New-Item -Path "function:global:$python" -Value { $global:LASTEXITCODE = [int]($env:FAILING -eq 'torch') }
function powershell { $words = @($args | Select-Object -Skip 3); & $args[2] @words }  # so that it sees these functions
"""


@pytest.fixture
def install(tmp_path):
    """Runs the line of an invitation in a folder with its attachment. Returns the exit code, output and calls."""
    assert SHELL, "PowerShell is not on the PATH"
    folder = tmp_path / "Ada's files"
    (folder / "tools/swarm-train").mkdir(parents=True)
    installable_copy(folder)

    def run(arguments="", **variables):
        variables = {"OS": "Windows_NT", "PROCESSOR_ARCHITECTURE": "AMD64", "LOCALAPPDATA": str(folder)} | variables
        (folder / "line.ps1").write_text(f"{STAND_INS}\n{install_on_windows('')} {arguments}\nexit $LASTEXITCODE\n")
        command = [SHELL, "-NoProfile", "-ExecutionPolicy", "Bypass", "-File", "line.ps1"]
        done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
        assert not done.stderr
        calls = (folder / "calls").read_text().splitlines() if (folder / "calls").exists() else []
        return done.returncode, done.stdout, [" ".join(json.loads(call)) for call in calls]

    return run


@pytest.mark.parametrize(
    "cards, build",
    [
        ("NVIDIA-SMI has failed", "cpu"),
        ("581.29, 8.9", "cu132"),
        ("552.44, 8.6", "cu126"),
        ("581.29, 6.1;581.29, 8.9", "cu126"),
        ("581.29, 6.1;581.29, 12.0", "cu132"),
    ],
)
def test_the_build_of_torch_suits_the_card(install, cards, build):
    assert install("--print-torch", CARDS=cards) == (0, f"{build}\n", [])


def test_the_line_installs_the_pinned_packages_and_joins(install, tmp_path):
    code, _, (tool, hivemind, libp2p, miniupnpc, path, join) = install(
        "join 14Bc --data 'my text'", CARDS="581.29, 8.9"
    )
    assert "--constraints constraints.txt" in tool and "--torch-backend cu132" in tool and tool.endswith(" .[all]")
    assert hivemind.endswith("--python-platform linux --no-deps --constraints constraints.txt hivemind")
    assert libp2p.endswith("--no-deps --constraints constraints.txt libp2p") and miniupnpc.endswith(" miniupnpc")
    assert path == "uv tool update-shell"
    assert code == 77 and join.startswith("swarm join 14Bc --data my text ") and Path(join).name == "bin"
    pins = next(tmp_path.glob("*/tools/swarm-train/swarm-constraints.txt")).read_text()
    assert "\ntransformers==" in pins and "\ntorch==" not in pins


@pytest.mark.parametrize(
    "label, build, is_replaced",
    [
        ("", "cu132", True),
        ("+cu126", "cu132", True),
        ("+cu132", "cpu", True),
        ("+cu132", "cu132", False),
        ("", "cpu", False),
    ],
)
def test_only_another_build_of_torch_is_replaced(install, tmp_path, label, build, is_replaced):
    environment = next(tmp_path.glob("*/tools/swarm-train"))
    (environment / f"Lib/site-packages/torch-2.16.0{label}.dist-info").mkdir(parents=True)
    _, _, calls = install(f"--torch {build}")
    assert ("--reinstall-package torch" in calls[0]) == is_replaced and "--managed-python" in calls[0]


@pytest.mark.parametrize(
    "card, found, build, warning",
    [
        ("581.29, 6.1", "", "cpu", "GeForce will not be used: CUDA 13 needs a card"),
        ("552.44, 8.6", "", "cu132", "GeForce will not be used until you update its driver"),
        ("581.29, 6.1", "torch==2.16.0+cu126", "cu126", ""),
    ],
)
def test_a_card_that_the_build_cannot_use_is_named(install, card, found, build, warning):
    code, output, _ = install(CARDS=card, CUDA_12_BUILD=found)
    assert code == 0 and f"the {build} build" in output
    assert warning in output and ("will not be used" in output) == bool(warning)


def test_a_machine_without_a_compiler_goes_without_miniupnpc(install):
    code, output, _ = install(FAILING="miniupnpc")
    assert code == 0 and "--open-port is left out" in output and "done" in output


def test_a_light_installation_for_the_cpu_needs_only_pypi(install):
    code, output, calls = install("--light --torch cpu", CARDS="581.29, 8.9")
    assert code == 0 and "done" in output and calls[0].endswith(" .") and "--torch-backend" not in calls[0]


@pytest.mark.parametrize(
    "arguments, variables, words, num_calls",
    [
        ("--torch", {}, "needs a build", 0),
        ("14Bc", {}, "follows the word join", 0),
        ("", {"PROCESSOR_ARCHITECTURE": "ARM64"}, "wsl --install", 0),
        ("join 14Bc", {"FAILING": "install"}, "installing failed", 1),
        ("join 14Bc", {"FAILING": "torch"}, "Visual C++", 3),
    ],
)
def test_a_problem_ends_it_with_advice(install, arguments, variables, words, num_calls):
    code, output, calls = install(arguments, **variables)
    assert code == 1 and words in output and len(calls) == num_calls
