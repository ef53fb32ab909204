"""An exported adapter finds its base in the run's objects, also after the run is deleted."""

import dataclasses
import shutil
from pathlib import Path

import pytest
import torch

from swarm.cli import runs
from swarm.errors import ConfigError
from swarm.export.run_export import export_adapter
from swarm.home.run_store import RunStore
from swarm.inference.opened_model import open_model
from swarm.launch.from_adapter import merged_model_folder
from swarm.peer.join.kept_model import keep_model
from swarm.peer.join.run_folder import folder_stamp, resolve_base_folder
from swarm.store.inputs import base_file
from swarm.train.held_model import build_held_model
from tests.full_disk import FullDisk
from tests.unit.inference.support import adapted, make_home, make_weights

pytestmark = pytest.mark.slow
IDS = torch.arange(20)[None]


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("owner")
    found = make_weights(folder, **adapted(folder / "model"), tokenizer=str(folder / "model"))
    return dataclasses.replace(found, base=str(folder / "model"))


@pytest.fixture
def friend(weights, tmp_path):
    """The weights in the home folder of a friend, who has the base only from other peers."""
    store = RunStore(make_home(tmp_path / "home", weights))
    keep_model(weights.run, store.home, weights.base, None)
    return dataclasses.replace(weights, store=store, base=str(store.objects))


def delete(store):
    assert runs.main(["delete", store.run_id, "--yes", "--home", str(store.home)]) == 0
    assert not store.folder.exists()
    return list(store.home.rglob("base-*.safetensors"))


def check_adapter(found, adapter):
    wanted = found.load().model(input_ids=IDS).logits
    with open_model(adapter, home=found.store.home, device="cpu", say=print) as opened:
        torch.testing.assert_close(opened.model.module(input_ids=IDS).logits, wanted, atol=1e-4, rtol=0)


def test_friends_adapter_works_before_and_after_its_run_is_deleted(friend, tmp_path, capsys):
    export_adapter(friend, tmp_path / "adapter")
    check_adapter(friend, tmp_path / "adapter")
    assert len(delete(friend.store)) == friend.run.fragments
    assert "Its frozen base stays" in capsys.readouterr().out
    assert not [*friend.store.home.rglob("fragment-*"), *friend.store.home.rglob("model.safetensors")]
    check_adapter(friend, tmp_path / "adapter")
    merged = merged_model_folder(str(tmp_path / "adapter"), friend.store.home, print)
    assert Path(merged, "model.safetensors").expanduser().is_file()


@pytest.mark.parametrize("export", [None, "from the live swarm", "by an earlier release", "on a full disk"])
def test_base_goes_with_its_run_only_if_no_adapter_can_have_been_exported(friend, tmp_path, export):
    if export == "from the live swarm":
        export_adapter(dataclasses.replace(friend, store=None, home=friend.store.home), tmp_path / "adapter")
    elif export == "by an earlier release":
        friend.store.no_adapter_export.delete()
    elif export == "on a full disk":
        with FullDisk(friend.store.home):
            export_adapter(friend, tmp_path / "adapter")
    assert bool(delete(friend.store)) == bool(export)


@pytest.mark.parametrize("is_folder_gone", [False, True])
def test_starters_copy_stays_only_if_the_folder_of_the_model_is_gone(weights, friend, tmp_path, is_folder_gone):
    folder = str(shutil.copytree(weights.base, tmp_path / "model"))
    resolve_base_folder(friend.run, friend.store, folder)
    friend.store.base_stamp.write(folder_stamp(folder))
    export_adapter(friend, tmp_path / "adapter")
    if is_folder_gone:
        shutil.rmtree(folder)
    assert bool(delete(friend.store)) == is_folder_gone


def test_missing_part_of_the_base_is_named(friend):
    base_file(friend.store.objects, friend.run, 0).unlink()
    with pytest.raises(ConfigError, match="lacks part 1 of 2 of the frozen base"):
        build_held_model(friend.run, weights_from=friend.base)
