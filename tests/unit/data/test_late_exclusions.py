"""A stored run keeps its held-out samples, and trains neither on further access tokens nor on hidden text."""

import dataclasses

import openpyxl
import pytest

from swarm.config import DataConfig, SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.credentials import without_tokens
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_own_text
from swarm.data.sources.held_out_split import HeldOutRule, split_samples
from swarm.data.sources.hidden_text import HiddenText
from swarm.data.sources.shards import find_shards
from swarm.data.stream import row_source
from swarm.data.stream.concatenated_stream import open_data
from swarm.data.stream.row_source import SampleSource, make_read_settings
from swarm.shared_data.shared_stream import SharedStream
from tests.unit.data.files.test_shown_cells import workbook
from tests.unit.data.files.test_shown_documents import HIDDEN, run, write_word
from tests.unit.data.shared.support import TOKENIZER, rows_of, share
from tests.unit.data.task_sets import run_over, write_jsonl

MARKS = ["shown_text", "hidden_text", "more_tokens"]
TOKEN = "gsk_" + "aB3d" * 13
SECRET = "salary"
ROWS = 120


def chats_with_tokens(folder):
    rows = [{"question": f"Q{n}?", "answer": f"{SECRET} {TOKEN}" if n % 2 else "Open."} for n in range(ROWS)]
    return write_jsonl(folder / "a.jsonl", rows), "chat"


def notes_with_tokens(folder):
    lines = [{"text": f"Open {n}.\n{SECRET} {TOKEN}\nThe end of {n}."} for n in range(ROWS)]
    return write_jsonl(folder / "a.jsonl", lines), "text"


def document_of_tokens(folder):
    """Most cuts through it fall into a token."""
    (folder / "a.txt").write_text("".join(f"Open {n}.\n{TOKEN}\n" for n in range(10 * ROWS)))
    return folder / "a.txt", "text"


def hidden_sheet(folder):
    book = workbook(*(f"Open {n}" for n in range(ROWS)))
    sheet = book.create_sheet("Staff")
    sheet.sheet_state = "hidden"
    for value in ("text", "Open 3", *(f"Open {n} {SECRET}" for n in range(ROWS))):
        sheet.append([value])
    book.save(folder / "a.xlsx")
    return folder / "a.xlsx", "text"


def chat_table(context):
    book = openpyxl.Workbook()
    book.active.append(["question", "context", "answer"])
    for number in range(ROWS):
        book.active.append([f"Q{number}?", context(number), "Open."])
        book.active.row_dimensions[number + 2].hidden = number % 2 == 1
    return book


def hidden_rows(folder):
    chat_table(lambda number: SECRET if number % 2 else "").save(folder / "a.xlsx")
    return folder / "a.xlsx", "chat"


def hidden_column(folder):
    book = chat_table(lambda number: f"{SECRET} {number}")
    book.active.column_dimensions["B"].hidden = True
    book.save(folder / "a.xlsx")
    return folder / "a.xlsx", "chat"


def hidden_words(folder):
    hidden = [run(f"{n} {' '.join([SECRET] * 5)} {n}. ", HIDDEN) for n in range(10 * ROWS)]
    return write_word(folder, "".join(run(f"Open {n}. ") + one for n, one in enumerate(hidden))), "text"


FILES = [chats_with_tokens, notes_with_tokens, hidden_sheet, hidden_rows, hidden_column, hidden_words]


def stored_source(write, folder, **keys):
    path, format_name = write(folder)
    return SourceConfig(format_name, files=[str(path)], held_out_percent=20.0, ignored_marks=MARKS, **keys)


def sides_of(source):
    """(training samples, held-out samples), as the run has chosen them."""
    found = list(split_samples([shard.samples for shard in find_shards(source)], HeldOutRule.of(source)))
    return [[one.sample for one in found if one.is_held_out == side] for side in (False, True)]


def count(word, samples):
    return sum(sample.text.count(word) for sample in samples)


def drawn_text(stream, rows):
    return "".join(map(chr, stream.next_batch(rows).tokens.flatten().tolist()))


@pytest.mark.parametrize("write", FILES)
def test_only_the_training_side_loses_what_a_new_run_would_not_read(tmp_path, write):
    source, said = stored_source(write, tmp_path), []
    trained_before, held_out = sides_of(source)
    samples = SampleSource("a", source, warn=said.append)
    assert list(samples.held_out()) == held_out and count(SECRET, held_out) and count(SECRET, trained_before)
    trained = samples.train()
    assert not count(SECRET[:3], trained) + count(SECRET[-3:], trained)
    assert count("Open", trained) > ROWS / 4 and len(said) == 1 and "no longer trained on" in said[0]


@pytest.mark.parametrize("write", [hidden_sheet, hidden_rows, hidden_column])
def test_every_shown_row_of_the_training_side_stays(tmp_path, write):
    source = stored_source(write, tmp_path)
    shown = {sample.text for side in sides_of(dataclasses.replace(source, ignored_marks=[])) for sample in side}
    held_out = [sample.text for sample in sides_of(source)[1]]
    lost = shown - {sample.text for sample in SampleSource("a", source).train()}
    if write is hidden_column:
        questions = {f"Q{n}?" for n in range(0, ROWS, 2) if f"Q{n}?" in str(held_out)}
        assert len(lost) == len(questions) and all(question in str(lost) for question in questions)
    else:
        assert lost == shown.intersection(held_out)


@pytest.mark.parametrize("write", [chats_with_tokens, hidden_sheet])
def test_a_streamed_source_loses_it_too(tmp_path, write):
    source = stored_source(write, tmp_path, streaming=True)
    settings = make_read_settings(run_over({"a": {"stdlib": True}}), source, TOKENIZER)
    blocks = SampleSource("a", source).open_blocks("key", settings)
    trained = [group.samples[-1] for number in range(blocks.num_blocks) for group in blocks.read(0, number)]
    assert count("Open", trained) and not count(SECRET, trained)


@pytest.mark.parametrize("write", [notes_with_tokens, hidden_words])
def test_concatenated_text_loses_it_too(tmp_path, write):
    data = DataConfig(files=[str(write(tmp_path)[0])], ignored_marks=MARKS)
    config = dataclasses.replace(run_over({"a": {"stdlib": True}}), data=data, sources={})
    text = drawn_text(open_data(config, TOKENIZER, reader="ada", is_resumed=False, cache=tmp_path), 50)
    assert "Open" in text and SECRET not in text


@pytest.mark.parametrize("is_streamed", [False, True])
def test_the_part_of_a_token_beside_a_held_out_piece_is_not_trained_on(tmp_path, is_streamed):
    source = stored_source(document_of_tokens, tmp_path, streaming=is_streamed)
    settings = make_read_settings(run_over({"a": {"stdlib": True}}), source, TOKENIZER)
    blocks = SampleSource("a", source).open_blocks("key", settings)
    trained = [group.samples[-1] for number in range(blocks.num_blocks) for group in blocks.read(0, number)]
    assert count("Open", trained) > ROWS and not count(TOKEN[4:20], trained)


@pytest.mark.parametrize("text", ["Internationalization matters", "AB1234567890CD", "See 2027-01-10-2027-01-11"])
def test_ordinary_words_at_the_ends_of_a_text_stay(text):
    assert without_tokens(Sample("", text)).text == text


def test_a_copy_of_the_text_from_before_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(row_source, "CHAT_CHARS_IN_MEMORY", 10)
    source = stored_source(chats_with_tokens, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("swarm.data.sources.late_exclusions.MORE_TOKENS", "unknown")
        before = SampleSource("a", source, cache=tmp_path).train()
    assert TOKEN in str([before[index] for index in range(len(before))])
    del before
    after = SampleSource("a", source, cache=tmp_path).train()
    assert TOKEN not in str([after[index] for index in range(len(after))])
    assert len(list(tmp_path.glob("text/*"))) == 1


def test_a_run_whose_only_sheet_is_hidden_goes_on(tmp_path):
    book = workbook(*(f"Row {n}" for n in range(ROWS)))
    book.create_sheet("Cover")
    book.active.sheet_state = "hidden"
    book.active = 1
    book.save(tmp_path / "a.xlsx")
    source = SourceConfig(files=[str(tmp_path / "a.xlsx")], ignored_marks=MARKS)
    assert SampleSource("a", source).train() == sides_of(source)[0] != []


def test_a_hidden_copy_of_another_file_takes_nothing_from_that(tmp_path):
    write_jsonl(tmp_path / "b.jsonl", [{"text": f"Open 7 {SECRET}"}])
    hidden = HiddenText(find_shards(SourceConfig(files=[str(hidden_sheet(tmp_path)[0].parent)], ignored_marks=MARKS)))
    assert [bool(hidden.shown(Sample("", f"Open {n} {SECRET}")).text) for n in (7, 8)] == [True, False]


def test_a_piece_from_inside_a_long_hidden_sentence_is_hidden(tmp_path):
    words = " ".join(f"w{n}" for n in range(500))
    path = write_word(tmp_path, run("Open. ") + run(words, HIDDEN))
    hidden = HiddenText(find_shards(SourceConfig(files=[str(path)], ignored_marks=MARKS)))
    assert not hidden.shown(Sample("", words[500:900])).text


@pytest.mark.parametrize("is_packed", [True, False])
def test_a_member_does_not_train_on_the_tokens_in_its_chunks(tmp_path, is_packed):
    keys = {"files": [str(notes_with_tokens(tmp_path)[0])], "ignored_marks": MARKS}
    config, store = share(run_over({"a": keys}), tmp_path / "text")
    rows = rows_of(config, store)
    for source in rows.by_key.values():
        source._is_packed = is_packed
    text = drawn_text(SharedStream(rows, reader="ada", others=dict), 100)
    assert "Open" in text and SECRET not in text


def test_a_members_own_text_loses_what_it_hides(tmp_path):
    keys = {"files": [str(write_jsonl(tmp_path / "b.jsonl", [{"text": "Shared."}] * 9))], "ignored_marks": MARKS}
    config, store = share(run_over({"a": keys}), tmp_path / "text")
    shards = find_shards(stored_source(hidden_sheet, tmp_path))
    own = ChunkStore.open(tmp_path / "own", write_own_text(config, tmp_path / "own", {"a": shards}, store))
    trained = [sample for chunk in own.train_chunks for sample in own.samples(chunk)]
    assert count("Open", trained) and not count(SECRET, trained)
