"""The further chat templates of a stored run whose tokenizer's digest does not cover them.

Such a run keeps its id and its digest, so its owner signs the templates instead. Any peer or mailbox can then pass them
on. The default template is not among them, since the run has trained with the one that its digest covers."""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from swarm.config import RunConfig
from swarm.data.templates.named_templates import DEFAULT
from swarm.data.templates.template_files import pack_templates, unpack_templates
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair, verify
from swarm.store.inputs import tokenizer_object

OWNER_TEMPLATES = "owner_templates"
"""The name of the file beside the tokenizer's, and of the object that peers ask for"""
_SIGNATURE_BYTES = 64

_files: dict[str, Path] = {}


def owner_templates_file(run: RunConfig, store: RunStore) -> Path:
    return tokenizer_object(store.objects, run) / OWNER_TEMPLATES


def use_owner_templates(run: RunConfig, store: RunStore) -> None:
    """Look for them in `store` from now on, in this process, from whichever folder the tokenizer is loaded."""
    _files[run.tokenizer_digest] = owner_templates_file(run, store)


def owner_templates(run: RunConfig) -> dict[str, str] | None:
    """None if this machine has yet to receive them."""
    with contextlib.suppress(KeyError, OSError):
        if is_signed(run, content := _files[run.tokenizer_digest].read_bytes()):
            return without_default(unpack_templates(content[_SIGNATURE_BYTES:]))
    return None


def sign_templates(run: RunConfig, templates: Mapping[str, str], owner: Keypair) -> bytes:
    packed = pack_templates(templates)
    return owner.sign(_message(run, packed)) + packed


def is_signed(run: RunConfig, content: bytes) -> bool:
    signature = content[:_SIGNATURE_BYTES]
    packed = content[_SIGNATURE_BYTES:]
    return run.access is not None and verify(str(run.access.owner), _message(run, packed), signature)


def without_default(templates: Mapping[str, str]) -> dict[str, str]:
    return {name: source for name, source in templates.items() if name != DEFAULT}


def _message(run: RunConfig, packed: bytes) -> bytes:
    return f"swarm templates\0{run.tokenizer_digest}\0".encode() + packed
