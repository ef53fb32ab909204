"""Compression, document ends, bad bytes and splits are found as public corpora have them."""

import pytest

from swarm.config import SourceConfig
from swarm.data.files import corpus_text, file_content
from swarm.data.files.office.documents import restore_hyphens
from swarm.data.files.text_encoding import find_encoding
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.data.stream.row_source import SampleSource
from swarm.errors import ConfigError
from tests.unit.data.test_published_corpora import COMPRESSIONS, documents, texts_of

TEXTS = documents(0, 30)
BOOK = "\n".join(TEXTS)


@pytest.fixture
def source(tmp_path):
    def with_files(files):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return SourceConfig(files=[str(tmp_path)])

    return with_files


@pytest.mark.parametrize("suffix", COMPRESSIONS)
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
def test_compression_is_recognized_by_content(source, name, suffix):
    files = {name: COMPRESSIONS[suffix](b'{"text": "One."}\n') * 2, "b.md": "Two."}
    assert texts_of(source(files)) == ["One.", "One.", "Two."]


@pytest.mark.parametrize("suffix", [".xz", ".bz2", ".zstd"])
def test_damaged_and_oversized_compressed_files_are_refused(source, monkeypatch, suffix):
    packed = COMPRESSIONS[suffix](BOOK.encode())
    for damaged in (packed[:200], packed[:12] + b"\xff" * 200):
        with pytest.raises(ConfigError, match="is damaged"):
            texts_of(source({"a.txt": damaged}))
    monkeypatch.setattr(file_content, "MAX_UNPACKED_BYTES", 1000)
    with pytest.raises(ConfigError, match="larger than the limit"):
        texts_of(source({"a.txt": COMPRESSIONS[suffix](b"a" * 10**6)}))


@pytest.mark.parametrize("mark", ["<|endoftext|>", "<|end_of_text|>\n", "\r<|endoftext|>\r", "\r\n</s>\r\n"])
def test_documents_end_at_a_separator(source, monkeypatch, mark):
    monkeypatch.setattr(corpus_text, "CHARS_AT_ONCE", 41)
    texts = [f"Tale {number}." for number in range(200)]
    found = source({"a.txt": mark.join(texts)})
    warnings = []
    assert texts_of(found, warnings.append) == texts and not warnings
    assert "end-of-text token" in find_shards(found)[0].findings()[0]


def test_titles_begin_documents_and_a_mention_ends_none(source):
    articles = [" = One = \n \n = = Part = = \n Text .", " = Two = \n More ."]
    note = "GPT-2 has the token <|endoftext|> for that."
    assert texts_of(source({"a.raw": "\n".join([" ", *articles]), "b.txt": note})) == [*articles, note]


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r"])
@pytest.mark.parametrize("byte", [b"\xc3", b"\0"])
def test_a_bad_byte_costs_its_line(source, byte, end):
    lines = BOOK.encode().split(b"\n")
    warnings = []
    found = source({"a.txt": end.join([*lines[:9], "c\u00fct ".encode() + byte, *lines[9:]])})
    assert texts_of(found, warnings.append) == [end.join(lines).decode()]
    assert warnings == ["a line of a.txt is left out, because it has a byte that is not UTF-8 text"]


def test_rows_may_end_in_cr(source):
    assert texts_of(source({"a.jsonl": '{"text": "a"}\r{"text": "b"}\r', "b.csv": "text\rc\rd\r"})) == [*"abcd"]


@pytest.mark.parametrize(
    ("train", "valid"),
    [("Tales-train.txt", "Tales-valid.txt"), ("train_de_01.txt", "dev_de_00.txt"), ("webTrain.raw", "webVal.raw")],
)
def test_names_that_differ_only_in_the_split_are_splits(source, train, valid):
    files = {train: BOOK, valid: "Another text.", "README.md": BOOK * 2}
    assert [shard.name for shard in find_eval_shards(source(files))] == [valid]


@pytest.mark.parametrize("name", ["requirements/{}.txt", "requirements-{}.txt", "tests/fixtures/{}.jsonl"])
def test_small_files_of_a_repository_are_no_splits(source, name):
    found = source({name.format("train"): '{"text": "a"}', name.format("dev"): '{"text": "b"}', "main.py": BOOK})
    warnings = []
    assert find_eval_shards(found) is None and len(texts_of(found, warnings.append)) == 3
    assert f"named like a split: {name.format('dev')}" in warnings[0]


@pytest.mark.parametrize(
    "book", [BOOK, BOOK.replace("\n", ". "), BOOK.replace("\n", " ")], ids=["lines", "prose", "words"]
)
def test_a_passage_of_the_validation_file_is_not_trained_on(source, book):
    files = {"train.txt": book, "valid.txt": book[3000:8000]}
    warnings = []
    trained = SampleSource("a", source(files), warn=warnings.append).train()
    before, after = (sample.text for sample in trained)
    assert book.startswith(before) and book.endswith(after) and 4000 < len(book) - len(before + after) < 5200
    assert "also in the validation data" in warnings[0]


def test_validation_lines_from_all_over_the_training_file_are_reported(source):
    warnings = []
    files = {"train.txt": BOOK, "valid.txt": "\n".join(BOOK.split("\n")[::9])}
    assert [sample.text for sample in SampleSource("a", source(files), warn=warnings.append).train()] == [BOOK]
    assert "most sentences of the validation data" in warnings[0]


@pytest.mark.parametrize(
    ("page", "word"),
    [
        ("well|known", "well-known"),
        ("e|mail, or e-mail", "e-mail"),
        ("long|term, a long term", "long-term"),
        ("Anglo|Saxon", "Anglo-Saxon"),
        ("some|thing, some thing, something", "something"),
        ("self|ish", "selfish"),
        ("exam|ple", "example"),
    ],
)
def test_a_compound_keeps_its_hyphen_at_the_end_of_a_line_of_a_pdf(page, word):
    assert restore_hyphens([page.replace("|", "\ufffe")])[0].partition(",")[0] == word


def test_an_encoding_of_dos_is_detected(tmp_path):
    text = "Мы долго шли через поле, и вечером увидели старый дом.\nЭто было очень хорошее место.\n"
    (tmp_path / "a.txt").write_bytes(text.encode("cp866"))
    assert text.encode("cp866").decode(find_encoding(tmp_path / "a.txt")) == text
