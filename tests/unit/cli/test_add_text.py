"""`swarm run add-text` in a home folder whose peer is stopped, and the rows that peers then read."""

import dataclasses
from collections import Counter

import pytest
import torch

from swarm.averaging.state.control import NO_CHANGES
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.outer_step import learning_rate
from swarm.checkpoint.amendment_file import load_amendment, next_amendment
from swarm.checkpoint.checkpoint import Checkpoint
from swarm.checkpoint.scores.validation_record import ValidationRecord, read_validations, write_validations
from swarm.cli.run import main
from swarm.config import (
    AccessConfig,
    AveragingConfig,
    DataConfig,
    ModelConfig,
    RunConfig,
    SourceConfig,
    TrainConfig,
)
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.errors import BadMessage
from swarm.events import Bus, Validation
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.network.wire.keys import Keypair
from swarm.peer.data.text_watch import TextWatch
from swarm.shared_data.shared_stream import SharedStream
from swarm.shared_data.text_origin import prepare_shared_text, sharing_checks
from swarm.store.inputs import text_folder
from tests.unit.data.shared.support import LENGTH, numbered, numbers_in, rows_of
from tests.unit.data.task_sets import write_jsonl
from tests.unit.store.support import write_into

ROWS = 300
TOTAL_TOKENS = 3 * ROWS * LENGTH
MODEL = {"model_type": "gptj", "vocab_size": 320, "n_layer": 1, "n_embd": 16, "n_head": 2, "rotary_dim": 4}


class Owner:
    """Has started a run of three passes over `ROWS` rows."""

    def __init__(self, path, **changes):
        self.path, self.file = path, write_jsonl(path / "rows.jsonl", numbered(ROWS))
        with Home.open(path / "home") as home:
            self.key = Keypair(home.key_bytes())
            run = RunConfig(
                **{
                    "name": "mine",
                    "model": ModelConfig(config=MODEL),
                    "fragments": 1,
                    "share_text": True,
                    "sources": {"rows": SourceConfig(files=[str(self.file)], held_out_percent=10.0)},
                    "access": AccessConfig(self.key.peer_id),
                    "averaging": AveragingConfig(tokens_per_round=4 * LENGTH),
                    "train": TrainConfig(sequence_length=LENGTH, total_tokens=TOTAL_TOKENS, final_learning_rate=0.0),
                    **changes,
                }
            )
            self.run = prepare_shared_text(run, home, LocalFiles(), lambda event: None)
            self.folder = save_run(self.run, home)

    def reach(self, tokens):
        state = GlobalState(0, 1, tokens, torch.ones(256), ())
        write_into(self.folder / "checkpoints", Checkpoint([state]), num_fragments=1)

    def add(self, path, *words):
        return main(["add-text", *words, str(path), "--home", str(self.path / "home")])

    def add_rows(self, count, mark):
        assert self.add(write_jsonl(self.path / f"more-{ord(mark)}.jsonl", numbered(count, mark))) == 0

    @property
    def changes(self):
        amendment = load_amendment(RunStore(self.folder))
        return amendment.changes if amendment else NO_CHANGES

    def store(self):
        store = ChunkStore.open(text_folder(RunStore(self.folder), self.run), self.run.text_digest)
        assert self.changes.added_text is None or store.load_additions(self.changes.added_text.digest)
        return store

    def added_samples(self):
        store = self.store()
        chunks = [chunk for part in store.additions.parts for chunk in part.text.train]
        return [sample for chunk in chunks for sample in store.samples(chunk)]

    def stream(self, tokens):
        stream = SharedStream(rows_of(self.run, store := self.store()), reader="a", swarm_tokens=lambda: tokens)
        stream.use_additions(store.additions)
        return stream


@pytest.mark.parametrize(("done", "earlier_rows"), [(0.5, 450), (1.0, 100)])
def test_new_text_gets_as_many_passes_as_the_first_and_the_run_grows_by_them(tmp_path, capsys, done, earlier_rows):
    owner = Owner(tmp_path)
    owner.reach(tokens := int(done * TOTAL_TOKENS))
    first = owner.store()
    owner.add_rows(30, "@")
    assert "leaves this machine: more-64.jsonl" in (out := capsys.readouterr().out) and "ANYONE" in out
    new_rows = 3 * 30 * ROWS / first.manifest.sources["rows"].samples
    batch = owner.stream(tokens).next_batch((owner.changes.total_tokens - tokens) // LENGTH)
    assert len(numbers_in(batch, "@")) == pytest.approx(new_rows, abs=2)
    assert set(Counter(numbers_in(batch, "@")).values()) <= {3, 4}, "in whole passes"
    assert len(numbers_in(batch)) == pytest.approx(earlier_rows, abs=5)
    later = owner.stream(owner.changes.total_tokens).next_batch(100)
    assert len(numbers_in(later, "@")) == pytest.approx(10, abs=1), "a run that is extended again mixes by size"
    assert learning_rate(owner.changes.applied_to(owner.run), tokens) == owner.run.train.learning_rate
    assert owner.changes.describe(NO_CHANGES).startswith("960 B of text added, length ")
    assert owner.store().held_out("rows") == first.held_out("rows")


@pytest.mark.slow
def test_additions_add_up_outlast_other_changes_and_are_named_at_the_next_start(tmp_path):
    owner = Owner(tmp_path)
    owner.add_rows(30, "@")
    assert main(["stop", "--home", str(tmp_path / "home")]) == 0
    owner.add_rows(60, "%")
    assert main(["set", "--learning-rate", "1e-4", "--home", str(tmp_path / "home")]) == 0
    batch = owner.stream(0).next_batch(owner.changes.total_tokens // LENGTH)
    assert len(numbers_in(batch, "%")) == pytest.approx(2 * len(numbers_in(batch, "@")), abs=3) and numbers_in(batch)
    assert not owner.changes.is_stopped
    assert next(sharing_checks(owner.run, RunStore(owner.folder))).text.endswith(
        "rows.jsonl, more-64.jsonl, more-37.jsonl"
    )


def test_an_export_does_not_prefer_a_checkpoint_from_before_the_added_text(tmp_path):
    owner = Owner(tmp_path)
    write_validations(
        RunStore(owner.folder), ValidationRecord("", Validation(0, 5.0), Validation(10, 1.0), Validation(20, 2.0))
    )
    assert (
        main(["stop", "--home", str(tmp_path / "home")]) == 0 and read_validations(RunStore(owner.folder)).prefers_best
    )
    owner.add_rows(3, "@")
    assert not read_validations(RunStore(owner.folder)).prefers_best


def test_training_does_not_wait_for_added_text_and_resumes_its_pass(tmp_path):
    owner = Owner(tmp_path)
    owner.add_rows(ROWS, "@")
    stream = owner.stream(0)
    before, store = numbers_in(stream.next_batch(100), "@"), owner.store()
    again = SharedStream(rows_of(owner.run, store), reader="a")
    again.load_state(stream.state())
    assert again.state() == stream.state(), "also before the additions are known again"
    again.use_additions(store.additions)
    assert before and not set(before) & set(numbers_in(again.next_batch(100), "@"))
    [chunk] = store.additions.parts[0].text.train
    (store.folder / f"{chunk.digest}.chunk").unlink()
    assert len(numbers_in(owner.stream(0).next_batch(20))) == 20


def test_of_a_file_that_has_grown_only_the_new_rows_are_added_and_the_warning_ends(tmp_path, capsys):
    owner, warnings = Owner(tmp_path), []
    write_jsonl(owner.file, [*numbered(ROWS), *numbered(5, "@")])
    watch = TextWatch(owner.run, RunStore(owner.folder), LocalFiles(), Bus(warnings.append), is_shared=True)
    watch.begin(is_complete=False)
    assert owner.add(owner.file) == 0 and f"{ROWS} samples that the run has" in capsys.readouterr().out
    assert sorted(sample.text for sample in owner.added_samples()) == [row["text"] for row in numbered(5, "@")]
    watch.poll()
    assert "add-text" in warnings[0].text and warnings[1].is_over
    assert owner.add(owner.file) != 0 and "no text that is new" in capsys.readouterr().err


@pytest.mark.nightly
def test_an_edited_document_brings_no_held_out_line_and_a_folder_no_credentials(tmp_path, capsys):
    (notes := tmp_path / "notes").mkdir()
    lines = [f"This is line number {number} of one long document.\n" for number in range(2000)]
    (notes / "a.txt").write_text("".join(lines))
    owner = Owner(tmp_path, sources={}, data=DataConfig(files=[str(notes)]))
    (notes / "a.txt").write_text("".join(["A new first line.\n", *lines]))
    (notes / ".env").write_text("TOKEN=hunter2\n")
    (notes / "id_rsa").write_text("hunter2\n")
    assert owner.add(notes) == 0
    said, added = capsys.readouterr(), "".join(sample.text for sample in owner.added_samples())
    assert said.err.count("warning: left out") == 1 and "lines of the held-out text" in said.out
    held_out = [line for line in lines if any(line in sample.text for sample in owner.store().held_out("data"))]
    assert held_out and not any(line in added for line in held_out)
    assert "A new first line" in added and "hunter2" not in added


@pytest.mark.parametrize(
    ("content", "words", "said"),
    [
        (None, [], "no file matches"),
        ('{"other": 1}\n', [], "in the form of the run's"),
        ('{"text": "new"}\n', ["--source", "x"], "choose one with --source: rows"),
        ('{"text": "new"}\n', ["--total-tokens", "5"], "would end before"),
        ('{"text": "new"}\n', ["--check"], ""),
    ],
)
def test_a_mistake_or_a_check_changes_nothing(tmp_path, capsys, content, words, said):
    owner = Owner(tmp_path)
    owner.reach(100)
    if content is not None:
        (tmp_path / "more.jsonl").write_text(content)
    before = sorted(owner.folder.rglob("*"))
    assert bool(owner.add(tmp_path / "more.jsonl", *words)) == bool(said)
    assert said in capsys.readouterr().err and sorted(owner.folder.rglob("*")) == before


def test_a_run_that_shares_no_text_takes_none(tmp_path, capsys):
    owner = Owner(tmp_path)
    owner.add_rows(3, "@")
    private = dataclasses.replace(owner.run, share_text=False, text_digest="")
    with pytest.raises(BadMessage, match="shares none"):
        next_amendment(owner.key, private, None, added_text=owner.changes.added_text).check(private)
    (tmp_path / "other").mkdir()
    assert Owner(tmp_path / "other", share_text=False).add(owner.file) != 0
    assert "does not share its text" in capsys.readouterr().err
