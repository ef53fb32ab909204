"""Files as people save them: other encodings, no header, no roles, and documents beside chats."""

import csv
import json
from dataclasses import replace

import openpyxl
import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig, SourceConfig, TrainConfig
from swarm.data.files.local_files import LocalFiles, MemberFiles
from swarm.data.files.office.documents import why_implausible
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.sources.found_format import with_found_formats, with_mixed_files
from swarm.data.sources.shards import find_shards
from swarm.data.stream.held_out_data import held_out_chats
from swarm.data.stream.row_source import RowSource, SampleSource
from swarm.data.stream.sample_reader import SampleFile, encode_samples
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.evaluation.validation_set import held_out_sequences
from tests.unit.data.task_sets import write_jsonl

ROWS = {
    "cp1255": ["מתי יוצאת הרכבת לחיפה?", "היא יוצאת בשעה שמונה, מהרציף הראשון."],
    "gbk": ["去上海的火车几点开", "早上八点从第一站台出发。"],
    "big5": ["去台北的火車幾點開", "早上八點從第一月台出發。"],
    "cp932": ["東京行きの電車はいつ出ますか。", "時刻表によると八時です。"],
    "cp1251": ["Когда отходит поезд?", "Он отходит утром, от первой платформы."],
    "cp1252": ["Où est la clé de la bibliothèque ?", "Près de la fenêtre, derrière le canapé."],
}


def read(path, files=None, **keys):
    """(the texts or lists of messages, the warnings)"""
    said = []
    shards = find_shards(SourceConfig(files=[str(path)], **keys), warn=said.append, files=files)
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
    return RunConfig(name="a", model=model, data=data, train=TrainConfig(sequence_length=64))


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
    text = "An English preface.\n" * 10_000 + "\n".join(row * 2)
    (tmp_path / "a.txt").write_bytes(text.encode(encoding))
    assert read(tmp_path / "a.txt")[0] == [text]
    (tmp_path / "a.json").write_bytes(
        json.dumps([{"text": one} for one in row * 2], ensure_ascii=False).encode(encoding)
    )
    assert read(tmp_path / "a.json")[0] == row * 2


ENGLISH = [
    f"Parcel {number} was sent to the wrong address, and I would like to have a refund." for number in range(2000)
]


@pytest.mark.parametrize("place", [0, 1999])
@pytest.mark.parametrize(
    "row", ["It cost \u00a35.", "It was 20 \u00b0C outside.", "I paid \u20ac20.", "It\u2019s late."]
)
def test_one_sign_in_an_english_table_from_excel_is_read_as_written(tmp_path, row, place):
    rows = [*ENGLISH[:place], row, *ENGLISH[place:]]
    assert read(write_table(tmp_path / "a.csv", [["text"], *zip(rows)], "cp1252"))[0] == rows


@pytest.mark.parametrize("sign", ["Is Visa\u00ae taken?", "I paid \u00a5500.", "\u00a9 Acme.", "It has 5 m\u00b3."])
def test_a_frequent_sign_from_excel_is_read_as_written(tmp_path, sign):
    rows = [f"{sign} {row}" if number % 5 == 0 else row for number, row in enumerate(ENGLISH[:500])]
    assert read(write_table(tmp_path / "a.csv", [["text"], *zip(rows)], "cp1252"))[0] == rows


@pytest.mark.parametrize(
    ("encoding", "row"),
    [
        ("cp850", ROWS["cp1252"]),
        ("iso8859-2", ["Gdzie jest książka, którą wczoraj położyłaś na stole?", "Śpieszę się, więc weź ją sama."]),
        ("mac_roman", ROWS["cp1252"]),
    ],
)
def test_only_a_stored_run_still_detects_the_encoding_of_the_old_macintosh(tmp_path, encoding, row):
    path = write_table(tmp_path / "a.csv", [["text"], *zip(row)], encoding)
    assert (read(path)[0] == row) == (encoding != "mac_roman")
    assert read(path, ignored_marks=["rare_encodings"])[0] == row


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("between", [0, 2000])
@pytest.mark.parametrize("byte", [b"\xff", b"\xc3", b"\xe2\x80"])
def test_utf8_with_a_stray_byte_stays_utf8(tmp_path, byte, between, streaming):
    text = "\n".join([*ENGLISH[:between], "A caf\u00e9 in town."])
    (tmp_path / "a.txt").write_bytes(b"Cut" + byte + b"\n" + text.encode())
    assert read(tmp_path / "a.txt", streaming=streaming)[0] == [text]


def test_a_named_encoding_applies_to_files_that_are_not_utf8(tmp_path):
    path = write_table(tmp_path / "a.csv", [["text"], ["caf\u00e9"]], "mac_roman")
    assert read(path, encoding="mac_roman") == (["caf\u00e9"], "")
    own = MemberFiles(run_on(path), tmp_path, {"encoding": "mac_roman"})
    assert read(path, files=own, encoding="cp1251")[0] == ["caf\u00e9"]
    assert read(write_table(path, [["text"], ["caf\u00e9"]]), encoding="mac_roman")[0] == ["caf\u00e9"]


def test_chardet_6_is_not_trusted(tmp_path, monkeypatch):
    monkeypatch.setattr("chardet.__version__", "6.0.0")
    path = write_table(tmp_path / "a.csv", [["text"], *zip(ROWS["cp1252"])], "mac_roman")
    with pytest.raises(ConfigError, match=r"(?s)--encoding.*chardet>=7"):
        read(path)
    assert read(path, encoding="mac_roman")[0] == ROWS["cp1252"]
    assert read(write_table(path, [["text"], *zip(ROWS["cp1252"])]))[0] == ROWS["cp1252"]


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
    source = RowSource(samples, "causal", run, tokenizer, SpecialTokens(256), key="")
    rows = source.read_block(source.open_blocks(), 0, 0)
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
