"""The tags around a thought. Those that a chat template writes are found by probing it (text/template_traits.py). A
thought can also be part of a text, as in a data set, and its tags are then known by their names."""

import re
from collections.abc import Iterable
from typing import NamedTuple

TAG = re.compile(r"<[^<>\s]+>|\[[^\[\]\s]+\]")
"""The usual forms of a template's markers"""
_NAMED_TAG = re.compile(r"</?([\w:]*think\w*|thought|reasoning)>")


class ThoughtTags(NamedTuple):
    start: str
    end: str

    @property
    def empty_end(self) -> str:
        """What follows `start` if there is no thought."""
        return f"\n{self.end}\n\n"


THINK = ThoughtTags("<think>", "</think>")
"""Training writes these if the template has no place for a thought"""
_UNEVEN_TAGS = (
    ThoughtTags("[THINK]", "[/THINK]"),
    ThoughtTags("<|begin_of_thought|>", "<|end_of_thought|>"),
    ThoughtTags("<|channel>thought", "<channel|>"),
)


def tags_named_in(text: str) -> list[ThoughtTags]:
    """The pairs of which the text has at least one tag."""
    even = [ThoughtTags(f"<{name}>", f"</{name}>") for name in dict.fromkeys(_NAMED_TAG.findall(text))]
    return even + [tags for tags in _UNEVEN_TAGS if tags.start in text or tags.end in text]


def open_thought(prompt: str, known: Iterable[ThoughtTags]) -> ThoughtTags | None:
    """The tags of the thought that the prompt has begun for the model."""
    return next((tags for tags in known if prompt.rstrip().endswith(tags.start)), None)


def without_thought(text: str) -> str:
    """What follows the thought with which a text begins. Empty if the thought does not end."""
    named = tags_named_in(text)
    for tags in named:
        text = text.rpartition(tags.end)[2]
    rest = text.strip()
    return "" if any(rest.startswith(tags.start) for tags in named) else rest


def think_block(thought: str) -> str:
    return f"{THINK.start}\n{thought}{THINK.empty_end}"
