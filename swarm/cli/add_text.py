"""The part of `swarm run add-text` that reads the files and tells the owner what will happen."""

from __future__ import annotations

import argparse
import functools
import sys
from pathlib import Path

from swarm.averaging.state.course import AddedText, Changes
from swarm.config import RunConfig
from swarm.data.sources.added_text import NewText
from swarm.errors import ConfigError
from swarm.participant.run_choice import resolve_base_folder
from swarm.participant.text.text_addition import TextAddition
from swarm.participant.text.text_origin import describe_readers, describe_shared_files
from swarm.units import format_count


def add_text(
    options: argparse.Namespace, config: RunConfig, folder: Path, before: Changes, *, tokens: int
) -> tuple[AddedText, int] | None:
    """Returns what to amend: the text and the run's new length. None with --check. `tokens`: the run's progress."""
    warn = functools.cache(lambda text: print(f"warning: {text}", file=sys.stderr))
    earlier, total_tokens = before.added_text, before.total_tokens or config.train.total_tokens
    if options.total_tokens is not None and options.total_tokens <= tokens:
        raise ConfigError(
            "the run would end before it has read the new text", why=f"it has {tokens:,} tokens already",
            do="give a larger --total-tokens, or leave it out",
        )
    added_digest = earlier.digest if earlier else ""
    with TextAddition(config, folder, source=options.source, added_digest=added_digest) as addition:
        found = addition.read(options.path, all_files=options.all_files, warn=warn)
        if found.text is None:
            why = _left_out(found) or "it is empty"
            raise ConfigError(f"{options.path} has no text that is new to the run", why=why, do="name other files")
        base = resolve_base_folder(config, folder, None)
        plan = addition.plan(tokens=tokens, total_tokens=total_tokens, base=base, warn=warn)
        length = options.total_tokens or plan.total_tokens
        lines = {
            "shared": describe_shared_files([shard.name for shard in found.files], found.text.train_bytes),
            "readers": describe_readers(config),
            "left out": _left_out(found),
            "training": f"{format_count(length - tokens)} more tokens, {plan.share:.0%} of them from the new text. The "
            "learning rate returns to its peak, and falls until the new end",
            "held out": "stays the same, so validation figures remain comparable. They do not measure the new text",
        }
        print("\n".join(f"  {name:<9} {text}" for name, text in lines.items() if text))
        if options.check:
            return None
        size = (earlier.size if earlier else 0) + found.text.train_bytes
        return AddedText(digest=addition.publish(), size=size, restart_tokens=tokens), length


def _left_out(found: NewText) -> str:
    counts = [
        (found.known_files, "file", "that the run has"), (found.known_samples, "sample", "that the run has"),
        (found.held_out_lines, "line", "of the held-out text"),
    ]
    return "; ".join(f"{count:,} {noun}{'s' * (count != 1)} {rest}" for count, noun, rest in counts if count)
