"""A home folder that the storage code of release 0.5 has written is read, verified and adopted by the store."""

from swarm.host.saved_run import saved_runs
from swarm.host.store.adoption import Parcel, adopt, pack
from swarm.host.store.run_store import RunStore
from swarm.train.storage.member_scores import is_best_for_all, read_member_scores, write_member_scores
from swarm.train.storage.validation_record import read_validations, write_validations
from tests.compat.released import run_in

WRITE_HOME = """
import sys, torch
from swarm.averaging.state.contributor_history import Entry
from swarm.averaging.state.control import Amendment, Changes, ControlState
from swarm.averaging.state.global_state import GlobalState
from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.events import Validation
from swarm.host.home import Home
from swarm.host.saved_run import save_run
from swarm.train.storage.amendment_file import save_amendment
from swarm.train.storage.checkpoint import Checkpoint, write_checkpoint
from swarm.train.storage.member_scores import MemberScores, write_member_scores
from swarm.train.storage.validation_record import ValidationRecord, write_validations

run = RunConfig("a", ModelConfig(source="a/b"), DataConfig(files=["a"]), train=TrainConfig(total_tokens=500), format=5)
with Home.open(sys.argv[1]) as home:
    folder = save_run(run, home)
longer = Changes(number=1, total_tokens=1000)
save_amendment(folder, Amendment(changes=longer, signature="0" * 128))
control = ControlState(chunk_hash="blake3").with_changes(longer, version=1, tokens=100)
for name, tokens in (("best", 500), ("checkpoints", 1000)):
    tensors = torch.rand(70_000), (torch.rand(70_000), torch.rand(70_000))  # two chunks each
    history = (Entry("A" * 30, 3, 10, tokens),)
    states = [GlobalState(index, 3, tokens, *tensors, history, control=control) for index in range(run.fragments)]
    write_checkpoint(folder / name, Checkpoint(states), num_fragments=run.fragments)
own, hers = (
    [Validation(tokens, loss, targets=500, held_out=text) for tokens, loss in ((0, 5.0), (500, 1.0), (1000, 2.0))]
    for text in "ab"
)
write_validations(folder, ValidationRecord("a", *own, tuple(own)))
write_member_scores(folder, {"bo": MemberScores.of("Bo", own), "ada": MemberScores.of("Ada", hers)})
"""


def test_a_home_folder_keeps_its_progress_its_choice_and_its_bytes(fifth_release, tmp_path):
    run_in(fifth_release, "-c", WRITE_HOME, str(tmp_path))
    [run] = saved_runs(tmp_path)
    store = RunStore.of(tmp_path, run.run_id)
    progress = store.progress(run)
    assert (progress.tokens, progress.total_tokens, progress.is_final) == (1000, 1000, True)
    record = read_validations(store)
    members = read_member_scores(store)
    assert len(members) == 2 and is_best_for_all(record, members, members)

    copy = RunStore(tmp_path / "copy")
    pack(store, run, store.newest_checkpoint(run), Parcel(copy.delivery), with_scores=True)
    adopt(copy, copy.delivery, run)
    write_validations(RunStore(copy.folder), record)
    write_member_scores(RunStore(copy.folder), members)
    assert copy.progress(run) == progress
    for file in [store.validation.path, store.member_scores.path, *store.folder.glob("*/000001/*")]:
        assert (copy.folder / file.relative_to(store.folder)).read_bytes() == file.read_bytes()
