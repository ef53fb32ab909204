"""Finds all answers that a file accepts for a prompt: those of other rows with that prompt, and those in a list."""

import contextlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import replace

from swarm.config import SourceConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.data.text.chat_rows import is_learned
from swarm.errors import SwarmError
from swarm.evaluation.dataset import Row

SEARCHED_ROWS, FIRST_ROWS = 200_000, 200
"""A file is searched only if its first rows have a list of answers"""


def with_accepted_answers(rows: list[Row], others: Iterable[Row]) -> list[Row]:
    """Give a row the key `accepted` if `others` have further answers to its prompt."""
    answers = {_split(row)[0]: set[str]() for row in rows}
    for row in others:
        prompt, answer = _split(row)
        # a list is a choice only if training takes its first item, and not the list as a JSON text
        listed = row.get("listed", [answer])
        if prompt in answers and answer and ("listed" not in row or listed[0] in answers[prompt]):
            answers[prompt].update(listed)
    return [{**row, "accepted": sorted(found)} if len(found := answers[_split(row)[0]]) > 1 else row for row in rows]


def rows_with_lists(source: SourceConfig, files: LocalFiles | None) -> Iterator[Row]:
    """The chats whose cell lists several answers, under the key `listed`, as far as the files are on this machine.
    They are read as prompts, since a chat keeps only the answer that is learned."""
    if isinstance(files, SharedFiles) and (files := files.local) is None:
        return
    if source.format != "chat" or source.hub is not None:
        return
    with contextlib.suppress(SwarmError):
        source = replace(source, format="prompts")
        limit = FIRST_ROWS
        shards = find_eval_shards(source, files=files) or find_shards(source, files=files)
        rows = (json.loads(sample.text) for shard in shards for sample in shard.samples() if sample.text)
        for number, row in enumerate(rows):
            if number >= limit:
                return
            with contextlib.suppress(ValueError, RecursionError):
                if isinstance(listed := json.loads(row["answer"]), list) and {*map(type, listed)} == {str}:
                    limit = SEARCHED_ROWS
                    yield {**row, "listed": listed}


def _split(row: Row) -> tuple[str, str]:
    """(prompt, answer)"""
    if "messages" not in row:
        return row.get("task") or row["prompt"], row.get("completion") or row.get("answer", "")
    *asked, last = row["messages"]
    return repr([one["content"] for one in asked]), last["content"] if is_learned(last) else ""
