"""A run's system prompt at inference. A model that was trained with one needs it to answer as it has learnt."""

from __future__ import annotations

import copy
import json

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.text.template_traits import TemplateTraits

_ADD = (
    "{%% if messages[0]['role'] not in ['system', 'developer'] %%}"
    "{%% set messages = [{'role': 'system', 'content': %s}] + messages %%}{%% endif %%}"
)
_FOLD = (
    "{% set messages = [{'role': 'user', 'content': messages[0]['content'] + '\\n\\n' + messages[1]['content']}]"
    " + messages[2:] %}"
)
"""For templates without a system role. Training does the same (data/text/template_fitting.py)"""


def system_prompt_of(run: RunConfig) -> str:
    """That of the largest source in the last phase that has one; empty if there is none."""
    sources, mixture = run.named_sources(), run.all_phases()[-1].mixture
    prompts = (sources[name].system_prompt for name in sorted(mixture, key=mixture.__getitem__, reverse=True))
    return next(filter(None, prompts), "")


def with_default_system(tokenizer: PreTrainedTokenizerBase, prompt: str) -> PreTrainedTokenizerBase:
    """A copy whose chat template adds `prompt` to chats without a system message, in any program that uses it."""
    if not prompt or not tokenizer.chat_template:
        return tokenizer
    traits, changed = TemplateTraits(tokenizer), copy.deepcopy(tokenizer)
    content = [{"type": "text", "text": prompt}] if traits.needs_parts else prompt
    prefix = _ADD % json.dumps(content, ensure_ascii=False) + ("" if traits.has_system else _FOLD)
    changed.chat_template = f"{prefix}\n{tokenizer.get_chat_template()}"  # Jinja drops a line break after a tag
    return changed
