"""What a model card takes over from the card of the model that its run started from.

That card is the only source. So a name that was removed there stays removed.
"""

import contextlib
import json
import re
from pathlib import Path
from typing import Annotated, Any

import yaml
from huggingface_hub import hf_hub_download
from pydantic import BaseModel, Field

from swarm.config import RunConfig
from swarm.config.describe import data_names
from swarm.config.run import run_from_dict
from swarm.errors import ConfigError, SwarmError
from swarm.home.run_store import RunStore
from swarm.units import printable

CARD_FILE = "README.md"
HISTORY_HEADING = "## Earlier training"
PEOPLE_HEADING = "## Who trained it"
MAX_CARD_CHARS = 1_000_000
MAX_LINE_CHARS = 50_000
_SUMMARY = re.compile(r"trained for ([\d,]+) tokens by a swarm.{0,200}Run `([a-z0-9-]+)`")
_Value = Annotated[str, Field(max_length=500)]


class CardMetadata(BaseModel):
    """The hub's keys that cannot be derived from a run."""

    license: _Value = ""
    license_name: _Value = ""
    license_link: _Value = ""
    language: Annotated[list[_Value], Field(max_length=500)] = []


class Provenance(BaseModel):
    metadata: CardMetadata = CardMetadata()
    history: str = ""
    """Markdown with a subsection for each earlier run, oldest first. It may come from another peer"""

    def with_choices(self, license: str | None, language: str | None) -> Provenance:
        """The user's choices replace those of the base. Raises ConfigError."""
        license = (license or "").strip().lower()
        languages = (language or "").lower().replace(",", " ").split()
        if not re.fullmatch(r"[a-z0-9.+_-]{0,60}", license):
            raise ConfigError(f"{license!r} is not the id of a license", do="use one such as mit or cc-by-4.0")
        for code in languages:
            if not re.fullmatch("[a-z]{2,3}|code|multilingual", code):
                raise ConfigError(f"{code!r} is not an ISO 639 language code", do="use codes such as en, or en,de")
        metadata = CardMetadata(license=license) if license else self.metadata
        languages = languages or self.metadata.language
        return Provenance(metadata=metadata.model_copy(update={"language": languages}), history=self.history)

    def safe_history(self) -> str:
        """The history without control characters, HTML, images and links."""
        lines = (printable(line, max_chars=MAX_LINE_CHARS) for line in self.history.splitlines())
        return re.sub(r"[<>\[\]]|```|~~~", "?", "\n".join(lines))


def read_provenance(card: Path) -> Provenance:
    """The provenance of a model that is trained from the one with this card. Empty if there is no such file."""
    try:
        with card.open(encoding="utf-8-sig", errors="replace") as file:
            text = file.read(MAX_CARD_CHARS)
    except OSError:
        return Provenance()
    return Provenance(metadata=_metadata(text), history=_history(text))


def stored_provenance(store: RunStore) -> Provenance | None:
    return store.provenance.read(Provenance.model_validate_json)


def store_provenance(run: RunConfig, model_folder: str | None, store: RunStore) -> None:
    """Store what the original model's card says of its origin. The peer that starts a run does that, since an export
    may have neither the folder nor the hub. Raises HomeError."""
    card = None
    if model_folder is not None:
        card = Path(model_folder, CARD_FILE).expanduser()
    elif run.model.source is not None and not store.has_checkpoints():  # a stored run does not wait for the hub
        with contextlib.suppress(OSError, ValueError):
            card = Path(hf_hub_download(run.model.source, CARD_FILE, revision=run.model.revision))
    if card is not None and card.is_file():
        store.provenance.write(read_provenance(card).model_dump_json())


def _metadata(card: str) -> CardMetadata:
    front_matter = re.match(r"\s*---\n(.*?)\n---", card, re.DOTALL)
    with contextlib.suppress(yaml.YAMLError, ValueError, TypeError, RecursionError):
        # BaseLoader gives only strings; other loaders read the language code "no" as False
        values: dict[str, Any] = dict(yaml.load(front_matter[1], yaml.BaseLoader)) if front_matter else {}
        if isinstance(values.get("language"), str):
            values["language"] = values["language"].split()
        return CardMetadata.model_validate(values)
    return CardMetadata()


def _history(card: str) -> str:
    parts = [_section(card, HISTORY_HEADING)]
    if summary := _SUMMARY.search(card):
        parts += [f"### {summary[2]}", f"Trained for {summary[1]} tokens{_origin(card)}."]
    elif _section(card, PEOPLE_HEADING):  # its authors have rewritten the summary
        parts += ["### An earlier run", f"Trained{_origin(card)}."]
    parts.append(_section(card, PEOPLE_HEADING))
    return "\n\n".join(filter(None, parts))


def _origin(card: str) -> str:
    """The text and the base of the card's run, as the end of a sentence."""
    config = _section(card, "## Training").partition("```json\n")[2].partition("\n```")[0]
    try:
        run = run_from_dict(json.loads(config), origin="a model card")
    except SwarmError, ValueError, RecursionError:
        return ""
    names = ", ".join(f"`{name}`" for name in data_names(run))
    base = f", starting from `{run.model.source}`" if run.model.source else ""
    return f" on {names}{base}" if names else base


def _section(card: str, heading: str) -> str:
    return card.partition(f"\n{heading}\n")[2].partition("\n## ")[0].strip()
