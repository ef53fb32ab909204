import json

import pyarrow.parquet
import pytest

from swarm.config import ModelConfig, RunConfig, SourceConfig
from swarm.data.sources.found_format import with_found_formats
from swarm.data.sources.shards import find_shards


@pytest.fixture
def read(tmp_path):
    """`read(rows)` returns the records; `read.source` and `read.warnings` are those of the last call."""

    def read(rows, format_name="text", *, name="a.jsonl", **keys):
        path = tmp_path / name
        if isinstance(rows, str):
            path.write_text(rows)
        elif path.suffix == ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
        else:
            path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        sources = {"a": SourceConfig(format_name, files=[str(path)], **keys)}
        run = with_found_formats(RunConfig("a", ModelConfig(source="a/b"), sources=sources))
        read.source, read.warnings = run.named_sources()["a"], []
        texts = [one.text for shard in find_shards(read.source, warn=read.warnings.append) for one in shard.samples()]
        return [text if read.source.format == "text" else json.loads(text) for text in texts if text]

    return read
