"""Files as people save them: other encodings, no header, no roles, and documents beside chats."""

import csv
import json
from dataclasses import replace

import openpyxl
import pytest

from swarm.config import DataConfig, ModelConfig, PeerConfig, RunConfig, SourceConfig, TrainConfig
from swarm.config.data import Format5Source
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.member_files import MemberFiles
from swarm.data.files.office import why_implausible
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.sources.found_format import with_found_formats, with_mixed_files
from swarm.data.sources.shards import find_shards
from swarm.data.stream.held_out_data import held_out_chats
from swarm.data.stream.row_source import RowSource, SampleSource
from swarm.data.stream.sample_reader import ChunkCursor, SampleFile, encode_samples
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.evaluation.validation_set import held_out_sequences
from swarm.new_run import questions
from tests.unit.data.task_sets import write_jsonl

ROWS = {
    "cp1255": ["מתי יוצאת הרכבת לחיפה?", "היא יוצאת בשעה שמונה, מהרציף הראשון."],
    "gbk": ["去上海的火车几点开", "早上八点从第一站台出发。"],
    "big5": ["去台北的火車幾點開", "早上八點從第一月台出發。"],
    "cp932": ["東京行きの電車はいつ出ますか。", "時刻表によると八時です。"],
    "cp1251": ["Когда отходит поезд?", "Он отходит утром, от первой платформы."],
    "cp1252": ["Où est la clé de la bibliothèque ?", "Près de la fenêtre, derrière le canapé."],
}


def read(path, kind=SourceConfig, files=None, **keys):
    """(the texts or lists of messages, the warnings)"""
    said = []
    shards = find_shards(kind(files=[str(path)], **keys), warn=said.append, files=files)
    samples = [sample for shard in shards for sample in shard.samples()]
    return [messages_of(one) if one.prompt else one.text for one in samples], " ".join(said)


def messages_of(sample):
    messages = json.loads(sample.text)["messages"]
    assert [message["role"] for message in messages] == ["user", "assistant"] * (len(messages) // 2)
    return [message["content"] for message in messages]


def write_table(path, rows, encoding="utf-8", delimiter=","):
    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows(rows)
    return path


def run_on(path, **keys):
    model = ModelConfig(config={"model_type": "gptj", "vocab_size": 320})
    data = DataConfig(files=[str(path)], **keys)
    return RunConfig(name="a", model=model, data=data, format=6, train=TrainConfig(sequence_length=64))


@pytest.mark.slow_repeats
@pytest.mark.parametrize("encoding", ROWS)
def test_encoding_is_detected_and_named(tmp_path, encoding):
    row = ROWS[encoding]
    names = [cell[:2] for cell in row]
    columns = {"format": "chat", "prompt_field": names[0], "text_field": names[1]}
    for saved_as, delimiter in (("utf-8-sig", ","), ("utf-16", "\t"), (encoding, ";"), (encoding, ",")):
        path = write_table(tmp_path / "a.csv", [names, row, row], saved_as, delimiter)
        found, said = read(path, **columns)
        assert found == [row, row] and ("is read as" in said) == (saved_as == encoding)
    with pytest.raises(ConfigError):
        read(path, Format5Source, **columns)
    text = "An English preface.\n" * 10_000 + "\n".join(row * 2)
    (tmp_path / "a.txt").write_bytes(text.encode(encoding))
    assert read(tmp_path / "a.txt")[0] == [text]
    (tmp_path / "a.json").write_bytes(
        json.dumps([{"text": one} for one in row * 2], ensure_ascii=False).encode(encoding)
    )
    assert read(tmp_path / "a.json")[0] == row * 2


def test_unclear_encoding_is_asked_for(tmp_path, monkeypatch):
    path = write_table(tmp_path / "a.csv", [["text"], ["café noir"], ["thé vert"]], "cp1252")
    with pytest.raises(ConfigError, match="encoding is unclear") as caught:
        read(path)
    assert "café" in caught.value.why and "--encoding" in caught.value.do
    for stream in ("stdin", "stderr"):
        monkeypatch.setattr(f"sys.{stream}.isatty", lambda: True)
    monkeypatch.setattr(questions, "confirm", lambda question: "café" in question)
    chosen = questions.with_encoding(PeerConfig(model="a/b", data=str(path), home=str(tmp_path))).encoding
    assert read(path, encoding=chosen)[0] == ["café noir", "thé vert"]
    own = MemberFiles(run_on(path), tmp_path, {"encoding": chosen})
    assert read(path, files=own, encoding="cp1251")[0] == ["café noir", "thé vert"]
    assert read(write_table(path, [["text"], ["café"]]), encoding=chosen)[0] == ["café"]


@pytest.mark.parametrize("name", ["hebrew-ish", "zlib", "a\0"])
def test_unknown_encoding_is_refused(name):
    with pytest.raises(ConfigError, match="cannot be used"):
        run_on("a.txt", encoding=name)


@pytest.mark.parametrize("above", [[], [["0", "1", "2"]], [["A title"], []]])
def test_columns_are_named_by_number(tmp_path, above):
    rows = [["1", 'Late, "again"', "2"], ["2", "Fine, thanks", "1"], ["3", "Yes, two\nlines", "0"]]
    paths = [write_table(tmp_path / f"{ord(one)}.csv", above + rows, delimiter=one) for one in ",;\t"]
    book = openpyxl.Workbook()
    for row in above + rows:
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    for path in (*paths, tmp_path / "a.xlsx"):
        assert read(path, format="chat", prompt_field="1", text_field="2")[0] == [row[1:] for row in rows]


@pytest.mark.parametrize(
    "turns",
    [
        [{"Human": "a", "Assistant": "b"}, {"Human": "c", "Assistant": "d"}],
        [{"system": "", "input": "a", "output": "b"}, {"input": "c", "output": "d"}],
        [{"user": "a"}, {"bot": "b"}, {"user": "c"}, {"bot": "d"}],
        [["a", "b"], ["c", "d"]],
        [{"utterance": text} for text in "abcd"],
        [{"user": 17, "text": text} for text in "abcd"],
        list("abcd"),
    ],
)
def test_turns_need_no_roles(tmp_path, turns):
    path = write_jsonl(tmp_path / "a.jsonl", [{"conversation": turns}])
    assert read(path, format="chat")[0] == [list("abcd")]
    with pytest.raises(ConfigError, match="no role"):
        read(path, Format5Source, format="chat")


def test_list_of_lines_is_one_text(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"verses": ["one,", "two."]}])
    assert read(path, text_field="verses")[0] == ["one,\ntwo."]


def test_implausible_text_is_noticed():
    texts = {name: " ".join(row * 10) for name, row in ROWS.items()}
    assert not any(map(why_implausible, texts.values()))
    assert "spaces" in why_implausible("thetrainleavesateight" * 10)
    assert "letters" in why_implausible(" ".join("thetrainleavesateight" * 10))
    assert "reversed" in why_implausible(texts["cp1255"][::-1])
    assert "unknown" in why_implausible("a\ue001b " * 50)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("num_lines", [60, 2000])
def test_documents_beside_chats_are_trained_and_validated(tmp_path, num_lines):
    folder = tmp_path / "text"
    folder.mkdir()
    write_jsonl(folder / "a.jsonl", [{"question": f"Train {number}?", "answer": "Late."} for number in range(100)])
    (folder / "README.md").write_text("About these chats.")
    assert not with_mixed_files(with_found_formats(run_on(folder))).sources["data"].documents
    (folder / "guide.md").write_text("Mind the gap.\n" * num_lines)
    write_jsonl(folder / "signs.jsonl", [{"text": f"Exit {number}"} for number in range(5)])
    run = with_mixed_files(with_found_formats(run_on(folder, held_out_percent=10)))
    tokenizer = load_tokenizer(run)
    samples = SampleSource("data", run.named_sources()["data"])
    rows, _ = RowSource(samples, "causal", run, tokenizer, SpecialTokens(256), key="").read_chunk(ChunkCursor())
    trained = "".join(tokenizer.decode(row.tokens) for row in rows)
    assert all(text in trained for text in ("Mind the gap.", "Exit", "Assistant: Late."))
    (tmp_path / "copy").write_bytes(b"".join(encode_samples(samples.train())))
    assert list(SampleFile(tmp_path / "copy")) == samples.train()
    shared = replace(run, share_text=True, text_digest=write_shared_text(run, tmp_path / "shared"))
    for files in (LocalFiles(), SharedFiles(shared, tmp_path / "shared")):
        assert all("messages" in chat for chat in held_out_chats(run, files=files)["data"])
        windows = [row for _, row in held_out_sequences(run, tokenizer, vocabulary=320, sequences=8, files=files)]
        held = "".join(tokenizer.decode(window.tokens[0]) for window in windows)
        assert "Mind the gap." in held and "Late." not in held
