"""Translates a Jinja chat template into the Go template that Ollama needs.

Jinja cannot be translated in general. Instead, a few chats are rendered, and the text between their messages is copied.
Tools and images are left out.
"""

from __future__ import annotations

import json
import re

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.data.text.cell_values import ignore_note
from swarm.data.text.template_fitting import fit_chat
from swarm.data.text.template_traits import TemplateTraits
from swarm.data.text.tokenizer import start_ids
from swarm.errors import ConfigError

_SLOT = re.compile(r"probe-\d-probe")


def go_template(tokenizer: PreTrainedTokenizerBase) -> tuple[str, bool]:
    """(the template, whether it also renders longer chats exactly). Raises ConfigError."""
    if not tokenizer.chat_template:
        return "{{ .Prompt }}", True
    traits = TemplateTraits(tokenizer)
    start = str(tokenizer.bos_token) if start_ids(tokenizer) else ""  # Ollama adds it

    def between(*roles: str) -> list[str]:
        """The text before, between and after these messages. Empty if they are refused, reordered or repeated."""
        messages = [{"role": role, "content": f"probe-{index}-probe"} for index, role in enumerate(roles)]
        try:
            text = traits.render(fit_chat(messages, None, traits, ignore_note)[0], is_question=True)
        except TemplateError:
            return []
        is_in_order = _SLOT.findall(text) == [message["content"] for message in messages]
        return _SLOT.split(text.removeprefix(start)) if is_in_order else []

    alone, with_system = between("user"), between("system", "user")
    if not alone or not with_system:
        raise ConfigError(
            "the chat template cannot be translated for Ollama",
            do="use --gguf with llama.cpp, or swarm serve",
            why="it repeats or reorders the messages",
        )
    (before_first, ask), (before_system, after_system, ask_with_system) = alone, with_system
    turns = between("user", "assistant", "user")
    before_answer, after_answer = turns[1:3] if turns else (ask, f"{tokenizer.eos_token}{before_first}")
    is_exact = between("system", *["user", "assistant"] * 2, "user") == [
        before_system,
        after_system,
        *[before_answer, after_answer] * 2,
        ask_with_system,
    ] and turns == [before_first, before_answer, after_answer, ask]
    template = (
        f"{{{{ if .System }}}}{_literal(before_system)}{{{{ .System }}}}{_literal(after_system)}"
        f"{{{{ else }}}}{_literal(before_first)}{{{{ end }}}}"
        '{{ range .Messages }}{{ if eq .Role "user" }}{{ .Content }}{{ else if eq .Role "assistant" }}'
        f"{_literal(before_answer)}{{{{ .Content }}}}{_literal(after_answer)}{{{{ end }}}}{{{{ end }}}}{_literal(ask)}"
    )
    return template, is_exact and ask == ask_with_system


def _literal(text: str) -> str:
    """Text that Go's template parser copies unchanged."""
    return f"{{{{ {json.dumps(text, ensure_ascii=False)} }}}}" if "{{" in text or text.endswith("{") else text
