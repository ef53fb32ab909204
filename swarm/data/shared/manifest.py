"""The list of a shared text's chunks. The run config has its SHA-256, and it has the SHA-256 of each chunk.

So it does not matter which peer sends a chunk. The list has no file names, and keys that are not known are ignored.
"""

import functools
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from swarm.config import RunConfig, SourceConfig
from swarm.errors import ConfigError

MAX_CHUNK_BYTES = 2**24
"""A chunk is that long only if one sample is"""
MAX_CHUNKS, MAX_MANIFEST_BYTES = 2**17, 2**24
MAX_FILE_DIGESTS = 10_000


class ManifestRecord(BaseModel):
    model_config = ConfigDict(extra="ignore", strict=True, frozen=True)


class TextChunk(ManifestRecord):
    """Samples as JSON lines. Each chunk can be trained on without the others."""

    digest: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    size: Annotated[int, Field(ge=1, le=MAX_CHUNK_BYTES)]
    """The bytes before compression"""


class SharedSource(ManifestRecord):
    train: Annotated[list[TextChunk], Field(min_length=1, max_length=MAX_CHUNKS)]
    held_out: TextChunk | None = None
    samples: Annotated[int, Field(ge=1, le=2**40)]
    """The number of samples in `train`"""
    files: Annotated[list[Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]], Field(max_length=MAX_FILE_DIGESTS)] = []
    """A digest of each file's samples, by which a peer recognizes its own copy of that file"""

    @property
    def train_bytes(self) -> int:
        return sum(chunk.size for chunk in self.train)


class TextManifest(ManifestRecord):
    sources: dict[str, SharedSource]

    @functools.cached_property
    def chunks(self) -> list[TextChunk]:
        """All chunks of the text, each once, with the held-out ones first."""
        held_out = [source.held_out for source in self.sources.values() if source.held_out is not None]
        train = [chunk for source in self.sources.values() for chunk in source.train]
        return list({chunk.digest: chunk for chunk in [*held_out, *train]}.values())


def parse_list[Record: ManifestRecord](kind: type[Record], content: bytes) -> Record:
    """Parse a list of the shared text. Raises ConfigError. Check the digest first: then the error is not the
    sender's."""
    try:
        return kind.model_validate_json(content)
    except ValidationError as error:
        raise ConfigError(
            "the list of this run's shared text cannot be read",
            why=error.errors()[0]["msg"],
            do="update swarm, or ask the person who started the run to start it again",
        ) from None


def file_sources(run: RunConfig) -> dict[str, SourceConfig]:
    """The sources that are files of a peer. Only these are shared: each peer can get the others by itself."""
    return {name: source for name, source in run.named_sources().items() if source.files and source.hub is None}
