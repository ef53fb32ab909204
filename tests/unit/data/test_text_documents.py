"""Documents of text files, whatever programs have saved them; what is not text is named with the way out."""

from pathlib import Path
from typing import Any

import pytest

from swarm.config import SourceConfig
from swarm.data.sources.file_samples import read_samples
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError


def read(path: Path, content: bytes) -> list[Any]:
    path.write_bytes(content)
    return list(read_samples(path, path.name, SourceConfig(files=["x"])))


@pytest.mark.parametrize("name", ["a.txt", "a.md", "a.rst", "a.py", "Makefile", "LICENSE"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_text_is_one_document_with_its_own_line_ends(name: str, encoding: str, tmp_path: Path) -> None:
    text = "na\u00efve\r\nand\rold\n\n"
    [sample] = read(tmp_path / name, text.encode(encoding))
    assert (sample.name, sample.text) == (name, text)


def test_end_of_text_separates_the_documents_of_a_txt(tmp_path: Path) -> None:
    stories = b"One.\n\nIts end.\n<|endoftext|>\n\nTwo says <|endoftext|>.\r\n<|endoftext|>\r\nThree.\n<|endoftext|>\n"
    samples = read(tmp_path / "a.txt", stories)
    assert [sample.text for sample in samples] == ["One.\n\nIts end.", "Two says <|endoftext|>.", "Three."]
    assert [sample.name for sample in samples] == ["a.txt#0", "a.txt#1", "a.txt#2"]
    assert read(tmp_path / "a.txt", stories + b"Four.")[:3] == samples, "names stay when a file grows"
    assert len(read(tmp_path / "a.md", stories)) == 1


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.txt", "Dear Zoe".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        ("a.txt", b"a text with \0 in it", "NUL bytes"),
        ("a.txt", b"version https://git-lfs.github.com/spec/v1\noid sha256:12\n", "run: git lfs pull"),
        ("a.txt", "caf\u00e9".encode() + b"\xff", "iconv"),
        ("a.png", b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", "is not text"),
        ("a.pdf", b"%PDF-1.4", "is damaged"),
        ("a.docx", b"PK", "is damaged"),
        ("a.epub", b"PK", "pandoc"),
    ],
)
def test_non_text_file_is_skipped_and_named(name: str, content: bytes, says: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigError, match=says):
        [sample for shard in find_shards(SourceConfig(files=[str(tmp_path)])) for sample in shard.samples()]
    (tmp_path / "good.md").write_text("Dear Zoe")
    warnings: list[str] = []
    shards = find_shards(SourceConfig(files=[str(tmp_path)]), warn=warnings.append)
    assert [sample.text for shard in shards for sample in shard.samples()] == ["Dear Zoe"]
    assert len(warnings) == 1 and f"left out 1 of 2 files ({name}): " in warnings[0] and says in warnings[0]
