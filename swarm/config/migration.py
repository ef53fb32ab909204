"""Upgrades the stored config of a run to today's rules.

A run's id is the hash of its stored bytes, and tickets, amendments and mailboxes are bound to that id. So the bytes
never change. Each member computes the upgrade whenever it reads them, and needs no owner for it.
Only this module and peer/join/upgrade.py, which prepares a run's folder, know earlier formats.
"""

from typing import Any

from swarm.config.loop import DRAWN_SEED
from swarm.config.reader import need, short_repr
from swarm.errors import NewerFormat
from swarm.version import VERSION

FORMAT = 11
"""The format in which new runs are stored"""
_FIRST_FORMAT_OF_MARK = {
    "inner_splits": 5,
    "prompt_parts": 5,
    "split_words": 7,
    "document_ends": 7,
    "pdf_hyphens": 7,
    "split_folders": 8,
    "doc_tags": 8,
    "segments": 10,
    "lost_files": 10,
    "shown_text": 11,
    "hidden_text": 11,
    "rare_encodings": 11,
    "data_values": 11,
    "media": 11,
    "free_text": 11,
    "same_sample": 11,
    "more_tokens": 11,
}


def format_of(document: dict[str, Any], *, origin: str) -> int:
    """The format number of a run config. Raises NewerFormat for a document of a later release, and ConfigError."""
    number = document.get("format", 1)
    need(type(number) is int and number >= 1, f"{origin}: format must be 1 to {FORMAT}", f"got {short_repr(number)}")
    if number > FORMAT:
        raise NewerFormat(
            f"{origin} needs a newer version of swarm",
            why=f"this is swarm {VERSION}, for which the format must be 1 to {FORMAT}",
            do="update swarm by installing it again, as the invitation says; your runs are kept",
        )
    return int(number)


def upgraded(document: dict[str, Any], *, origin: str) -> dict[str, Any]:
    """The stored config `document` with the properties of its stored data, which its format has only implied."""
    number = format_of(document, origin=origin)
    implied: dict[str, Any] = {}
    if number < 9:
        implied["towers"] = "trained"
    if number < 8:
        implied["cuts"] = "memory"
    if number < 4:
        implied["invitations_have_key"] = False
    if number < 5 and document.get("loop"):  # the seed of the script was not recorded
        implied["seed"] = DRAWN_SEED
    if document.get("data"):
        implied["data"] = _upgraded_source(document["data"], number)
    if isinstance(sources := document.get("sources"), dict):
        implied["sources"] = {name: _upgraded_source(source, number) for name, source in sources.items()}
    return document | implied


def _upgraded_source(source: Any, number: int) -> Any:
    """It holds out the same documents as before, since the run has trained on all others."""
    if not isinstance(source, dict) or not isinstance(listed := source.get("ignored_marks", []), list):
        return source
    later = [mark for mark, first in _FIRST_FORMAT_OF_MARK.items() if number < first and mark not in listed]
    implied: dict[str, Any] = {"ignored_marks": [*listed, *later]}
    if number < 6:
        implied["held_out_by"] = "name" if number < 4 else "document"
    if number < 10 and source.get("format", "text") != "text":
        implied["cut_prompts"] = True
    return source | implied


def marks_of_cache(ignored: list[str]) -> list[str]:
    """The marks that a source treats otherwise than format 10 did. They are part of the names of its caches, so a
    stored run keeps its caches, and a new run does not use them."""
    return [mark for mark, first in _FIRST_FORMAT_OF_MARK.items() if (mark in ignored) != (first > 10)]


def has_todays_rules(commit: dict[str, Any]) -> bool:
    """Whether a commit in a checkpoint can be verified. Without it, a peer that is behind downloads the state."""
    return bool(commit["opening"].get("format", 9) == 9)


def upgraded_validations(record: dict[str, Any]) -> dict[str, Any]:
    """A stored validation record with all values inside its results. Some were listed beside them, by tokens."""

    def completed(result: dict[str, Any]) -> dict[str, Any]:
        tokens = str(result["swarm_tokens"])
        beside = {"held_out": record["held_out"], "general_loss": record.get("general_losses", {}).get(tokens)}
        return {**beside, **record.get("details", {}).get(tokens, {}), **result}

    results = {key: completed(record[key]) for key in ("first", "best", "newest")}
    return record | results | {"curve": list(map(completed, record.get("curve", ())))}
