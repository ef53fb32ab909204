"""Ready-made configs are found in a checkout and inside an installed package, and nowhere else."""

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from swarm.errors import ConfigError
from swarm.host.libraries import installation
from swarm.host.libraries.installation import ARCHIVE, installable_copy
from swarm.host.presets import is_preset, preset_path, run_file

ROOT = Path(__file__).parents[3]


@pytest.fixture(params=["site-packages/swarm/presets", "checkout/peers"])
def installed(request, tmp_path):
    folder = tmp_path / request.param
    (folder / "runs").mkdir(parents=True)
    (folder / "runs" / "demo.yaml").write_text("name: demo\n")
    return tmp_path / request.param.split("/")[0] / "swarm"


def test_preset_is_found_in_every_kind_of_installation(installed):
    assert preset_path("runs/demo.yaml", package=installed).read_text() == "name: demo\n"


def test_packaged_preset_precedes_a_foreign_peers_folder(installed):
    for folder in (installed / "presets" / "runs", installed.parent / "peers" / "runs"):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "demo.yaml").write_text(str(folder))
    assert preset_path("runs/demo.yaml", package=installed).read_text() == str(installed / "presets" / "runs")


def test_an_unknown_one_is_an_error_that_lists_those_there_are(installed):
    with pytest.raises(ConfigError) as caught:
        preset_path("runs/dmeo.yaml", package=installed)
    assert "runs/demo.yaml" in str(caught.value)


def test_an_installation_without_any_says_so(tmp_path):
    with pytest.raises(ConfigError, match=r"runs/demo\.yaml") as caught:
        preset_path("runs/demo.yaml", package=tmp_path / "swarm")
    assert "has none" in caught.value.why


def test_a_path_does_not_lead_out_of_the_folder(installed):
    (installed.parent / "secret.yaml").write_text("x")
    for path in ("../secret.yaml", "../../secret.yaml", "runs/../../secret.yaml", "runs"):
        with pytest.raises(ConfigError):
            preset_path(path, package=installed)


def test_a_run_is_a_file_or_the_name_of_a_ready_made_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "demo").mkdir()  # somebody's folder, and no run
    assert run_file(None) == run_file("demo") == preset_path("runs/demo.yaml")
    assert run_file("gpt-jt") == preset_path("runs/gpt-jt.yaml")
    assert run_file("my/run.yaml") == Path("my/run.yaml")
    (tmp_path / "gpt-jt").write_text("name: mine\n")
    assert run_file("gpt-jt") == Path("gpt-jt")
    with pytest.raises(ConfigError, match="no preset run 'gtp-jt'") as caught:
        run_file("gtp-jt")
    assert "did you mean gpt-jt?" in caught.value.do


def test_the_checkout_has_the_demo_run():
    assert preset_path("runs/demo.yaml") == ROOT / "peers" / "runs" / "demo.yaml"


@pytest.mark.nightly
def test_the_wheel_has_the_demo_run_and_finds_it_from_anywhere(tmp_path):
    pytest.importorskip("setuptools")
    source, unpacked = tmp_path / "my-swarm", tmp_path / "site-packages"
    shutil.unpack_archive(installable_copy(tmp_path), tmp_path)
    build = [sys.executable, "-c", "from setuptools import setup; setup()", "-q", "bdist_wheel"]
    subprocess.run(build, cwd=source, check=True, capture_output=True)
    [wheel] = (source / "dist").glob("*.whl")
    zipfile.ZipFile(wheel).extractall(unpacked)
    look = "from swarm.host.presets import preset_path; print(preset_path('runs/demo.yaml'))"
    environ = {**os.environ, "PYTHONPATH": str(unpacked)}
    found = subprocess.run(
        [sys.executable, "-c", look], cwd=tmp_path, env=environ, check=True, capture_output=True, text=True
    )
    assert found.stdout.strip() == str(unpacked / "swarm" / "presets" / "runs" / "demo.yaml")

    # the installed wheel can be passed on in turn
    shutil.move(next(unpacked.glob("*.data/data/share")), tmp_path)
    pack = "import pathlib, swarm.host.libraries.installation as i; i.installable_copy(pathlib.Path('share'))"
    subprocess.run([sys.executable, "-c", pack], cwd=tmp_path, env=environ, check=True)
    with tarfile.open(tmp_path / ARCHIVE) as first, tarfile.open(tmp_path / "share" / ARCHIVE) as second:
        assert "my-swarm/examples/chats.jsonl" in second.getnames()
        assert set(first.getnames()) == set(second.getnames())


@pytest.mark.slow
def test_archive_has_only_the_shipped_files_and_names_no_owner(tmp_path, monkeypatch):
    shutil.unpack_archive(installable_copy(tmp_path), tmp_path)
    checkout = tmp_path / "my-swarm"
    shipped = {file.relative_to(installation.CHECKOUT) for file in installation.CHECKOUT.glob("peers/*/*.yaml")}
    assert {file.relative_to(checkout) for file in checkout.glob("peers/*/*.yaml")} == shipped
    for own in ("peers/runs/diary.yaml", "swarm/diary.jsonl", "swarm/ui/.diary.swp"):
        (checkout / own).write_text("private")
    monkeypatch.setattr(installation, "CHECKOUT", checkout)
    with tarfile.open(installable_copy(tmp_path)) as archive:
        assert not [name for name in archive.getnames() if "diary" in name]
        assert {(one.uname, one.gname, one.uid, one.gid) for one in archive} == {("", "", 0, 0)}


@pytest.mark.parametrize(
    ("path", "added", "expected"),
    [
        ("peers/runs/demo.yaml", b"# of a newer commit", True),
        ("copy.yaml", b"", True),
        ("demo.yaml", b"seed: 3", False),
        ("peers/runs/mine.yaml", b"seed: 3", False),
    ],
)
def test_a_preset_is_recognized_outside_the_installation(tmp_path, path, added, expected):
    (tmp_path / "peers/runs").mkdir(parents=True)
    (tmp_path / path).write_bytes(run_file("demo").read_bytes() + added)
    assert is_preset(tmp_path / path) == expected
