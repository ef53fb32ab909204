"""Models on the hub that not everybody may download: finds out which these are, and uses a local copy in their place.

A peer without access gets its config and tokenizer only from a folder that its user names. Passing them on is subject
to the model's license, so peers do that only if the owner has asked for it (launch/shared_model.py).
"""

import functools
from pathlib import Path

lazy import huggingface_hub
lazy from huggingface_hub.errors import RepositoryNotFoundError

from swarm.config import RunConfig
from swarm.units import is_path
lazy from swarm.host.hub.hub_client import install_hub_client

ACCESS_TIMEOUT_S = 3.0

_copies: dict[str, str] = {}


def use_local_copy(hub_id: str, folder: str) -> None:
    """Read the config and the tokenizer of `hub_id` from `folder` from now on, in this process."""
    _copies[hub_id] = str(Path(folder).expanduser().absolute())


def local_copy_or(source: str) -> str:
    return _copies.get(source, source)


def access_note(run: RunConfig) -> str:
    """What a friend needs for a gated or private model; empty for any other, and if the hub does not answer."""
    source = run.model.source
    if source is None or is_path(source) or not _needs_token(source):
        return ""
    copy = ", or a copy of the model with --base FOLDER" if run.model.lora is not None else ""
    return (
        f"{source} is gated or private. Each friend needs access to it on huggingface.co and `hf auth login`{copy}. "
        "A run that you start with --share-model sends them the model instead."
    )


@functools.cache
def _needs_token(hub_id: str) -> bool:
    install_hub_client()
    if huggingface_hub.get_token() is None:  # this machine has loaded the model without one
        return False
    try:
        url = huggingface_hub.hf_hub_url(hub_id, "config.json")
        huggingface_hub.get_hf_file_metadata(url, token=False, timeout=ACCESS_TIMEOUT_S)
    except Exception as error:  # which classes a lost connection raises depends on the version of the library
        return isinstance(error, RepositoryNotFoundError)  # also the base class of GatedRepoError
    return False
