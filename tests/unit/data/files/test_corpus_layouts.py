"""Compressed streams, splits in folders, and layouts of JSON."""

import bz2
import gzip
import json
import lzma
import random

import pytest
import zstandard

from swarm.config import SourceConfig
from swarm.data.files.file_content import read_whole
from swarm.data.sources.found_format import with_found_format
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.errors import ConfigError

CODECS = {
    "xz": lambda data: lzma.compress(data, preset=0),
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "zst": zstandard.ZstdCompressor(write_checksum=True).compress,
}
TEXTS = [random.Random(number).randbytes(400).hex() for number in range(300)]
CHATS = [
    [{"role": "user", "content": f"Crate {n}?"}, {"role": "assistant", "content": f"Shelf {n}."}] for n in range(3)
]


def lines(values):
    return "".join(json.dumps(value) + "\n" for value in values)


PARTS = [lines({"text": text} for text in TEXTS[start : start + 100]).encode() for start in (0, 100, 200)]


def read(path, **options):
    warnings = []
    shards = find_shards(with_found_format(SourceConfig(files=[str(path)], **options)), warn=warnings.append)
    return [sample.text for shard in shards for sample in shard.samples()], " ".join(warnings)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("at", [0, 20, 60])
def test_damage_in_a_later_stream_is_reported(tmp_path, codec, at):
    streams = [bytearray(CODECS[codec](part)) for part in PARTS]
    streams[1][at] ^= 0xFF
    (file := tmp_path / f"a.jsonl.{codec}").write_bytes(b"".join(streams))
    texts, warnings = read(file, streaming=True)
    assert texts[:50] == TEXTS[:50] and "the rest of 1 damaged file" in warnings


@pytest.mark.parametrize("codec", CODECS)
def test_padding_is_skipped_and_truncation_is_not(tmp_path, codec):
    content = bytes(2048).join(map(CODECS[codec], [b"", *PARTS]))
    (file := tmp_path / f"a.jsonl.{codec}").write_bytes(content + b"\n")
    assert read(file) == (TEXTS, "")
    file.write_bytes(content[:-2])
    with pytest.raises(OSError, match="truncated"):
        read_whole(file)


def test_zstd_with_the_longest_window_is_read(tmp_path):
    frame = bytearray(zstandard.ZstdCompressor(write_content_size=False).compress(PARTS[0]))
    frame[5] = (31 - 10) << 3  # the window descriptor that --long=31 writes
    (file := tmp_path / "a.jsonl.zst").write_bytes(frame)
    assert read(file) == (TEXTS[:100], "")


def write_names(folder, names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


@pytest.mark.parametrize(
    "names",
    [
        ("train_10M/tales.train", "dev/tales.dev", "test/tales.test"),
        ("tales.train", "tales.valid", "tales.test"),
        ("en/Train/a.md", "en/Dev/b.md", "en/Test/c.md"),
        ("train-2/AA/wiki_00", "val/AA/wiki_00", "test/AA/wiki_00"),
    ],
)
def test_folders_and_extensions_name_splits(tmp_path, names):
    write_names(tmp_path, names)
    texts, warnings = read(tmp_path)
    assert texts == [names[0]] and names[2] in warnings
    assert [shard.name for shard in find_eval_shards(SourceConfig(files=[str(tmp_path)]))] == [names[1]]


@pytest.mark.parametrize(
    ("names", "warns"),
    [
        (["train/loop.py", "test/test_loop.py", "dev/tool.py"], False),
        (["dev/notes.md", "home/notes.md"], False),
        (["dev/a.md", "test/a.md", "books/a.md"], True),
        (["train/a.md", "test/a.md", "a diary that is most of the text.md"], True),
    ],
)
def test_other_folders_with_such_names_are_trained_on(tmp_path, names, warns):
    write_names(tmp_path, names)
    texts, warnings = read(tmp_path)
    assert sorted(texts) == sorted(names) and ("named like a split" in warnings) == warns


def test_a_file_with_a_split_as_extension_can_have_several_documents(tmp_path):
    (tmp_path / "a.train").write_text("one\n<|endoftext|>\ntwo\n")
    assert read(tmp_path)[0] == ["one", "two"]


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("name", "end"), [("wiki_00", "\n"), ("wiki_00.bz2", "\n"), ("wiki.txt", "\r\n")])
def test_articles_of_wikiextractor_lose_their_tags(tmp_path, name, end):
    articles = [f"About <doc> and </doc>: {text}" for text in TEXTS]
    content = "".join(f'<doc id="1" url="u" title="a > b">{end}{text}{end}{end}</doc>{end}' for text in articles)
    (tmp_path / name).write_bytes(bz2.compress(content.encode()) if "bz2" in name else content.encode())
    assert read(tmp_path) == (articles, "")


@pytest.mark.parametrize(
    "files",
    [
        [lines(CHATS)],
        [f"```json\n{lines(CHATS)}```\n"],
        ["\ufeff\n" + lines(CHATS).replace("\n", "\r\n\r\n")],
        [json.dumps(CHATS, indent=1)],
        [json.dumps(chat, indent=1) for chat in CHATS],
    ],
    ids=["lines", "fenced", "windows", "one list", "one file each"],
)
def test_a_list_of_messages_is_a_chat(tmp_path, files):
    for number, content in enumerate(files):
        (tmp_path / f"{number}.jsonl").write_bytes(content.encode())
    texts, warnings = read(tmp_path)
    assert [json.loads(text)["messages"] for text in texts] == CHATS and not warnings


@pytest.mark.parametrize(
    ("values", "field", "expected"),
    [
        ([[1, "a" * 10**5], [2, "b"]], "1", ["a" * 10**5, "b"]),
        (CHATS, "1.content", ["Shelf 0.", "Shelf 1.", "Shelf 2."]),
        ([[{"text": "a"}, {"text": "b"}], [{"text": "c"}]], "text", ["a", "b", "c"]),
        ([{f"page {number}": text for number, text in enumerate(TEXTS)}], "text", TEXTS),
    ],
    ids=["arrays", "named items", "batches", "documents by title"],
)
def test_other_json_layouts_are_read_whole(tmp_path, values, field, expected):
    (tmp_path / "a.json").write_text(lines(values))
    assert read(tmp_path, text_field=field)[0] == expected


@pytest.mark.parametrize("indent", [None, 1])
def test_concatenated_chats_are_never_merged(tmp_path, indent):
    (tmp_path / "a.json").write_text("".join(json.dumps(chat, indent=indent) for chat in CHATS))
    with pytest.raises(ConfigError, match="not one complete JSON list"):
        read(tmp_path)


def test_rows_with_many_long_columns_are_not_documents(tmp_path):
    (tmp_path / "a.jsonl").write_text(lines([{f"part {number}": TEXTS[number] for number in range(9)}] * 2))
    with pytest.raises(ConfigError, match="--text-field"):
        read(tmp_path)
