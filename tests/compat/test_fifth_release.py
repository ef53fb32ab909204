"""The names and home folders of the fifth release keep working."""

import shutil

import pytest
from swarm.session.local_swarm import LocalSwarm

from swarm.cli import export, runs
from swarm.cli.run import main as swarm_run
from swarm.host.saved_run import saved_runs
from swarm.host.store.adoption import Parcel, adopt, pack
from swarm.host.store.run_store import RunStore
from tests.compat import test_python
from tests.compat.released import run_in
from tests.compat.test_peers import PATIENCE_S
from tests.swarm.support import write_run


def test_released_names_and_modules_are_there(request):
    test_python.test_released_names_are_there_and_take_the_same_arguments(request, "fifth_release")
    test_python.test_every_module_of_a_later_release_can_be_imported(request, "fifth_release")


def train_to_the_end(swarm, *arguments):
    with swarm:
        peer = swarm.start_peer(*arguments)
        swarm.wait_for(lambda: peer.process.poll() == 0, timeout_s=PATIENCE_S, what="the end of the run")
    return peer.home


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_home_folder_is_read_adopted_and_continued_and_the_release_still_exports_it(fifth_release, tmp_path):
    file = write_run(tmp_path, format=5, access={"join": "invite"}, share_text=True, train={"total_tokens": 8000})
    home = train_to_the_end(LocalSwarm(tmp_path, folder=fifth_release), "--new-swarm", "--run", str(file))
    [run] = saved_runs(home)
    store = RunStore.of(home, run.run_id)
    declared = {entry.name for entry in RunStore.entries()}
    assert {path.name for path in store.folder.iterdir()} <= declared
    assert store.progress(run).is_final and runs.list_runs(home)[0]["state"] == "complete"

    pack(store, run, store.newest_checkpoint(run), Parcel(tmp_path / "parcel"), with_scores=True)
    shutil.rmtree(store.checkpoints)
    adopt(store, tmp_path / "parcel", run)
    assert swarm_run(["set", "--total-tokens", "24000", "--home", str(home)]) == 0
    assert store.progress(run).tokens >= 8000 and runs.list_runs(home)[0]["state"] == "stopped"

    assert train_to_the_end(LocalSwarm(tmp_path)) == home
    assert store.progress(run).is_final and store.progress(run).tokens >= 24000
    assert {path.name for path in store.folder.iterdir()} <= declared
    run_in(fifth_release, "-m", "swarm.export", str(tmp_path / "old"), "--home", str(home))
    assert export.main([str(tmp_path / "new"), "--home", str(home)]) == 0
    assert (tmp_path / "new/model.safetensors").read_bytes() == (tmp_path / "old/model.safetensors").read_bytes()
