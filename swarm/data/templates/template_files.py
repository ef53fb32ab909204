"""The chat templates that are stored outside of a tokenizer's own files.

transformers saves named ones in a subfolder, and processors used to save theirs in chat_template.json, which no
tokenizer reads. For digests and transfers, they are packed into one file."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

lazy from transformers.utils.hub import CHAT_TEMPLATE_DIR, CHAT_TEMPLATE_FILE, list_repo_templates

from swarm.data.templates.named_templates import DEFAULT
from swarm.errors import ConfigError, one_line

TEMPLATES_FILE = "further_templates.json"
PROCESSOR_TEMPLATE = "chat_template.json"

ReadFile = Callable[[str], bytes | None]
"""The content of a model's file with this name; None if there is none"""


def folder_templates(folder: Path, read: ReadFile) -> dict[str, str]:
    """The further templates of a folder, by name. Raises OSError and ConfigError."""
    if (packed := read(TEMPLATES_FILE)) is not None:
        return unpack_templates(packed)
    files = sorted((folder / CHAT_TEMPLATE_DIR).glob("*.jinja"))
    return processor_templates(read) | {file.stem: file.read_text("utf-8", "replace") for file in files}


def processor_templates(read: ReadFile) -> dict[str, str]:
    """Those of chat_template.json, unless the tokenizer has its own. Raises ConfigError."""
    content = read(PROCESSOR_TEMPLATE)
    if (
        content is None
        or read(CHAT_TEMPLATE_FILE) is not None
        or unpack_templates(read("tokenizer_config.json") or b"{}")
    ):
        return {}
    return unpack_templates(content)


def hub_template_files(source: str, revision: str) -> list[str]:
    """The paths of the named templates of a model on the hub."""
    names = list_repo_templates(source, local_files_only=False, revision=revision)
    return [f"{CHAT_TEMPLATE_DIR}/{name.removesuffix('.jinja')}.jinja" for name in names]


def pack_templates(templates: Mapping[str, str]) -> bytes:
    return json.dumps({"chat_template": templates}, sort_keys=True).encode()


def unpack_templates(content: bytes) -> dict[str, str]:
    """The key `chat_template` has one template, a mapping of names, or a list of them. Raises ConfigError."""
    try:
        found: Any = json.loads(content).get("chat_template") or {}
        if isinstance(found, list):
            found = {one["name"]: one["template"] for one in found}
        return {DEFAULT: found} if isinstance(found, str) else {str(name): str(one) for name, one in found.items()}
    except (ValueError, AttributeError, KeyError, TypeError) as error:
        do = f"correct or delete the model's {PROCESSOR_TEMPLATE}"
        raise ConfigError("the model's chat templates cannot be read", why=one_line(error), do=do) from None
