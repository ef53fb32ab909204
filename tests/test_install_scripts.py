"""The scripts that install swarm, on mocked machines. uv is real but offline, and installs empty packages."""

import ast
import configparser
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from uv import find_uv_bin

ROOT = Path(__file__).parent.parent
TOOLS = "sh bash awk sed grep cat dirname mkdir cp mv cksum tail rm env mktemp paste printenv tee tr git".split()
PINS = "torch==2.16.0\nhivemind==1.0\n"
PROJECT = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
WHEEL = "swarm_train-1.0-py3-none-any.whl"
BACKEND = f"""
import shutil
def build_wheel(folder, *arguments, **options):
    shutil.copy("{WHEEL}", folder)
    return "{WHEEL}"
build_editable = build_wheel
"""
PROGRAM = """
import os, sys
def main():
    print("swarm", *sys.argv[1:], "in", os.getcwd())
if __name__ == "__main__":
    main()
"""
RADEON, RYZEN = ("0x1002", "0x744c", 2**34), ("0x1002", "0x1638", 2**29)
ARC, UHD = ("0x8086", "0xe20b", 0), ("0x8086", "0x9bc4", 0)


def make_wheel(folder, name, version, *, metadata="", files=None):
    folder.mkdir(parents=True, exist_ok=True)
    info = f"{name}-{version}.dist-info"
    files = {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        **(files or {}),
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)


def make_checkout(folder):
    """A project with the real scripts, whose `swarm` prints its arguments."""
    requirements = ["torch", "hivemind", "datasets; extra == 'all'"]
    metadata = "Provides-Extra: all\n" + "".join(f"Requires-Dist: {one}\n" for one in requirements)
    files = {
        "swarm.py": PROGRAM,
        "swarm_train-1.0.dist-info/entry_points.txt": "[console_scripts]\nswarm = swarm:main\n",
        "swarm_train-1.0.data/data/share/swarm-train/constraints.txt": PINS,
    }
    make_wheel(folder, "swarm_train", "1.0", metadata=metadata, files=files)
    for name in ("scripts/install", "scripts/setup", "scripts/start", "scripts/join", "setup.cfg", "swarm/version.py"):
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    for name, text in {"pyproject.toml": PROJECT, "backend.py": BACKEND, "constraints.txt": PINS}.items():
        (folder / name).write_text(text)
    return folder


class Machine:
    """A home folder, a local package index, and a PATH with nothing but mocks and the basic tools."""

    def __init__(self, home):
        self.home = home
        self.checkout = make_checkout(home / "my checkout")
        self.program("uname", "echo Linux")
        self.program("nvidia-smi", "exit 9")
        self.program("python3", '[ "$3" = config ] && cat "$HOME/pip-settings"')  # only its pip is usable
        (home / "pip-settings").write_text(f"global.index-url='{home.as_uri()}/index'\n")
        (home / "bin" / "uv").symlink_to(find_uv_bin())
        self.python = home / "bin" / f"python3.{sys.version_info.minor}"
        self.python.symlink_to(Path(sys.executable).resolve())
        for name in TOOLS:
            (home / "bin" / name).symlink_to(shutil.which(name))
        for name in ("hivemind", "datasets", "bitsandbytes", "pip"):
            self.publish("index", name, "1.0", "2.0")
        self.publish("index", "torch", "2.16.0", "2.16.1")

    def publish(self, index, name, *versions):
        folder = self.home / index / name
        for version in versions:
            make_wheel(folder, name, version)
        (folder / "index.html").write_text("".join(f'<a href="{one.name}">x</a>' for one in folder.glob("*.whl")))

    def program(self, name, text, folder="bin"):
        file = self.home / folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!/bin/sh\n{text}\n")
        file.chmod(0o755)

    def add_cards(self, cards):
        for number, card in enumerate(cards):
            folder = self.home / "drm" / f"card{number}" / "device"
            folder.mkdir(parents=True)
            for name, value in zip(("vendor", "device", "mem_info_vram_total"), card, strict=True):
                (folder / name).write_text(f"{value}\n")

    def run(self, script, *arguments, code=0, **variables):
        """Returns the output."""
        environ = {
            "HOME": self.home,
            "PATH": self.home / "bin",
            "DRM_FOLDER": self.home / "drm",
            "SWARM_VENV": self.home / "venv",
            "SWARM_TORCH_INDEX": (self.home / "builds").as_uri(),
            "UV_OFFLINE": "1",
            "UV_PYTHON_DOWNLOADS": "never",
            "UV_COMPILE_BYTECODE": "0",
        }
        command = [self.checkout / "scripts" / script, *arguments]
        done = subprocess.run(command, env=environ | variables, cwd=self.home, capture_output=True, text=True)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    @property
    def installed(self):
        environments = ("venv", ".local/share/uv/tools/swarm-train")
        found = [one for name in environments for one in self.home.glob(f"{name}/lib/*/site-packages/*.dist-info")]
        return dict(one.stem.split("-") for one in found)


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.mark.parametrize(
    "nvidia, cards, build",
    [
        ("", [], "cpu"),
        ("", [RYZEN, UHD], "cpu"),
        ("", [RADEON, ARC], "rocm"),
        ("", [UHD, ARC], "xpu"),
        ("580.65.06, 8.6", [RADEON], "default"),
        ("550.54, 8.6", [], "cu126"),
        ("580.65.06, 6.1", [], "cu126"),
        ("580.65.06, 6.1\n580.65.06, 12.0", [], "default"),
        ("NVIDIA-SMI has failed", [], "cpu"),
    ],
)
def test_the_build_of_torch_suits_the_gpu(machine, nvidia, cards, build):
    machine.program("nvidia-smi", f"echo '{nvidia}'")
    machine.add_cards(cards)
    assert machine.run("install", "--print-torch") == f"{build}\n"


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "card, published, installed, warning",
    [
        ("580.65, 6.1, GTX 1060", "cpu", "2.16.0+cpu", "GTX 1060 will not be used: CUDA 13 needs a card"),
        ("550.54, 8.6, RTX 3060", "cpu", "2.16.0", "RTX 3060 will not be used until you update its driver"),
        ("580.65, 6.1, GTX 1060", "cu126", "2.16.0+cu126", ""),
        ("580.65, 8.6, RTX 3060", "cu126", "2.16.0", ""),
    ],
)
def test_a_card_that_the_build_cannot_use_is_named(machine, card, published, installed, warning):
    machine.program("nvidia-smi", f"echo '{card}'")
    make_wheel(machine.home / "wheels", "torch", f"2.16.0+{published}")
    found = {} if installed == "2.16.0" else {"PIP_FIND_LINKS": "wheels"}
    output = machine.run("install", "--light", SWARM_TORCH_INDEX="", **found)
    assert machine.installed["torch"] == installed
    assert warning in output and ("will not be used" in output) == bool(warning)


@pytest.mark.parametrize("system, words", [("Darwin", "Intel Macs"), ("MINGW64_NT-10.0", "wsl --install")])
def test_unsupported_systems_are_refused(machine, system, words):
    machine.program("uname", f"echo {system}")
    assert words in machine.run("install", code=1) and not machine.installed


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("command", [("install", "--light"), ("setup", "light")])
def test_apple_silicon_gets_the_default_build_and_bitsandbytes(machine, command):
    machine.program("uname", "echo Darwin")
    machine.program("sysctl", "echo 1")
    machine.publish("builds", "torch", "2.16.0+cpu")
    machine.run(*command)
    assert machine.installed["torch"] == "2.16.0" and "bitsandbytes" in machine.installed


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["folder", "wheel", "git"])
def test_install_uses_the_pins_of_its_source_and_joins(machine, kind):
    if kind == "git":
        for command in ("init", "add .", "-c user.name=test -c user.email=test@example.org commit -m test"):
            subprocess.run(["git", *command.split()], cwd=machine.checkout, check=True, capture_output=True)
    source = {"folder": "my checkout", "wheel": f"my checkout/{WHEEL}", "git": machine.checkout.as_uri()}[kind]
    machine.publish("builds", "torch", "2.16.0+cpu", "2.16.1+cpu")
    assert "swarm join word --name ada" in machine.run("install", "--light", source, "join", "word", "--name", "ada")
    assert machine.installed == {"swarm_train": "1.0", "hivemind": "1.0", "torch": "2.16.0+cpu", "pip": "2.0"}


UV_WITH_ONE_INDEX = """
[ "$1" != --version ] || { echo uv 9.0.0; exit; }
for word; do
    share="$word/share/swarm-train"
    if [ "$last" = --target ]; then mkdir -p "$share"; : >"$share/constraints.txt"; fi
    last=$word
done
case "$*" in *compile*"$BUILD") echo "torch==2.16.0+$BUILD" ;; *compile*) exit 1 ;; *) echo "$*" ;; esac
[ "$1" = pip ]
"""


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "source, url",
    [
        ("https://git.example/ada/swarm", "git+https://git.example/ada/swarm"),
        ("git+https://git.example/swarm@v1", "git+https://git.example/swarm@v1"),
        ("git@git.example:ada/swarm.git", "git+ssh://git@git.example/ada/swarm.git"),
    ],
)
def test_remote_sources_and_the_build_are_passed_to_uv(machine, source, url):
    (machine.home / "bin" / "uv").unlink()
    machine.program("uv", UV_WITH_ONE_INDEX)
    output = machine.run("install", source, code=1, PYTHON=sys.executable, SWARM_TORCH_INDEX="", BUILD="cpu")
    assert f"swarm-train[all] @ {url}\n" in output and "--torch-backend=cpu" in output


def test_rocm_is_the_version_for_which_torch_was_built(machine):
    (machine.home / "bin" / "uv").unlink()
    machine.program("uv", UV_WITH_ONE_INDEX)
    machine.add_cards([RADEON])
    output = machine.run("install", code=1, PYTHON=sys.executable, SWARM_TORCH_INDEX="", BUILD="rocm10.1")
    assert "/whl/rocm10.1 " in output and "taking the default build" not in output


@pytest.mark.parametrize("arguments", [["swarm-train"], ["absent.whl"], ["--torch"], ["--gpu"], [".", "word"]])
def test_wrong_arguments_install_nothing(machine, arguments):
    assert arguments[-1] in machine.run("install", *arguments, code=1) and not machine.installed


@pytest.mark.slow
def test_a_missing_or_old_uv_is_replaced_by_a_download(machine):
    (machine.home / "bin" / "uv").rename(machine.home / "uv")
    machine.program("uv", "echo uv 0.9.30")
    assert "uv cannot be downloaded" in machine.run("install", code=1)
    machine.program("curl", """echo 'mkdir -p "$UV_UNMANAGED_INSTALL"; mv "$HOME/uv" "$UV_UNMANAGED_INSTALL"'""")
    machine.run("install")
    assert "datasets" in machine.installed


@pytest.mark.slow
def test_a_failed_installation_does_not_join(machine):
    shutil.rmtree(machine.home / "index" / "hivemind")
    output = machine.run("install", "join", "word", code=1)
    assert "installing failed" in output and "hivemind" in output and "swarm join" not in output


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("script", ["install", "setup"])
def test_without_a_supported_python_the_advice_works(machine, script):
    machine.python.unlink()
    machine.program("python", "exit 1", folder="venv/bin")  # left by a failed installation on an older Python
    (machine.home / "venv" / "pyvenv.cfg").touch()
    assert "export PYTHON=" in machine.run(script, code=1) and not machine.installed
    assert "is not Python 3.15" in machine.run(script, code=1, PYTHON="python3")
    machine.run(script, PYTHON=sys.executable)
    assert "swarm_train" in machine.installed


@pytest.mark.slow
def test_an_environment_with_an_earlier_python_is_replaced_and_keeps_its_extras(machine):
    venv = machine.home / "venv"
    machine.program("python", '[ "$1" = -c ] && echo 3.11 final', folder="venv/bin")
    (venv / "lib/python3.11/site-packages/torch-2.13.0+cpu.dist-info").mkdir(parents=True)
    for name in ("pyvenv.cfg", "setup.light", "setup.run", "notes.txt"):
        (venv / name).touch()
    assert "swarm start --check in" in machine.run("start", "--check")
    assert [folder.name for folder in (venv / "lib").iterdir()] == ["python3.15"]
    assert "datasets" in machine.installed and (venv / "notes.txt").exists()


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("script", ["install", "setup"])
@pytest.mark.parametrize("can_be_built", [False, True])
def test_miniupnpc_is_added_where_it_can_be_built(machine, script, can_be_built):
    if can_be_built:
        machine.publish("index", "miniupnpc", "2.3")
    assert ("--open-port is left out" in machine.run(script)) != can_be_built
    assert "swarm_train" in machine.installed and ("miniupnpc" in machine.installed) == can_be_built


@pytest.mark.slow
def test_the_configuration_of_pip_is_used(machine):
    make_wheel(machine.home / "wheels", "torch", "2.16.0+cpu")
    machine.publish("extra", "pip", "3.0")
    machine.publish("extra", "hivemind", "3.0")
    (machine.home / "limits.txt").write_text("datasets<2\n")
    with (machine.home / "pip-settings").open("a") as settings:
        print("global.extra-index-url='file:///overridden'", "global.timeout='7.5'", sep="\n", file=settings)
        print(f"install.extra-index-url='\\nfile:///absent\\n{machine.home.as_uri()}/extra'", file=settings)
        print(f"global.constraint='{machine.home}/limits.txt'", file=settings)
    machine.run("setup", PIP_FIND_LINKS="absent ~/wheels")
    expected = {"swarm_train": "1.0", "torch": "2.16.0+cpu", "pip": "3.0", "hivemind": "1.0", "datasets": "1.0"}
    assert machine.installed == expected


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("before, after", [("2.16.1+own", "2.16.1+own"), ("2.13.0+own", "2.16.0+rocm10.1")])
def test_setup_chooses_the_build_again_only_if_the_installed_version_is_not_allowed(machine, before, after):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", machine.home / "venv"], check=True)
    make_wheel(machine.home, "torch", before)
    shutil.unpack_archive(next(machine.home.glob("*.whl")), next(machine.home.glob("venv/lib/*/site-packages")), "zip")
    machine.publish("builds", "torch", "2.16.0+rocm10.1")
    machine.add_cards([RADEON])
    machine.run("setup", "light")
    assert machine.installed["torch"] == after and "bitsandbytes" in machine.installed


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("command, prefix", [("start", []), ("join", ["all"])])
def test_start_and_join_install_once_and_run_in_the_callers_folder(machine, command, prefix):
    first, second = (machine.run(command, *prefix, "--name", "ada") for _ in range(2))
    assert second == f"swarm {command} --name ada in {machine.home}\n" and second in first
    assert ("datasets" in machine.installed) == bool(prefix)


@pytest.mark.nightly
def test_setup_tries_the_gpu_build_again_until_its_index_has_it(machine):
    machine.add_cards([RADEON])
    assert "--torch default" in machine.run("install", "--torch", "rocm", code=1)
    assert "taking the default build" in machine.run("setup", "light")
    assert "trying again" in machine.run("setup", "light") and machine.installed["torch"] == "2.16.0"
    machine.publish("builds", "torch", "2.16.0+rocm10.1")
    machine.run("setup", "light")
    assert machine.installed["torch"] == "2.16.0+rocm10.1" and machine.run("setup", "light") == ""


@pytest.mark.nightly
@pytest.mark.parametrize("place", [[], ["--venv", "venv"]])
def test_installing_again_replaces_another_build_of_torch(machine, place):
    machine.publish("builds", "torch", "2.16.0+cpu")
    for build, version in (("cpu", "2.16.0+cpu"), ("default", "2.16.0"), ("cpu", "2.16.0+cpu")):
        machine.run("install", "--light", "--torch", build, *place)
        assert machine.installed["torch"] == version


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("script", ["install", "setup"])
def test_llguidance_is_the_newest_wheel_up_to_its_pin(machine, script):
    make_wheel(machine.home / "index/hivemind", "hivemind", "1.0", metadata="Requires-Dist: llguidance\n")
    (machine.checkout / "constraints.txt").write_text(f"{PINS}llguidance==1.9\n")
    machine.publish("index", "llguidance", "1.6", "2.0")
    with (machine.home / "index/llguidance/index.html").open("a") as index:
        index.write('<a href="llguidance-1.9.tar.gz">x</a>')
    machine.run(script)
    assert machine.installed["llguidance"] == "1.6"


def test_every_requirement_is_pinned_to_an_allowed_version():
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    extras = [text for name, text in settings["options.extras_require"].items() if name not in ("bench", "torchft")]

    def applicable(text):
        found = [Requirement(line) for line in text.splitlines() if line and not line.startswith("#")]
        return [one for one in found if one.marker is None or one.marker.evaluate()]

    text = (ROOT / "constraints.txt").read_text()
    pins = {one.name: str(one.specifier).lstrip("<=") for one in applicable(text)}
    for one in applicable("\n".join([settings["options"]["install_requires"], *extras])):
        name = canonicalize_name(one.name)
        assert name in pins and pins[name] in one.specifier, f"run scripts/lock for {one}"
    assert "://" not in text and "+" not in text, "pins must hold for every index and every build of torch"


@pytest.mark.parametrize("arguments", [["-m", "swarm.peer", "--home", "a"], ["scripts/monitor.py", "--once"]])
def test_programs_of_a_checkout_find_their_environment(machine, arguments):
    def run(*arguments):
        environ = {"PATH": "", "SWARM_VENV": machine.home / "venv"}
        return subprocess.run([sys.executable, "-S", *arguments], cwd=ROOT, env=environ, capture_output=True, text=True)

    assert "scripts/setup" in run(*arguments).stderr
    for name in ("python", "swarm"):
        machine.program(name, 'echo "$@"', folder="venv/bin")
    assert run(*arguments).stdout.split() == ["-S", *arguments]
    assert run("-c", "import swarm; print('imported')").stdout == "imported\n"


def test_an_earlier_python_restarts_or_gives_advice(machine):
    def run(*arguments):
        environ = {"PATH": "", "SWARM_VENV": machine.home / "venv", "PYTHONPATH": f"{machine.home}:{ROOT}"}
        return subprocess.run([sys.executable, *arguments], cwd=ROOT, env=environ, capture_output=True, text=True)

    (machine.home / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 11, 2, 'final', 0)")
    (machine.home / "bin" / "swarm").write_text("import swarm.__main__")
    for arguments in (["-m", "swarm.peer"], [machine.home / "bin" / "swarm"]):
        assert (advice := run(*arguments).stderr).startswith("swarm needs Python 3.15") and "scripts/setup" in advice
    for name in ("python", "swarm"):
        machine.program(name, 'echo "$@"', folder="venv/bin")
    assert run("-m", "swarm.peer").stdout == "-m swarm.peer\n"
    assert "ImportError: swarm needs Python 3.15" in run("-c", "import swarm").stderr


def test_an_earlier_python_can_parse_what_runs_before_the_restart():
    code = (
        "import sys, swarm; print(*(sys.modules[name].__file__ for name in sys.modules if 'swarm.' in name), sep='|')"
    )
    files = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for file in [*files.strip().split("|"), ROOT / "swarm/__init__.py", ROOT / "scripts/monitor.py"]:
        ast.parse(Path(file).read_text(), file, feature_version=(3, 9))
