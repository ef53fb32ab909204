"""What the readers of office files share: a limit on archives, and the errors of their libraries."""

import contextlib
import zipfile
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

from swarm.data.files.file_content import explain, read_whole, too_large
from swarm.errors import ConfigError


def read_zip(path: Path, limit: int) -> BytesIO:
    """Raises ConfigError if the parts other than pictures unpack to more than `limit` bytes."""
    content = BytesIO(read_whole(path))
    with zipfile.ZipFile(content) as archive:
        if sum(part.file_size for part in archive.infolist() if "/media/" not in part.filename) > limit:
            raise too_large(f"the unpacked text of {path}", limit, do="split it, or save it as .txt or .csv")
    return content


@contextlib.contextmanager
def library_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:  # parsers of these formats raise every type of error for a damaged file
        raise explain(path, error) from None
