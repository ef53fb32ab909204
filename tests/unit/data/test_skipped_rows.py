"""Bad rows and files are left out, counted and said in one warning. Only if nothing is left, or many rows of a source
that is read whole are bad, is it an error."""

import json
from pathlib import Path
from typing import Any

import pyarrow
import pytest

from swarm.config import SourceConfig
from swarm.data.sources import hub
from swarm.data.sources.shards import find_shards
from swarm.data.stream import row_source
from swarm.data.stream.mixture import Mixture, open_mixture
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from tests.unit.data.task_sets import run_over

CUT = b'{"text": "cut sho'


def good(number: int) -> bytes:
    return json.dumps({"text": f"document {number} " * 4}).encode()


def write(path: Path, lines: list[bytes]) -> Path:
    data = b"\n".join(lines) + b"\n"
    path.write_bytes(pyarrow.compress(data, codec="zstd", asbytes=True) if path.suffix == ".zst" else data)
    return path


def names(path: Path, warnings: list[str], **options: Any) -> list[str]:
    source = SourceConfig(files=[str(path)], **{"streaming": True, **options})
    [shard] = find_shards(source, warn=warnings.append)
    return [sample.name for sample in shard.samples()]


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.zst"])
@pytest.mark.parametrize(
    ("line", "says"),
    [
        (CUT, "line 3 is not JSON"),
        (b'{"text": 3}', "line 3: 'text' is not text"),
        (b'{"text": ["x", 1]}', "it is a list"),
        (b'{"text": "na\xc3\xafve caf\xe9"}', "line 3 is not UTF-8"),
        (b'{"words": "x"}', "line 3: no field 'text'"),
        (b"3", "line 3: no field 'text'"),
    ],
)
def test_a_bad_line_is_left_out_and_the_others_keep_their_numbers(
    name: str, line: bytes, says: str, tmp_path: Path
) -> None:
    path, warnings = write(tmp_path / name, [good(0), b"", line, good(3), good(4)]), list[str]()
    assert names(path, warnings) == [f"{name}#{number}" for number in (0, 3, 4)]
    [warning] = warnings
    assert says in warning and str(path) in warning and "left out" in warning
    with pytest.raises(ConfigError, match="line 3"):
        names(path, warnings, streaming=False)


def test_invalid_task_rows_are_skipped(tmp_path: Path) -> None:
    rows: list[dict[str, Any]] = [{"inputs": "1+1?", "targets": "2"}, {"inputs": "x", "targets": {}}, {"inputs": "y"}]
    path = write(tmp_path / "a.jsonl", [json.dumps(row).encode() for row in (*rows, rows[0])])
    assert names(path, [], format="p3") == ["a.jsonl#0", "a.jsonl#3"]


def test_many_invalid_hub_rows_are_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub, "open_rows", lambda source, cache: [[{"text": "a"}, {"text": 3}, {"text": "b"}]])
    [shard] = find_shards(SourceConfig(hub="a/b", held_out_by="name"))
    with pytest.raises(ConfigError, match="row 1"):
        list(shard.samples())


@pytest.mark.slow_repeats
@pytest.mark.parametrize("first", [CUT, b'{"words": "x"}', b'{"text": 3}', b'{"text": "\xc3\xa9\xff"}'])
def test_the_first_row_may_be_bad_but_not_all(first: bytes, tmp_path: Path) -> None:
    assert names(write(tmp_path / "a.jsonl", [b"", first, good(2)]), []) == ["a.jsonl#2"]
    for count in (1, 500):
        with pytest.raises(ConfigError, match="line 2"):
            names(write(tmp_path / "a.jsonl", [b""] + [first] * count), [])


def test_a_few_bad_rows_of_a_source_that_is_read_whole_are_left_out(tmp_path: Path) -> None:
    warnings: list[str] = []
    path = write(tmp_path / "a.jsonl", [good(0)] * 9 + [CUT, b'{"text": 3}'] + [good(0)] * 9)
    assert len(names(path, warnings, streaming=False)) == 18
    assert len(warnings) == 1 and "left out 2 of 20 rows: " in warnings[0]
    assert "line 10 is not JSON" in warnings[0]
    with pytest.raises(ConfigError, match="3 of 21 rows are bad") as caught:
        names(write(path, [*path.read_bytes().splitlines(), CUT]), warnings, streaming=False)
    assert "line 10 is not JSON" in caught.value.why and caught.value.do and len(warnings) == 1


def test_warnings_about_skipped_rows_back_off(tmp_path: Path) -> None:
    path, warnings = write(tmp_path / "a.jsonl", ([good(0)] * 19 + [CUT]) * 99), list[str]()
    [shard] = find_shards(SourceConfig(files=[str(path)], streaming=True), warn=warnings.append)
    for _ in range(3):
        assert len(list(shard.samples())) == 19 * 99
    assert [text.partition(": ")[0] for text in warnings] == ["left out 1 of 20 rows", "left out 10 of 200 rows"]


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("damage", ["cut", "page", "schema"])
def test_one_bad_file_does_not_stop_the_others(damage: str, streaming: bool, tmp_path: Path) -> None:
    for number in range(5):
        path = write(tmp_path / f"{number}.jsonl.zst", [good(row) + b" " * row for row in range(5000)])
    if damage == "schema":
        write(path, [b'{"content": "x"}'] * 5000)
    else:
        path.write_bytes(path.read_bytes()[:9_000] if damage == "cut" else b"<html>503 Service Unavailable</html>")
    warnings: list[str] = []
    shards = find_shards(SourceConfig(files=[str(tmp_path)], streaming=streaming), warn=warnings.append)
    found = [sample.name for shard in shards for sample in shard.samples()]
    assert 20_000 <= len(found) < 25_000 and (len(found) > 20_000) == (damage == "cut")
    [warning] = warnings
    assert ("the rest of 1 damaged file" if damage == "cut" else "1 of 5 files (4.jsonl.zst)") in warning
    for other in tmp_path.iterdir():
        other.write_bytes(b"<html>503 Service Unavailable</html>")
    with pytest.raises(ConfigError, match="most of the data cannot be read: 3 of 5 files"):
        [sample for shard in shards for sample in shard.samples()]


def test_files_that_come_back_are_read_again(tmp_path: Path) -> None:
    path, warnings = write(tmp_path / "a.jsonl", [good(0)]), list[str]()
    [shard] = find_shards(SourceConfig(files=[str(path)], streaming=True), warn=warnings.append)
    path.rename(tmp_path / "away")
    with pytest.raises(ConfigError, match="cannot read"):
        list(shard.samples())
    (tmp_path / "away").rename(path)
    assert len(list(shard.samples())) == 1


def test_training_passes_by_a_bad_line_and_can_be_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(row_source, "CHUNK_TOKENS", 2000)
    lines = [CUT if number == 150 else good(number) for number in range(300)]
    run = run_over({"web": {"files": [str(write(tmp_path / "a.jsonl", lines))], "streaming": True}})
    warnings: list[str] = []

    def opened(state: dict[str, Any] | None = None) -> Mixture:
        mixture = open_mixture(
            run, byte_tokenizer(), vocabulary=320, reader="anna", swarm_tokens=lambda: 0, warn=warnings.append
        )
        if state is not None:
            mixture.load_state(state)
        mixture.start()
        return mixture

    one = opened()
    for _ in range(40):  # 320 rows of 64: more than a pass, so the bad line is behind it
        one.next_batch(8)
    [warning] = warnings
    assert warning.startswith("the source 'web': ") and "left out 1 of 151 rows" in warning and "not JSON" in warning
    again = opened(one.state())
    for _ in range(40):
        assert one.next_batch(8).tokens.equal(again.next_batch(8).tokens)
    one.close()
    again.close()


def test_a_row_of_another_format_among_many_is_left_out_alone(tmp_path: Path) -> None:
    rows = [{"text": f"text {number}"} for number in range(40)]
    rows[20] = {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}  # type: ignore[dict-item]
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    warnings: list[str] = []
    [shard] = find_shards(SourceConfig(files=[str(path)]), warn=warnings.append)
    assert len(list(shard.samples())) == 39 and "left out 1 of 40 rows" in warnings[0]
