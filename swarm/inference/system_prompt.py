"""A run's system prompt at inference. A model that was trained with one needs it to answer as it has learned."""

import contextlib
import copy
import itertools
import json
from collections.abc import Iterator
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.row_source import SampleSource
from swarm.data.templates.default_system import with_system_prompt
from swarm.data.templates.named_templates import rewrite_templates
from swarm.data.text.template_traits import TemplateTraits
from swarm.errors import ConfigError, SwarmError

INSPECTED_CHATS = 100_000
"""Bounds the time that it takes to open a checkpoint."""


def system_prompt_of(run: RunConfig, files: LocalFiles | None = None) -> str:
    """The run's system prompt: that of the largest source in the last phase that has one, or else the system message
    with which all chats in `files` begin. Empty if there is neither."""
    sources = run.named_sources()
    mixture = run.all_phases()[-1].mixture
    prompts = (sources[name].system_prompt for name in sorted(mixture, key=mixture.__getitem__, reverse=True))
    if (prompt := next(filter(None, prompts), "")) or files is None:
        return prompt
    chats = (row.get("messages") for row in chat_rows(run, files))
    firsts = (chat[0]["content"] if chat and chat[0]["role"] == "system" else "" for chat in chats)
    prompt = next(firsts, "")
    return prompt if prompt and next(firsts, "") == prompt and all(other == prompt for other in firsts) else ""


def chat_rows(run: RunConfig, files: LocalFiles) -> Iterator[dict[str, Any]]:
    """The chats of each source of the last phase, as far as this machine has them without a download."""
    for name in run.all_phases()[-1].mixture if files.problem() is None else ():
        source = SampleSource(name, run.named_sources()[name], files=files)
        if source.source.format in CHAT_FORMATS and (source.is_shared or source.source.hub is None):
            with contextlib.suppress(SwarmError):  # the data may have moved
                for row in itertools.islice(source.split(), INSPECTED_CHATS):
                    if row.sample.prompt:
                        yield json.loads(row.sample.text)


def with_default_system(tokenizer: PreTrainedTokenizerBase, prompt: str) -> PreTrainedTokenizerBase:
    """A copy whose chat templates add `prompt` to chats without a system message, in any program that uses them."""
    if not prompt or not tokenizer.chat_template:
        return tokenizer

    def with_prompt(name: str, source: str) -> str:
        traits = TemplateTraits.of_template(tokenizer, name)
        try:
            return with_system_prompt(source, prompt, as_parts=traits.needs_parts, has_system=traits.has_system)
        except ConfigError:  # one for retrieval may need documents, without which it cannot be probed
            return with_system_prompt(source, prompt, as_parts=False, has_system=True)

    changed = copy.deepcopy(tokenizer)
    rewrite_templates(changed, with_prompt)
    return changed
