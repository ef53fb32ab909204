"""A tokenizer has one chat template, or several by name. transformers takes `tool_use` for a chat with tools."""

from collections.abc import Callable

lazy from transformers import PreTrainedTokenizerBase

from swarm.data.templates.default_system import DEFAULT_SYSTEM

DEFAULT, TOOL_USE = "default", "tool_use"


def templates_of(tokenizer: PreTrainedTokenizerBase) -> dict[str, str]:
    """The source of each template, by its name."""
    templates = tokenizer.chat_template or {}
    return {DEFAULT: templates} if isinstance(templates, str) else dict(templates)


def all_sources(tokenizer: PreTrainedTokenizerBase) -> str:
    """All templates as one text, in which to search. An exported system prompt is the user's text, and is left out."""
    return DEFAULT_SYSTEM.sub("", "\n".join(templates_of(tokenizer).values()))


def rewrite_templates(tokenizer: PreTrainedTokenizerBase, rewrite: Callable[[str, str], str]) -> None:
    """Replace each template by `rewrite(name, source)`. Copies of the tokenizer keep theirs."""
    set_templates(tokenizer, {name: rewrite(name, source) for name, source in templates_of(tokenizer).items()})


def set_templates(tokenizer: PreTrainedTokenizerBase, templates: dict[str, str]) -> None:
    tokenizer.chat_template = templates[DEFAULT] if templates.keys() == {DEFAULT} else templates or None
